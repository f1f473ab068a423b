// Package outbox queues the cache events that this replica has accepted from MP servers, until they are committed to
// the Raft log.
//
// LMCache's MP servers never retry a batch, and time out after 2 s. A replica therefore accepts batches even when the
// cluster has no leader, and commits them once a leader is elected. The queue is in memory, so queued batches are lost
// if the process is killed.
//
// The batches of one instance are applied in arrival order, because each instance has at most one proposal in flight.
// Instances do not block each other. A proposal takes all waiting batches that fit, so entries grow when the log is
// slow. A proposal with an unknown outcome is retried, which is safe because the directory deduplicates batches.
//
// Usage:
//
//	o := outbox.New(outbox.Options{Log: node, Directory: dir})
//	err := o.Serve(ctx)                // runs until ctx ends, then drains the queue
//	result, err := o.Put(ctx, batches) // ErrQueued: accepted, but not yet committed
//
// A replica has one Outbox for the REST API, and coordinator/kafka has another.
//
// Goroutines: Serve starts maxInFlight goroutines and waits for them. One mutex guards the queue, and is never held
// during I/O.
package outbox
