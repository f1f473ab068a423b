// Package heal repairs the index after cache events of MP servers were lost. It runs on the leader, and
// commits every correction as a log entry that checks its own preconditions. A new leader starts over.
//
//   - L2 pools are compared with a listing of their keys (l2_*.go).
//   - L1 cannot be listed. Its contents are inferred from later events, from the order of evictions and
//     from the server's count of keys (l1_*.go).
//   - A server's event stream is assigned to the process that makes progress, if a delayed report of
//     another process has taken it (adoption.go).
//
// The L1 repair uses these terms:
//
//   - A gap is the mark on a server's event stream that says that events were lost, so that the index of the
//     server's L1 may be wrong. The repair starts tracking the server's keys after the latest gap.
//   - A report is one request of a server with cache events. It consists of batches, each with events of one type.
//   - A status sample is one response to the server's GET /status, which includes the number of resident keys.
//   - A stored key is a key whose latest store or delete event since tracking began is a store. It is resident.
//   - A survivor is a resident key that has had no store or delete event since tracking began.
//   - A candidate is a key that has had only access events since tracking began. It may be a survivor.
//   - A turnover is the eviction, in LRU order, of all keys that have not been used since tracking began. It is
//     partial if keys with a read lock may have been skipped, and full otherwise. After a full turnover, every
//     survivor is a candidate.
//
// DESIGN.md explains the evidence that each repair relies on.
//
// Callers: internal/app runs a Healer's task on the leader, and coordinator/api shows its passes.
package heal
