// Package leaderrpc carries small requests between replicas, which respond from memory without writing to the Raft log.
//
// Call sends a request to the leader, and Handler serves it there. Buffer collects the updates that a replica sends
// with its next request. Liveness reports, sync slots and job progress use these.
//
// CallAll collects what only each replica knows, such as its lookup rate, its settings or the progress of an erasure.
package leaderrpc
