// Package servers manages the caches of LMCache's MP servers: it deletes, prefetches and moves chunks,
// drains and warms servers, and keeps tenants within their quotas.
//
// Package client sends the requests, from any replica. Only the leader changes anything, through a Commander.
// The directory does not change when a request is sent, but when the server reports what it has done.
//
//   - gate.go: the check before every delete
//   - command*.go: deletes and prefetches, which are sent at most once
//   - move.go, copy.go: starting moves, drains and warm-ups, whose planners are in coordinator/jobs
//   - job*.go: running those planners; stored_marks.go: migrating the drains and warm-ups of format level 3
//   - perform.go: the actions of planners
//   - evict.go: runs the planner in coordinator/storage/evict; pools.go: shared L2 pools
//   - leases.go, pins.go: the expiry of leases, and the pins of a forced delete
//
// The comments in this package use these terms:
//
//   - L1 is a server's memory cache. L2 is its disk or remote storage. A pool is one L2 store, which may be shared.
//   - The directory is the replicated state: the servers, the index of their chunks, quotas, pins and jobs.
//   - A server reports a change by sending a cache event, which updates the index.
//   - An operation is the log's record of a request. Identifiers call it an event, as in EventID.
//   - A job is a move, a drain or a warm-up. A drain or warm-up works in passes; each pass scans the index and
//     starts loads. A load makes one target server prefetch one prompt prefix.
//   - A temporary copy is an L1 copy that the server deletes once an engine has read it. A confirmed copy is known
//     not to be temporary, on a server whose events can be trusted.
//   - A server's standing (directory.Standing) says whether its cache events about its L1 can be trusted, and how far
//     its event stream has advanced.
//   - A copy mark (directory.CopyMark) records that a server is being drained or warmed up, with the job's settings.
//     It is derived from the replicated job. Old data may have it in the server's metadata.
//   - A leader task is a function that runs while this replica is the Raft leader.
//
// DESIGN.md explains the decisions, and docs/glossary.md the terms.
//
// Concurrency: all exported methods may be called from any goroutine.
package servers
