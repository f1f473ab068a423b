// Package ingest receives what LMCache's workers send. It runs on every replica and owns
// the ZeroMQ sockets that the workers connect to:
//
//	PULL    admits, evicts, full-sync batches, deregistrations; no answers
//	reply   ROUTER: registration, peer lookups, full-sync start and status
//	beat    ROUTER: heartbeats, answered with commands
//
// Messages that change the registry go into one batcher, in the order in which they
// arrived. The batcher proposes them to the replicated log, one batch at a time. Messages
// that only ask something are answered from the local registry. Heartbeats of known workers
// are only noted in memory, and reported to the leader from there; the leader's LivenessTask
// turns these contacts into one log entry every few seconds.
//
// The package never executes a command, serves no public HTTP and does not interpret the
// log. It never trusts a frame: a bad one changes nothing, is counted by reason, logged at
// most once a minute per sender, and answered with ErrorMsg on sockets that have answers.
//
// Usage:
//
//	s, err := ingest.New(ingest.Options{Host: "0.0.0.0", PullPorts: []int{8300, 9001},
//		ReplyPort: 8400, HeartbeatPort: 8082, Log: node, State: fsm, Session: session})
//	err = s.Open()      // binds; Ports returns the bound ports
//	err = s.Serve(ctx)  // until ctx ends; then drains what was accepted
//	err = s.Close()
//
// Callers: internal/app (life cycle, LivenessTask), httpapi (Stats), cluster (PeerHandler, for
// the other replicas).
//
// Goroutines, all started by Serve, which waits for them before it returns: one per socket,
// the only one that reads it; one per unanswered request; those of the sockets (internal/netutil/zmtp); the
// batcher's, and one for each batch whose outcome it tells; one that reports to the leader which
// workers were heard from (and, on the leader, checks which workers have started a sync); and up to 64
// that try the ports of engines. What is told of an outcome may not block.
//
// Locks: batcher.mu, router.mu, senders.mu, syncSlots.mu, peerPorts.mu, and that of the contacts. No
// goroutine holds two of them, and none of them is held while the log or a socket is called.
// counters.mu is the innermost: it may be taken under any of the others.
// Only syncSlots.mu is held while the registry is asked, and a pass over all workers under it
// happens at most once a second.
//
// DESIGN.md has the invariants (I1 ...) that comments here refer to.
package ingest
