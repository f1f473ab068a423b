// Package repair repairs the index after cache events of MP servers were lost. It runs on the leader, and
// commits every correction as a log entry that checks its own preconditions. A new leader starts over.
//
//   - L2 pools are compared with a listing of their keys (l2_*.go). A pool is the storage behind an L2 adapter, either
//     private to one server or shared by several.
//   - L1 cannot be listed. The planner in coordinator/repair/l1repair infers its contents, and l1.go drives it.
//   - A server's event stream, its numbered sequence of batches, is owned by one process. If a delayed report of
//     another process has taken it, an adoption returns it to the process that makes progress (adoption.go).
//
// DESIGN.md explains the evidence that each repair relies on.
package repair
