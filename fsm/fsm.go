package fsm

import (
	"context"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/internal/osutil/hugemem"
	"github.com/kvctrl/kvctrl/registry"
	"github.com/kvctrl/kvctrl/registry/index"
)

// sweepSlots is the number of index slots that are swept for the keys of dropped holders after each entry. A sweep
// costs nothing if no holder was dropped. Otherwise it takes about 10 microseconds, and up to 80 if most slots are
// dead. An index of 8 M slots is fully swept after 2,000 entries. The value may differ between builds, because
// sweeping affects neither query results nor the digest.
const sweepSlots = 4096

// Options configure an FSM. The zero value works.
type Options struct {
	Registry registry.Options // if Memory is nil, large tables are outside of Go's heap
	Planes   []Plane          // in ascending order of their numbers
	Logger   hclog.Logger     // nil: silent
	// OnFatal is called once, with a *RejectedError, when the FSM has stopped permanently.
	// The process should report the error and exit. OnFatal runs on raft's FSM goroutine
	// and must not wait for raft.
	OnFatal func(error)
}

// FSM is the replicated state machine: raft.FSM and raft.BatchingFSM around one
// registry.
//
// Concurrency: raft calls Apply, ApplyBatch, Snapshot and Restore, one at a time.
// The other methods may be called from any goroutine.
type FSM struct {
	opts   Options
	logger hclog.Logger

	// registry is swapped whole by Restore. Readers load it for each request.
	registry atomic.Pointer[registry.Registry]
	applied  Watermark // published after the registry has changed

	// Used only by raft's FSM goroutine.
	dec     decoder
	failure *RejectedError // the error that stopped the FSM; nil while it runs

	// mu is held while an entry is applied and index advances to it, so a goroutine that holds mu never sees a
	// partly applied entry. Only raft's FSM goroutine writes the fields below. Lock order: mu before the registry's
	// lock.
	mu            sync.Mutex
	index, term   uint64 // log index and term of the last applied entry
	counts        Stats
	replaceCount  uint64          // number of times that a backup has replaced the state
	incoming      *incomingBackup // the backup being received; nil if there is none
	lastReplaceID [16]byte        // ID of the last successful Replace; not replicated, used only to answer retries
}

var (
	_ raft.BatchingFSM = (*FSM)(nil)
	_ raft.FSMSnapshot = (*snapshot)(nil)
)

// New returns an FSM with an empty registry.
func New(opts Options) *FSM {
	if opts.Logger == nil {
		opts.Logger = hclog.NewNullLogger()
	}
	if opts.Registry.Memory == nil {
		opts.Registry.Memory = func() index.Memory { return hugemem.New() }
	}
	f := &FSM{opts: opts, logger: opts.Logger, dec: decoder{planes: opts.Planes}}
	f.registry.Store(registry.New(opts.Registry))
	return f
}

// Registry returns the current state. Call it again for every request, because a restored
// snapshot replaces the registry.
func (f *FSM) Registry() *registry.Registry { return f.registry.Load() }

// Level returns the format level of the state.
func (f *FSM) Level() int { return f.Registry().Level() }

// Members returns the replicas that the state records.
func (f *FSM) Members() []registry.Member { return f.Registry().Members() }

// Applied returns the index of the last entry that was applied to the registry. Raft does not pass
// its own no-ops to an FSM, so Applied does not advance for them. Wait for the index of
// an entry that was proposed, never for raft's commit index.
func (f *FSM) Applied() uint64 { return f.applied.Reached() }

// Term returns the term of the last entry that the state includes.
func (f *FSM) Term() uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.term
}

// WaitApplied returns nil once Applied has reached the index, a *RejectedError when
// the FSM has stopped below it, or the context's cause.
func (f *FSM) WaitApplied(ctx context.Context, index uint64) error {
	return f.applied.Wait(ctx, index)
}

// Digest returns the state's digest and the index that it belongs to. The index may be a
// little ahead of Applied.
//
// Cost: Apply is blocked while the state other than the keys is copied, which takes milliseconds
// with thousands of workers. Hashing does not block Apply.
func (f *FSM) Digest() (index uint64, d registry.Digest) {
	f.mu.Lock()
	s := f.capture()
	f.mu.Unlock()
	defer s.Release()
	return s.Index, s.digest()
}

// Apply applies one entry; doc.go lists its results.
func (f *FSM) Apply(log *raft.Log) any {
	return f.ApplyBatch([]*raft.Log{log})[0]
}

// ApplyBatch applies entries in order and publishes the last index. It does not retain logs. Entries that the state
// already contains are skipped: raft repeats them after a snapshot that was older than the state (see Restore), and
// nobody waits for their results.
func (f *FSM) ApplyBatch(logs []*raft.Log) []any {
	results := make([]any, len(logs))
	earlierFailure := f.failure
	for i, log := range logs {
		if log.Index <= f.index {
			continue
		}
		if f.failure == nil {
			results[i], f.failure = f.applyAndAdvance(log)
		}
		if f.failure != nil {
			for ; i < len(logs); i++ {
				results[i] = f.failure
			}
			break
		}
	}
	if f.index != f.applied.Reached() {
		f.applied.Publish(f.index)
	}
	if f.failure != earlierFailure {
		f.reportFailure()
	}
	return results
}

// reportFailure reports that the FSM has stopped permanently: it fails all waiters, logs the error and calls
// OnFatal.
func (f *FSM) reportFailure() {
	f.applied.Fail(f.failure)
	f.logger.Error("state machine stopped: this replica no longer applies log entries", "error", f.failure)
	if f.opts.OnFatal != nil {
		f.opts.OnFatal(f.failure)
	}
}

// applyAndAdvance applies one entry and, unless the entry is refused, advances the FSM's index and term to it.
func (f *FSM) applyAndAdvance(log *raft.Log) (result any, failure *RejectedError) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if log.Type == raft.LogCommand {
		result, failure = f.apply(log)
	}
	if failure == nil {
		f.index, f.term = log.Index, log.Term
	}
	f.counts.Stopped = failure != nil
	return result, failure
}

// apply decodes and applies one command entry atomically. A panic is a bug that may have left the registry partly
// updated, so it stops the FSM, as an undecodable entry does.
func (f *FSM) apply(log *raft.Log) (result any, failure *RejectedError) {
	env := envelopeOf(log.Data)
	defer func() {
		if p := recover(); p != nil {
			f.logger.Error("panic while applying a log entry", "index", log.Index, "type", env.typ, "panic", p,
				"stack", string(debug.Stack()))
			failure = refuse(panicked, "bug: panic while applying it: %v", p).withEntry(log.Index, log.Data)
		}
	}()
	spec, value, refused := f.dec.read(log.Data, registry.NewestLevel)
	if refused != nil {
		return nil, refused.withEntry(log.Index, log.Data)
	}
	f.counts.Entries++
	if spec.apply != nil {
		result = spec.apply(f, value)
	} else {
		f.counts.Ignored++
		f.logger.Warn("skipped an optional Raft log entry written by a newer release",
			"index", log.Index, "type", uint8(env.typ), "version", env.version)
	}
	f.Registry().Sweep(sweepSlots)
	return result, nil
}

// applyWorkerBatch applies a worker batch that checkBatch has validated, unless the batch is a duplicate.
func (f *FSM) applyWorkerBatch(c *codec.Reader) BatchResult {
	reg := f.Registry()
	b, records := f.dec.openBatch(c)
	if !reg.AcceptBatch(b.Session, b.Number) {
		f.counts.Duplicates++
		return BatchResult{Duplicate: true}
	}
	out := BatchResult{Records: make([]RecordResult, records)}
	operations := 0
	for i := range out.Records {
		res := &out.Records[i]
		switch r := f.dec.decodeNext().(type) {
		case *registry.Ops:
			operations += len(r.Keys)
			r.Session = b.Session
			res.Ops = reg.ApplyOps(*r)
		case registry.Registration:
			res.Register = reg.Register(r)
		case Deregistration:
			res.Deregistered = reg.Deregister(r.WorkerRef, r.At)
		case registry.SyncStart:
			res.SyncStart = reg.SyncStart(r)
		case registry.SyncBatch:
			operations += len(r.Keys)
			res.Sync = reg.SyncBatch(r)
		case registry.SyncEnd:
			res.Sync = reg.SyncEnd(r)
		}
	}
	f.counts.Operations += uint64(operations)
	return out
}

// Stats holds counters since the start of this process. They are not part of the replicated state.
type Stats struct {
	Entries    uint64        // commands applied
	Operations uint64        // keys in applied worker batches, full syncs included
	Duplicates uint64        // worker batches that had been applied before
	Ignored    uint64        // entries of a newer build that were safe to skip
	Restores   uint64        // snapshots restored
	Stopped    bool          // an entry was refused; see RejectedError
	PlaneTime  time.Duration // total time spent applying plane entries
}

// Stats returns the counts. It waits for the entry that is being applied.
func (f *FSM) Stats() Stats {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.counts
}
