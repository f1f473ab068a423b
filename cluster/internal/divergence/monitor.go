package divergence

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/raftnet"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
)

const (
	// keptResults is how many of its latest digests a replica offers, for members that hash more slowly.
	keptResults = 4
	// rivalBan is how long a replica refuses to vote for a rival. That allows for many elections, and lets the rival
	// try again after an operator has replaced its data.
	rivalBan = time.Minute
)

// Files stores small text files durably. Read returns "" for a file that does not exist.
type Files interface {
	Read(name string) (string, error)
	Write(name, text string) error
	Remove(name string) error
}

// record is the content of disk.DivergenceFile. Its values are replaced, never modified.
type record struct {
	Diverged *statecheck.Divergence `json:"diverged,omitempty"`
	Dispute  *statecheck.Dispute    `json:"dispute,omitempty"`
	// Repairs lists the latest repairs, oldest first.
	Repairs  []statecheck.Divergence `json:"repairs,omitempty"`
	Incoming *Incoming               `json:"incoming,omitempty"`
}

// rival is a leader whose log has contradicted this replica's.
type rival struct {
	term  uint64
	index uint64 // of the contradiction
	seen  time.Time
}

// Monitor holds one replica's conclusions. It is safe for concurrent use.
type Monitor struct {
	self  string
	files Files
	log   hclog.Logger
	// diverged mirrors record.Diverged for readers that must not wait.
	diverged atomic.Pointer[statecheck.Divergence]
	found    chan struct{}

	mu      sync.Mutex
	record  record
	results []Result // oldest first
	verdict verdict  // the latest
	// differing holds the members whose latest digest differed from this replica's.
	differing map[string]bool
	rivals    map[string]rival
	totals    statecheck.Totals
}

// Load returns the monitor of the replica with the given node ID, with the conclusions of its previous run.
func Load(self string, files Files, log hclog.Logger) (*Monitor, error) {
	m := &Monitor{
		self: self, files: files, log: log,
		found: make(chan struct{}, 1), differing: map[string]bool{}, rivals: map[string]rival{},
	}
	text, err := files.Read(disk.DivergenceFile)
	if err != nil || text == "" {
		return m, err
	}
	if err := json.Unmarshal([]byte(text), &m.record); err != nil {
		return nil, fmt.Errorf("the file %s is damaged: %w", disk.DivergenceFile, err)
	}
	m.diverged.Store(m.record.Diverged)
	return m, nil
}

// save makes a change of the record durable. The caller holds m.mu.
func (m *Monitor) save() error {
	previous := m.diverged.Swap(m.record.Diverged)
	if previous == nil && m.record.Diverged != nil {
		select {
		case m.found <- struct{}{}:
		default:
		}
	}
	text, err := json.Marshal(m.record)
	if err != nil {
		return err
	}
	return m.files.Write(disk.DivergenceFile, string(text))
}

// conclude saves a conclusion that also takes effect if it cannot be saved. The caller holds m.mu.
func (m *Monitor) conclude() {
	if err := m.save(); err != nil {
		m.log.Warn("cannot record the result of a consistency check in the data directory", "error", err)
	}
}

// Diverged returns the replica's divergence, or nil. It does not wait for a lock.
func (m *Monitor) Diverged() *statecheck.Divergence { return m.diverged.Load() }

// Found returns a channel that receives a value when the replica has diverged.
func (m *Monitor) Found() <-chan struct{} { return m.found }

// CheckState returns an error if the state has diverged or is disputed.
func (m *Monitor) CheckState() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch r := m.record; {
	case r.Diverged != nil:
		return fmt.Errorf("this replica differs from the majority at log index %d", r.Diverged.Index)
	case r.Dispute != nil:
		return fmt.Errorf("no majority agrees on the state at log index %d", r.Dispute.Index)
	}
	return nil
}

// AddResult records this replica's digest at a check.
func (m *Monitor) AddResult(r Result) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.results = slices.Concat(m.results[max(len(m.results)-keptResults+1, 0):], []Result{r})
}

// Results returns this replica's latest digests, oldest first. The slice must not be modified.
func (m *Monitor) Results() []Result {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.results
}

// Judge compares this replica's digests with those of all other members. A member that has not responded has a ballot
// without results. isVoter describes this replica, and quorum is the size of a majority of the voters.
func (m *Monitor) Judge(others []Ballot, isVoter bool, quorum int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	v, ok := judge(Ballot{Node: m.self, Voter: isVoter, Results: m.results}, others, quorum)
	// A majority at the same check stands even if its members restart and forget their digests.
	settlesSameCheck := v.index == m.verdict.index && v.majority != nil
	supersedes := v.index > m.verdict.index || settlesSameCheck
	if ok && supersedes {
		if v.index > m.verdict.index {
			m.totals.Checks++
		}
		m.verdict = v
		m.accept(v)
	}
	m.countDifferences(others)
}

// accept acts on a verdict. The caller holds m.mu.
func (m *Monitor) accept(v verdict) {
	switch r := &m.record; {
	case r.Diverged != nil:
		stillNeedsRepair := r.Diverged.Conflict || r.Incoming != nil || !slices.Contains(v.majority, m.self)
		if stillNeedsRepair {
			return
		}
		m.log.Info("this replica agrees with the majority again, and needs no repair", "index", v.index)
		r.Diverged = nil
	case v.outvotes(m.self):
		m.log.Error("this replica's state has diverged from the majority's; it stops serving until it is repaired",
			"index", v.index, "majority", v.majority)
		r.Diverged = &statecheck.Divergence{Index: v.index}
		r.Dispute = nil
	case v.majority == nil:
		if r.Dispute == nil {
			m.log.Warn("the replicas' states differ; deletes are paused until a majority agrees",
				"index", v.index, "groups", v.groups)
		}
		r.Dispute = &statecheck.Dispute{Index: v.index, Groups: v.groups}
	case r.Dispute != nil:
		m.log.Info("a majority agrees with this replica's state; deletes continue", "index", v.index)
		r.Dispute = nil
	default:
		return
	}
	m.conclude()
}

// countDifferences counts a divergence when a member begins to differ from this replica while all others agreed. The
// caller holds m.mu.
func (m *Monitor) countDifferences(others []Ballot) {
	differing := map[string]bool{}
	for _, b := range others {
		differs := m.differing[b.Node]
		if group := m.verdict.groupOf(b.Node); group >= 0 {
			differs = group != m.verdict.groupOf(m.self)
		}
		if differs || b.Diverged {
			differing[b.Node] = true
		}
	}
	if len(m.differing) == 0 && len(differing) > 0 {
		m.totals.Divergences++
	}
	m.differing = differing
}

// Consider implements raftnet.Node.Consider.
//
// If a majority has accepted an entry of the leader, that majority has no conflict with it, so this replica is the odd
// one. Until then, the leader may be the odd one, and must not overwrite anything.
func (m *Monitor) Consider(leader raftnet.Leader, conflict uint64, now time.Time) raftnet.Stance {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.record.Diverged.IsConflict() {
		return raftnet.Listen
	}
	known, isRival := m.rivals[leader.ID]
	isRival = isRival && known.term == leader.Term
	if isRival {
		conflict = known.index
	}
	switch {
	case conflict == 0:
		if leader.Established {
			clear(m.rivals)
		}
		return raftnet.Follow
	case !leader.Established:
		if !isRival {
			m.log.Warn("refusing a new leader whose log lacks entries that this replica has applied",
				"leader", leader.ID, "term", leader.Term, "index", conflict)
		}
		m.rivals[leader.ID] = rival{term: leader.Term, index: conflict, seen: now}
		return raftnet.Refuse
	}
	m.log.Error("this replica has diverged: it has applied entries that the majority's log lacks, "+
		"as after volumes were restored; it stops serving until it is repaired",
		"leader", leader.ID, "term", leader.Term, "index", conflict)
	clear(m.rivals)
	m.totals.Divergences++
	m.record.Diverged = &statecheck.Divergence{Index: conflict, Conflict: true}
	m.record.Dispute = nil
	m.conclude()
	return raftnet.Listen
}

// IsRival reports whether a member has recently led with a log that contradicts this replica's.
func (m *Monitor) IsRival(node string, now time.Time) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	r, ok := m.rivals[node]
	return ok && now.Sub(r.seen) < rivalBan
}

// EndDispute forgets a dispute that no later check will settle.
func (m *Monitor) EndDispute() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.record.Dispute != nil {
		m.record.Dispute = nil
		m.conclude()
	}
}

// Trust forgets all doubts about the state, after an operator has chosen it.
func (m *Monitor) Trust() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.record.Incoming != nil {
		return errors.New("bug: the state is trusted during a repair")
	}
	m.record = record{}
	m.diverged.Store(nil)
	return m.files.Remove(disk.DivergenceFile)
}

// Health returns the fields of the replica's health that the monitor knows. now is cluster time.
func (m *Monitor) Health(now time.Time) statecheck.Health {
	m.mu.Lock()
	defer m.mu.Unlock()
	h := statecheck.Health{Diverged: m.record.Diverged, Dispute: m.record.Dispute}
	for _, node := range slices.Sorted(maps.Keys(m.rivals)) {
		if time.Since(m.rivals[node].seen) < rivalBan {
			h.Rivals = append(h.Rivals, node)
		}
	}
	if n := len(m.record.Repairs); n > 0 && now.Sub(m.record.Repairs[n-1].RepairedAt) < noticePeriod {
		h.Repaired = &m.record.Repairs[n-1]
	}
	return h
}

// Totals returns the figures for metrics.
func (m *Monitor) Totals() statecheck.Totals {
	m.mu.Lock()
	defer m.mu.Unlock()
	totals := m.totals
	totals.Uncertain = m.record.Diverged != nil || m.record.Dispute != nil
	return totals
}
