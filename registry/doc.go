// Package registry holds the state of the cache controller: its workers, the chunks that each worker holds, and the
// outcomes of commands. The package does no I/O, reads no clock, starts no goroutine and logs nothing; all times come
// from the log entries.
//
// The package also defines the types that the controller plane and the coordinator plane share: timestamps (Micros),
// operations (Event, CommandKind), cluster members (Member) and format levels. The coordinator plane's own state is in
// coordinator/directory.
//
// # Reading order
//
//  1. changes.go and registry.go: the changes that entries make, and the Registry that they apply to.
//  2. fleet.go: how workers register and leave.
//  3. stream.go and sequence.go: how cache events update the index, and how lost ones are detected.
//  4. search.go: how a lookup finds the longest prefix. Package index has the hash table below it.
//  5. sync.go: how a full sync repairs a stream.
//  6. operations.go and eventlog.go: the records of commands.
//  7. state.go, snapshot.go and loader.go: how the state is saved and restored.
//
// # Callers
//
// One writer, the FSM, applies entries. Only the writer may call Register, Deregister, ApplyOps, SyncStart, SyncBatch,
// SyncEnd, ApplyLivenessReport, CreateEvent, RunEvent, FinishEvent, BeginTerm, SetMember, RemoveMember, RaiseLevel,
// AcceptBatch, Sweep and Snapshot, one call at a time. All other methods are safe for concurrent use.
//
// Search and P2PLookup take no lock and allocate nothing for a key. The other queries
// (lists, events, totals, digest) share a lock with the writer, which holds it for one
// change at a time. The longest is one run of operations, about a millisecond for 10 000.
// These queries return a copy of the state between two changes.
//
// Determinism: the same entries in the same order make equal registries, with equal
// digests, regardless of the shards of the index, its sweeps, and snapshots in between.
// DESIGN.md lists the invariants by number and explains the design.
//
// # Glossary
//
//   - instance: one serving engine, named by its instance_id. It exists as long as it
//     has a worker.
//   - worker: one rank of an instance; what LMCache calls a worker process.
//   - adopted: a worker is adopted when it becomes known by a heartbeat or by its events,
//     without having registered. It may hold keys that were never reported.
//   - location: a storage backend of a worker, by its LMCache name
//     ("LocalCPUBackend"). An opaque string, except that full syncs and peer lookups
//     treat the CPU cache specially.
//   - key, chunk: a chunk is a stretch of tokens whose KV cache is stored as one
//     piece; its key is its hash, 64 bits.
//   - stream: the numbered events (admits and evicts) of one location of one worker.
//   - holder: an owner of keys in the index; one per stream, and a hidden second one
//     while the stream is in a full sync.
//   - late: operations are late when another replica took the worker's next ones, and
//     these reached the log first. Late operations are not applied.
//   - gap: a message whose numbers do not follow the stream's last one. The stream is
//     lossy from then until a full sync repairs it.
//   - sync: a full sync, a worker's announcement of everything it holds in one location.
//   - event: an operator's command and its outcome.
//   - entry: an entry of the replicated log; the only source of changes.
//   - index: from key to holders (package registry/index); also the position of an
//     entry in the log, outside this package.
//   - session: one run of one replica's batcher, whose batches are numbered.
package registry
