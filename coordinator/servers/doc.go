// Package servers makes LMCache's MP servers do something: delete chunks, load them from L2,
// list them. It also keeps tenants within their quotas.
//
// Client sends single requests, from any replica. What changes something is a command, and only
// the leader sends those: Commander makes each an event in the log (executor/lifecycle), so
// that any replica can tell its outcome, and no other leader repeats it. The directory does not
// change with a command, but when the servers report what they did.
//
//   - client.go, requests.go: single requests
//   - commands.go: what all commands have in common, deletes and prefetches; move.go: moves
//   - copying.go: drains and warm-ups. copier.go carries one out: it makes paths of what is wanted
//     (paths.go), and has them loaded (loading.go) by whoever can take them (targets.go)
//   - evict.go, plan.go, trouble.go: quotas; shared.go: pools that several servers share
//   - leases.go: the end of leases
//
// Callers: coordinator/api, for operators; coordinator/heal, which lists; internal/app runs the
// leader's tasks.
//
// Concurrency: all methods may be called from any goroutine.
package servers
