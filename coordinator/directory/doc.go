// Package directory holds the replicated state of the coordinator plane, to which LMCache's MP servers report. The
// state consists of the servers' registrations, their event streams, the fleet's chunk size, quotas, pins and jobs. It
// also owns the table of placements (package chunks), which records which server holds which key.
//
// The package is a deterministic state machine without disk, clock, network, random numbers or goroutines. The same
// changes in the same order produce the same state on every replica. Package mpfsm decodes Raft log entries and
// calls the methods that change the state. The API, the leader's tasks and the router feed read the state.
//
// These terms recur, and docs/glossary.md has the rest:
//
//   - Registration ID: the random number of one registration of a server (the field Registration.RegistrationID).
//   - Incarnation: the number of one process of a server.
//   - Event stream: the numbered batches of cache events from one process. A Cursor tracks each stream.
//   - Holder: one tier and backend of a server, such as its L1 memory. A Pool is the storage behind L2 holders.
//   - Family: a group of keys that differ only in chunk hash and rank. A namespace is a model, a tenant and tags.
//   - Salt: the cache_salt that identifies a tenant.
//   - Proposer: the replica that creates a log entry.
//   - Format level: the version of the log and snapshot formats that the cluster writes.
//
// Concurrency: only one goroutine, the writer, may change the replicated state. Any goroutine may read the state.
package directory
