// Package fsm applies log entries to the registry, and writes and restores snapshots of
// it. It is thin on purpose: the registry decides what an entry means, and cluster
// decides when one is proposed.
//
// # Entries
//
// The packages that propose entries (ingest, executor and cluster) call the encoders,
// Batch and the Encode functions, on any goroutine. An entry is
//
//	type, version, plane, key width, body, CRC32C
//
// and fsm/FORMATS.md is its normative description, byte by byte. Encoders do not
// validate their input, except that a Batch refuses (with -1) a record whose names are
// too long or that would not fit. So a leader calls Check before it proposes, because an
// entry that is refused after it has been committed stops every replica. An entry that
// Check accepts is never refused by the same build.
//
//	batch := fsm.NewBatch(session)
//	n := batch.Ops(ops)                          // -1: refused, see Batch
//	applied, err := node.Propose(ctx, batch.Encode(number, now))
//	result := applied.Result.(fsm.BatchResult).Records[n].Ops
//	batch.Reset()
//
// # Results
//
// The result of Apply depends on the entry:
//
//   - worker batch: a BatchResult
//   - create event: a registry.EventCreateResult
//   - run event, finish event: an error or nil
//   - term begin: the ids of the interrupted events ([]string)
//   - an entry of a plane, a step of a Replace: a PlaneResult; a step's may be an error
//   - anything else: nil
//
// An error means that the registry refused the entry, as it does on every replica, or
// that this replica has stopped (a *RejectedError).
//
// When a replica forwards a batch to the leader, the leader returns the result as bytes:
// see AppendResult and DecodeResult.
//
// # The state machine
//
// FSM implements raft.FSM and raft.BatchingFSM. Raft's own goroutine calls Apply,
// Snapshot and Restore, one at a time. Persist runs at the same time on another
// goroutine. Everything else may be called from any goroutine. The package starts no
// goroutine, and reads the clock only for Stats.
//
// An entry is applied whole or not at all: all of it is checked before the first record
// reaches the registry. An entry that this build cannot apply stops the FSM for good.
// That entry and all later ones stay unapplied, snapshots are refused, and OnFatal is
// called once. Skipping the entry would make the replicas diverge.
package fsm
