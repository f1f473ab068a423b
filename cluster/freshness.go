package cluster

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/cluster/internal/raftnet"
)

// freshness computes an upper bound for the age of the state. It notes a time together with what
// was committed by then. Once the state has applied that, the state is no older than the noted
// time.
type freshness struct {
	mu    sync.Mutex
	asOf  time.Time // everything committed before this time is applied; zero if unknown
	mark  time.Time // time of the pending note; zero if there is none
	index uint64
	led   time.Time // when a leader certainly led last; zero if unknown

	// What is known of the leader of term. target is the first commit index that it has told; a
	// follower that has applied it has caught up. At asked, its clock showed at most clock; 0 if
	// that is not known yet.
	term, target uint64
	asked        time.Time
	clock        time.Duration
}

// record stores the commit index at a time (or later) and the current applied index.
func (f *freshness) record(at time.Time, committed, applied uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.advance(applied)
	if at.After(f.led) {
		f.led = at
	}
	if f.mark.IsZero() {
		f.mark, f.index = at, committed
		f.advance(applied)
	}
}

// advance updates asOf if the pending note is fulfilled. The caller holds mu.
func (f *freshness) advance(applied uint64) {
	if f.mark.IsZero() || applied < f.index {
		return
	}
	if f.mark.After(f.asOf) {
		f.asOf = f.mark
	}
	f.mark = time.Time{}
}

// heard takes a commit point of a leader. It returns its time on this node's clock, if that is known. now is
// when it arrived.
func (f *freshness) heard(p raftnet.CommitPoint, now time.Time) (at time.Time, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.follows(p.Term, p.Index) || f.clock == 0 {
		return time.Time{}, false
	}
	if at = f.shown(p.At); at.After(now) { // this machine was suspended, and its clock with it
		f.clock = 0
		return time.Time{}, false
	}
	return at, true
}

// shown returns when the leader's clock showed a time, or earlier. While one of the two clocks is corrected, they can
// differ by a tenth of the time since the last report. The caller holds mu.
func (f *freshness) shown(clock time.Duration) time.Time {
	since := clock - f.clock
	return f.asked.Add(since - since.Abs()/10)
}

// answered records what a leader's clock showed when it answered a question of that time. If the answer took long, the
// one before may still say it better.
func (f *freshness) answered(term, committed uint64, asked, now time.Time, clock time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.follows(term, committed) {
		return
	}
	if f.clock != 0 {
		if before := f.shown(clock); before.After(asked) && !before.After(now) {
			asked = before
		}
	}
	f.asked, f.clock = asked, clock
}

// follows takes what the leader of a term has told. It returns false if there is a newer leader. The
// caller holds mu.
func (f *freshness) follows(term, committed uint64) bool {
	if term > f.term {
		f.term, f.target, f.clock = term, committed, 0
	}
	return term == f.term
}

// stampOf returns what the clock of the leader of a term showed last, or 0.
func (f *freshness) stampOf(term uint64) int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.term != term {
		return 0
	}
	return int64(f.clock)
}

// reachedTarget reports whether the state has applied target, the first commit index that the leader of
// the term has told. target is 0 if it has told none yet.
func (f *freshness) reachedTarget(term, applied uint64) (target uint64, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.term != term {
		return 0, false
	}
	return f.target, applied >= f.target
}

// since returns the time up to which the state includes everything committed, given its
// applied index.
func (f *freshness) since(applied uint64) time.Time {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.advance(applied)
	return f.asOf
}

// lastLed returns when a leader certainly led last, as far as this node knows.
func (f *freshness) lastLed() time.Time {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.led
}

// commitPoint returns up to when this node knows everything that was committed, if it leads, and
// notes it for its own state. now was read before, so that nothing is claimed about a later time.
func (n *Node) commitPoint(now time.Time) (p raftnet.CommitPoint, ok bool) {
	term, leads := n.leads()
	if !leads {
		return p, false
	}
	at, ok := n.parts.transport.NobodyElseLed(now, term, raft.ServerID(n.id), n.configuration())
	if !ok {
		return p, false
	}
	p = raftnet.CommitPoint{Term: term, Index: n.raft.CommitIndex(), At: at.Sub(n.clock)}
	n.fresh.record(at, p.Index, n.machine.Applied())
	return p, true
}

// heardCommitPoint takes the commit points that come with the leader's messages.
func (n *Node) heardCommitPoint(p raftnet.CommitPoint) {
	if at, ok := n.fresh.heard(p, time.Now()); ok {
		n.fresh.record(at, p.Index, n.machine.Applied())
	}
}

// staleness returns an upper bound for the age of the state.
func (n *Node) staleness() time.Duration {
	now := time.Now()
	_, leads := n.commitPoint(now)
	asOf := n.fresh.since(n.machine.Applied())
	if asOf.IsZero() {
		return StalenessUnknown
	}
	if leads && !asOf.Before(now) && members.SoleVoter(n.configuration(), n.id) {
		return 0 // nobody else can commit anything
	}
	return max(time.Since(asOf), 0)
}
