// Package servers manages the caches of LMCache's MP servers: it deletes, prefetches and moves chunks,
// drains and warms servers, and keeps tenants within their quotas.
//
// Client sends single requests, from any replica. Only the leader changes anything, through a Commander.
// The directory does not change when a request is sent, but when the server reports what it has done.
//
//   - client*.go: requests to one server
//   - prober.go: background checks of the servers' HTTP ports, for kvctrld status
//   - gate.go: the check before every delete
//   - command*.go: deletes and prefetches, which are sent at most once
//   - job*.go: what moves, drains and warm-ups share; they are replicated and survive leader changes
//   - move*.go: moves
//   - copy*.go: what drains (drain*.go) and warm-ups (warm.go) share
//   - evict*.go: quotas; pools.go: shared L2 pools
//   - leases.go, pins.go: the expiry of leases, and the pins of a forced delete
//
// DESIGN.md explains the decisions, and docs/glossary.md the terms.
//
// Callers: coordinator/api for operators, coordinator/heal for listings, and internal/app, which runs the
// leader's tasks.
//
// Concurrency: all exported methods may be called from any goroutine.
package servers
