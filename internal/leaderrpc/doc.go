// Package leaderrpc carries small requests from any replica to the leader, which responds from its memory without
// writing to the Raft log. Liveness reports, sync slots and job progress use it.
//
// Call sends a request, and Handler serves it on the leader. Buffer collects the updates that a replica sends with
// its next request.
//
// Callers: coordinator/liveness, coordinator/servers and ingest.
package leaderrpc
