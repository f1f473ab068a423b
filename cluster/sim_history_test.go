package cluster

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"maps"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/registry"
)

// history records what the replicas of a simCluster apply and what its clients are told. It fails the test as soon as
// one of these properties is violated:
//   - Election safety: a term has at most one leader.
//   - State machine safety: all replicas apply the same entry at an index, and have the same digest after it.
//   - An acknowledged entry is the one that was applied at its index.
//   - A worker's batch takes effect exactly once, however often it is retried.
type history struct {
	t        testing.TB
	failures atomic.Int64
	// suspended is set while restored volumes make the replicas differ legitimately.
	suspended atomic.Bool

	mu           sync.Mutex
	entries      []historyEntry     // by index - 1
	firstApplies []firstApplied     // ordered by index, and therefore by time
	batches      map[batchID]uint64 // the index at which each batch took effect
	leaders      map[uint64]string  // by term
	counts       historyStats

	acked    uint64 // the highest acknowledged index
	lastAck  time.Time
	maxStall time.Duration // the longest time between two acknowledgments since measureWriteStall

	logged             map[batchID]bool // all batches that any replica has ever applied
	loggedBeforeResume map[batchID]bool
	resumedAt          uint64 // batches up to this index are not checked
}

// historyStats counts what happened in a run, so that a test can check that it exercised enough.
type historyStats struct {
	applied, duplicates, digests, terms                int
	restores, repairs                                  int
	acked, retried, operationSteps, finishedOperations int

	linearizableReads, refusedReads, boundedReads, staleReads, knownStalenessReads int

	maxStaleness time.Duration
}

type historyEntry struct {
	data   []byte // nil for Raft's own entries, and until the entry is applied
	term   uint64
	digest *registry.Digest
}

// firstApplied is the time at which any replica first applied an index. It approximates the time of the commit.
type firstApplied struct {
	index uint64
	when  time.Time
}

// batchID is the key by which the state machine deduplicates a worker's batch.
type batchID struct {
	session registry.SessionID
	number  uint64
}

func newHistory(t testing.TB) *history {
	return &history{t: t, batches: map[batchID]uint64{}, logged: map[batchID]bool{},
		leaders: map[uint64]string{}}
}

// failf fails the test. It prints only the first 20 failures, because one divergence causes another at every later
// index.
func (h *history) failf(format string, args ...any) {
	h.t.Helper()
	if h.suspended.Load() {
		return
	}
	if h.failures.Add(1) > 20 {
		h.t.Fail()
		return
	}
	h.t.Errorf("at %v: %s", time.Since(simStart).Round(time.Millisecond), fmt.Sprintf(format, args...))
}

// resume starts a new history once the replicas agree again, at the given index.
func (h *history) resume(index uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.entries, h.firstApplies, h.acked, h.resumedAt = nil, nil, 0, index
	h.loggedBeforeResume = maps.Clone(h.logged) // Their senders may still repeat them.
	clear(h.batches)
	clear(h.leaders)
	h.suspended.Store(false)
}

// simStart is the initial time in a synctest bubble.
var simStart = time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)

// entry returns the record of an index, and creates it if necessary. The caller holds mu.
func (h *history) entry(index uint64) *historyEntry {
	for uint64(len(h.entries)) < index {
		h.entries = append(h.entries, historyEntry{})
	}
	return &h.entries[index-1]
}

// recordApply checks and records an entry that a replica has applied.
func (h *history) recordApply(node string, log *raft.Log, result any) {
	h.mu.Lock()
	defer h.mu.Unlock()
	e := h.entry(log.Index)
	if log.Index > h.lastApplied() {
		h.firstApplies = append(h.firstApplies, firstApplied{log.Index, time.Now()})
	}
	if log.Type != raft.LogCommand {
		return
	}
	if e.data == nil {
		e.data, e.term = log.Data, log.Term
		h.counts.applied++
	} else if !bytes.Equal(e.data, log.Data) || e.term != log.Term {
		h.failf("%s, index %d: got an entry of term %d, want the one of term %d that another replica applied", node,
			log.Index, log.Term, e.term)
	}
	id, ok := parseBatch(log.Data)
	if !ok {
		return
	}
	h.logged[id] = true
	if log.Index <= h.resumedAt {
		return
	}
	res, ok := result.(fsm.BatchResult)
	if !ok {
		h.failf("%s, index %d: got result %v, want a BatchResult", node, log.Index, result)
		return
	}
	firstIndex, known := h.batches[id]
	wasAppliedBefore := known && firstIndex < log.Index
	switch {
	case res.Duplicate && h.loggedBeforeResume[id]:
	case res.Duplicate && !wasAppliedBefore:
		h.failf("%s: batch %d at index %d: got a duplicate, want its first application", node,
			id.number, log.Index)
	case res.Duplicate:
		h.counts.duplicates++
	case known && firstIndex != log.Index:
		h.failf("%s: batch %d at index %d: got applied again, want a duplicate of index %d",
			node, id.number, log.Index, firstIndex)
	default:
		h.batches[id] = log.Index
	}
}

// parseBatch returns the ID of an entry that is a worker's batch (fsm/FORMATS.md).
func parseBatch(entry []byte) (id batchID, ok bool) {
	const header = 4
	if len(entry) < header+len(id.session) || fsm.Type(entry[0]) != fsm.TypeWorkerBatch {
		return id, false
	}
	k := copy(id.session[:], entry[header:])
	id.number, k = binary.Uvarint(entry[header+k:])
	return id, k > 0
}

// recordDigest checks and records a replica's digest after an index.
func (h *history) recordDigest(node string, index uint64, d registry.Digest) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if e := h.entry(index); e.digest == nil {
		e.digest = &d
	} else if *e.digest != d {
		h.failf("%s: got digest %s after index %d, want %s as on another replica", node, d, index, e.digest)
	}
	h.counts.digests++
}

// digestAfter returns the recorded digest after an index.
func (h *history) digestAfter(index uint64) registry.Digest {
	h.mu.Lock()
	defer h.mu.Unlock()
	return *h.entry(index).digest
}

// recordAck checks and records an acknowledgment that a client has received.
func (h *history) recordAck(node string, entry []byte, a Applied) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.acked = max(h.acked, a.Index)
	h.maxStall = max(h.maxStall, time.Since(h.lastAck))
	h.lastAck = time.Now()
	h.counts.acked++
	if e := h.entry(a.Index); !bytes.Equal(e.data, entry) {
		h.failf("%s, index %d: got a different entry applied, want the acknowledged one", node, a.Index)
	}
}

// measureWriteStall returns a function that reports the longest time without an acknowledged write since this call.
func (h *history) measureWriteStall() (longestStall func() time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.maxStall, h.lastAck = 0, time.Now()
	return func() time.Duration {
		h.mu.Lock()
		defer h.mu.Unlock()
		return max(h.maxStall, time.Since(h.lastAck))
	}
}

// ackedIndex returns the highest acknowledged index, which any later linearizable read must see.
func (h *history) ackedIndex() uint64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.acked
}

// lastApplied returns the highest index that any replica has applied. The caller holds mu.
func (h *history) lastApplied() uint64 {
	if len(h.firstApplies) == 0 {
		return 0
	}
	return h.firstApplies[len(h.firstApplies)-1].index
}

// appliedBefore returns the highest index that any replica had applied before the given time.
func (h *history) appliedBefore(then time.Time) uint64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	k := sort.Search(len(h.firstApplies), func(k int) bool { return !h.firstApplies[k].when.Before(then) })
	if k == 0 {
		return 0
	}
	return h.firstApplies[k-1].index
}

// recordLeader checks and records that a node has won an election.
func (h *history) recordLeader(node string, term uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if other, ok := h.leaders[term]; ok && other != node {
		h.failf("got the leaders %s and %s in term %d, want only one", other, node, term)
	}
	h.leaders[term] = node
	h.counts.terms = len(h.leaders)
}

// count updates the statistics.
func (h *history) count(f func(*historyStats)) {
	h.mu.Lock()
	defer h.mu.Unlock()
	f(&h.counts)
}

func (h *history) stats() historyStats {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.counts
}

// replay applies the recorded entries up to an index to a new state machine, without any snapshot.
func (h *history) replay(upTo uint64) *fsm.FSM {
	h.mu.Lock()
	defer h.mu.Unlock()
	f := newSimState(&directory.Directory{})
	for i, e := range h.entries[:upTo] {
		if e.data != nil {
			f.Apply(&raft.Log{Type: raft.LogCommand, Index: uint64(i + 1), Term: e.term, Data: e.data})
		}
	}
	return f
}

// recordingFSM wraps the real state machine of one node, and reports every entry and snapshot to the history.
type recordingFSM struct {
	*fsm.FSM
	directory *directory.Directory // of the coordinator plane
	node      string
	history   *history
	// digestInterval is the number of entries between two periodic comparisons of the digest.
	digestInterval uint64

	// corruption simulates a bug in Apply. A repair clears it.
	corruption atomic.Pointer[corruption]

	lastIndex uint64 // only used by Raft's FSM goroutine
}

// corruption makes a replica apply replacement instead of entry.
type corruption struct{ entry, replacement []byte }

// newSimState returns a state machine with the planes that a replica has.
func newSimState(d *directory.Directory) *fsm.FSM {
	f := fsm.New(fsm.Options{Registry: registry.Options{Shards: 4},
		Planes: []fsm.Plane{mpfsm.Plane{Directory: d}}})
	d.Level = func() int { return f.Registry().Level() }
	return f
}

func newRecordingFSM(node string, h *history) *recordingFSM {
	d := &directory.Directory{}
	return &recordingFSM{FSM: newSimState(d), directory: d, node: node, history: h, digestInterval: 64}
}

// comparesDigest reports whether digests are compared after an entry. That happens after a noopEntry, after the first
// entry of a term, and every digestInterval entries.
func (r *recordingFSM) comparesDigest(log *raft.Log) bool {
	if log.Type != raft.LogCommand || len(log.Data) == 0 {
		return false
	}
	t := fsm.Type(log.Data[0])
	return t == fsm.TypeLivenessReport || t == fsm.TypeTermBegin || log.Index%r.digestInterval == 0
}

// ApplyBatch splits the batch after each entry at which digests are compared.
func (r *recordingFSM) ApplyBatch(logs []*raft.Log) []any {
	out := make([]any, 0, len(logs))
	for begin := 0; begin < len(logs); {
		end := begin
		for end < len(logs) && !r.comparesDigest(logs[end]) {
			end++
		}
		end = min(end+1, len(logs))
		part := logs[begin:end]
		results := r.FSM.ApplyBatch(r.corrupt(part))
		for i, log := range part {
			if log.Index <= r.lastIndex {
				r.history.failf("%s: got index %d after %d (result %v), want increasing indexes",
					r.node, log.Index, r.lastIndex, results[i])
				continue
			}
			r.lastIndex = log.Index
			r.history.recordApply(r.node, log, results[i])
		}
		if r.comparesDigest(part[len(part)-1]) && r.corruption.Load() == nil {
			index, d := r.FSM.Digest()
			r.history.recordDigest(r.node, index, d)
		}
		out = append(out, results...)
		begin = end
	}
	return out
}

// corrupt returns the entries with any corruption applied.
func (r *recordingFSM) corrupt(logs []*raft.Log) []*raft.Log {
	corruption := r.corruption.Load()
	if corruption == nil {
		return logs
	}
	logs = slices.Clone(logs)
	for i, log := range logs {
		if bytes.Equal(log.Data, corruption.entry) {
			logs[i] = &raft.Log{Index: log.Index, Term: log.Term, Type: log.Type, Data: corruption.replacement}
		}
	}
	return logs
}

func (r *recordingFSM) Apply(log *raft.Log) any { return r.ApplyBatch([]*raft.Log{log})[0] }

// Restore checks that a snapshot never moves the state backward, except to repair a corruption.
func (r *recordingFSM) Restore(from io.ReadCloser) error {
	restoresBefore := r.FSM.Stats().Restores
	_, repair := from.(statecheck.Replacement)
	if err := r.FSM.Restore(from); err != nil {
		r.history.failf("Restore on %s: got %v, want success", r.node, err)
		return err
	}
	index, d := r.FSM.Digest()
	switch {
	case repair:
		if r.corruption.Swap(nil) == nil {
			r.history.failf("%s: got a repair at index %d, want none without a corruption", r.node, r.lastIndex)
		}
		r.history.count(func(c *historyStats) { c.repairs++ })
	case index < r.lastIndex || r.FSM.Stats().Restores == restoresBefore:
		r.history.failf("%s: got an outdated snapshot, want one of at least index %d", r.node, r.lastIndex)
	}
	r.lastIndex = index
	r.history.recordDigest(r.node, index, d)
	r.history.count(func(c *historyStats) { c.restores++ })
	return nil
}
