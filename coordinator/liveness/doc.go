// Package liveness expires MP servers that have sent no heartbeat and no cache event to any replica for
// --instance-timeout.
//
// Every replica buffers the heartbeats that it receives, and reports them to the leader once per second. The leader
// keeps the last-seen time of each server in memory, and proposes a log entry when servers time out. Heartbeats are
// never written to the log, so their cost does not depend on the disk.
//
// The response to a report lists the suspect servers, which have missed two heartbeats. Lookups rank suspect servers
// last, long before the servers expire.
//
// Last-seen times belong to a registration ID (directory.Registration.RegistrationID), so an expiry cannot remove a
// server that has registered again. Time counts only while the leader is able to receive reports: a new leader restarts
// all timeouts, and the clock stops while the leader's process is paused.
//
// Cache events also count as heartbeats, even for a server that never registered. The leader detects them from the
// progress of the event streams in its own state. When the stream of an unregistered server stalls for the timeout,
// the server's L1 chunks are hidden from lookups, and later removed.
//
// A replica that is cut off from the leader sends its servers to other replicas, but a replica on a lost machine
// cannot. The leader therefore probes the HTTP port of a server that has timed out, and keeps a responsive server for
// up to three timeouts. A server that reaches no replica for longer expires, and registers again when it can.
//
// Every replica also withdraws dead and restarted servers from P2P, by the rules of package coordinator/p2p.
//
// A server that expires without a drain is recorded as vanished, until it returns or is replaced. Package
// coordinator/vanished has the rules.
//
// Data from below format level 4 may have registrations that were restored from a backup, but are not marked as
// unverified. The leader expires them at once, and running servers register again.
package liveness
