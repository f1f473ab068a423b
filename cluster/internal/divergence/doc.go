// Package divergence decides whether a replica's state can be trusted. It compares the digests of consistency checks,
// judges leaders whose logs contradict the replica's, and limits the rate of repairs. It keeps its conclusions in the
// data directory, but has no clock and sends no requests.
//
// Package cluster feeds a Monitor, and acts on its conclusions.
package divergence
