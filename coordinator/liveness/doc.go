// Package liveness finds out which MP servers are gone: those that no replica has heard from
// for as long as --instance-timeout.
//
// Every replica notes the servers that it hears from, and reports them to the leader each
// second. The leader keeps in memory when it heard of each, and proposes to expire those that
// are silent. Nothing of this is in the log but the expiry, so ten thousand servers with a
// heartbeat every few seconds cost it nothing.
//
// The leader answers a report with those that have missed heartbeats. Answers name them last, long
// before they expire.
//
// A server is judged by its lease, the number of its registration: one that has registered
// again meanwhile stays. Nobody is judged for a time in which the leader could not listen: a
// new leader knows of no silence, and one that was paused does not count the pause.
//
// Events are signs of life, too, also of a server that never registered: the leader sees in its
// own state whose streams have moved. Those that stand still for the timeout are hidden, and
// forgotten later.
//
// A replica that is cut off from the leader sends its servers to other replicas. A server that can reach no other
// replica expires, and registers again after the partition.
//
// Below format level 4, the state cannot record that a registration was restored from a backup. The
// leader therefore expires such registrations at once, and running servers register again.
//
// Callers: internal/app runs a Tracker in every replica; coordinator/api tells it whom it hears.
package liveness
