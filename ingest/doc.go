// Package ingest receives what LMCache's workers send. It runs on every replica and owns
// the ZeroMQ sockets that the workers connect to:
//
//	PULL              admits, evicts, full-sync batches, deregistrations; no responses
//	reply ROUTER      registration, peer lookups, full-sync start and status
//	heartbeat ROUTER  heartbeats, whose responses carry commands
//
// Messages that change the registry go into one batcher, in arrival order. The batcher commits them to the replicated
// log, one batch at a time. Queries are served from the local registry. Heartbeats of known workers only update an
// in-memory last-seen time, which the replica reports to the leader. The leader's LivenessTask commits these times as
// one log entry every few seconds.
//
// The package never executes a command, serves no public HTTP and does not interpret the log. An invalid frame changes
// nothing. It is counted by reason, logged at most once a minute per sender, and gets an ErrorMsg on the sockets that
// send responses.
//
// Usage:
//
//	s, err := ingest.New(ingest.Options{Host: "0.0.0.0", PullPorts: []int{8300, 9001},
//		ReplyPort: 8400, HeartbeatPort: 8082, Submitter: node, State: fsm, Session: session})
//	err = s.Open()      // binds; Ports returns the bound ports
//	err = s.Serve(ctx)  // until ctx ends; then drains what was accepted
//	err = s.Close()
//
// Goroutines: Serve starts all of them and waits for them. There is one reader per socket, one goroutine per pending
// request, the batcher's, one per batch whose waiters are being notified, one for the periodic tasks
// (runPeriodicTasks), one that checks new addresses, a bounded number that probe the ports of engines, and those of the
// sockets (internal/netutil/zmtp). Outcome callbacks must not block.
//
// Locks: batcher.mu, router.mu, senders.mu, syncSlots.mu, peerPorts.mu, and the lock of Server.contacts. No goroutine
// holds two of these locks, or holds one while it calls the log or a socket. counters.mu is a leaf lock and may be
// taken under any other. Only syncSlots.mu is held while the registry is queried, and a scan of all workers under that
// lock happens at most once a second.
//
// DESIGN.md has the invariants (I1 ...) that comments here refer to.
package ingest
