// Package heal repairs the index after cache events of MP servers were lost. It runs on the leader, and
// commits every correction as a log entry that checks its own preconditions. A new leader starts over.
//
//   - L2 pools are compared with a listing of their keys (l2_*.go).
//   - L1 cannot be listed. Its contents are inferred from later events, from the order of evictions and
//     from the server's count of keys (l1_*.go).
//   - A server's event stream is assigned to the process that makes progress, if a delayed report of
//     another process has taken it (adoption.go).
//
// DESIGN.md explains the evidence that each repair relies on.
//
// Callers: internal/app runs a Healer's task on the leader, and coordinator/api shows its passes.
package heal
