package ingest

import (
	"bytes"
	"context"
	"io"
	"sync"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/registry"
)

// modelReplica is a Server without sockets in front of a state machine. The model passes frames to it, and
// performs the work of its goroutines step by step. Only answers have goroutines of their own.
type modelReplica struct {
	m    *model
	id   int
	opts registry.Options
	fsm  *fsm.FSM
	skew time.Duration // of its clock
	cut  bool          // it reaches no other replica

	s           *Server
	pull        *puller
	reply, beat *router
	said        *modelAnswers
	flying      *batch

	// for the lease task, when it leads
	since, looked registry.Micros
}

// boot starts the replica's process again with its existing log.
func (r *modelReplica) boot() {
	r.m.sessions++
	s := New(Options{Log: r, State: r, Leader: r, Session: registry.SessionID{byte(r.m.sessions),
		byte(r.m.sessions >> 8), 1}, MaxSyncs: r.m.maxSyncs, Now: r.clock})
	s.ports.Heartbeat = 1
	r.s, r.flying, r.said = s, nil, new(modelAnswers)
	r.pull = &puller{s: s, name: "pull"}
	r.reply, r.beat = s.newRouter("reply", &s.stats.all.Reply, s.handleReplySocket),
		s.newRouter("heartbeat", &s.stats.all.Heartbeat, s.handleHeartbeatSocket)
	r.reply.send, r.beat.send = r.said.add, r.said.add
}

// modelAnswers are the answers of one process.
type modelAnswers struct {
	mu  sync.Mutex
	all []zmtp.Message
}

func (a *modelAnswers) add(peer string, parts ...[]byte) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.all = append(a.all, zmtp.Message{Peer: peer, Parts: parts})
	return nil
}

// take waits for all answers that are ready.
func (a *modelAnswers) take() (all []zmtp.Message) {
	synctest.Wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	all, a.all = a.all, nil
	return all
}

func (r *modelReplica) clock() time.Time { return r.m.now().Add(r.skew) }

// What the Server needs from its replica.

func (r *modelReplica) Registry() *registry.Registry                        { return r.fsm.Registry() }
func (r *modelReplica) WaitApplied(ctx context.Context, index uint64) error { return nil }
func (r *modelReplica) IsLeader() bool                                      { return r.m.leader == r }

func (r *modelReplica) Term() uint64 { return r.m.term }

func (r *modelReplica) AskLeader(_ context.Context, path string, body []byte) ([]byte, error) {
	leader := r.m.leader
	switch {
	case leader == nil:
		return nil, cluster.ErrNoLeader
	case r.cut || leader.cut:
		return nil, cluster.ErrUnknownOutcome
	case path == pathHeard:
		return leader.s.handleContacts(body)
	default:
		return leader.s.handleSlotRequest(body)
	}
}

// Propose accepts an entry when there are no faults.
func (r *modelReplica) Propose(_ context.Context, entry []byte) (cluster.Applied, error) {
	if r.m.leader == nil || r.cut || r.m.leader.cut {
		return cluster.Applied{}, cluster.ErrNoLeader
	}
	return r.m.commit(entry), nil
}

// modelFate is what happens to an attempt to put a batch into the log.
type modelFate uint8

const (
	modelApplied modelFate = iota
	modelUntold            // in the log, but the proposer hears nothing of it
	modelLate              // as if lost, but a copy is under way
	modelLost
)

// propose makes one attempt for the oldest batch, and reports whether it is in the log.
func (r *modelReplica) propose(f modelFate) bool {
	q := r.s.queue
	if r.flying == nil {
		if len(q.sealed) == 0 && q.records.Records() == 0 {
			return false
		}
		r.flying = q.nextBatch()
	}
	if r.m.leader == nil || r.cut && r.m.leader != r || r.m.leader.cut {
		return false
	}
	switch f {
	case modelApplied:
		r.flying.setResult(r.m.commit(r.flying.entry))
		q.finish(r.flying)
		r.flying = nil
		synctest.Wait() // whom it tells may add a record at once
		return true
	case modelUntold:
		r.m.commit(r.flying.entry)
	case modelLate:
		r.m.late = append(r.m.late, r.flying.entry)
	}
	return false
}

// holdsRecords reports whether it has accepted something that is not in the log yet.
func (r *modelReplica) holdsRecords() bool {
	return r.flying != nil || len(r.s.queue.sealed) > 0 || r.s.queue.records.Records() > 0
}

// answers delivers answers that are ready or overdue to the workers.
func (r *modelReplica) answers() {
	for _, out := range r.said.take() {
		r.m.answered(out)
	}
}

// lease runs the leader's lease task once.
func (r *modelReplica) lease() {
	o := LivenessOptions{Log: r, State: r, Heard: r.s.TakeHeard, PutBack: r.s.PutBackHeard, Gone: r.s.Gone,
		Interval:      5 * time.Second,
		WorkerTimeout: r.m.timeout, SyncTimeout: r.m.tooLong, Now: r.clock}
	if r.m.timeout > 0 {
		o.HealthCheckInterval = time.Second
	}
	o.Logger = r.s.opts.Logger
	now := micros(r.clock())
	if now-r.looked > 2*5*second {
		r.since = now
	}
	_ = o.commitReport(context.Background(), now, r.since) // what it could not commit is put back
	r.looked = now
}

// catchUp applies the log up to an index.
func (r *modelReplica) catchUp(index uint64) {
	for next := r.fsm.Applied() + 1; next <= index; next++ {
		r.fsm.ApplyBatch(r.m.log[next-1 : next])
		if want, ok := r.m.digests[next]; ok {
			if at, got := r.fsm.Digest(); at != next || got != want {
				r.m.fatalf("replica %d at index %d has digest %v, the first to get there %v", r.id, next, got, want)
			}
		}
	}
}

// reload rebuilds the state from a snapshot of another replica's state.
func (r *modelReplica) reload(from *modelReplica) {
	if from.fsm.Applied() < r.fsm.Applied() {
		return
	}
	snap, err := from.fsm.Snapshot()
	if err != nil {
		r.m.fatalf("snapshot: %v", err)
	}
	defer snap.Release()
	var sink modelSink
	if err := snap.Persist(&sink); err != nil {
		r.m.fatalf("write snapshot: %v", err)
	}
	if err := r.fsm.Restore(io.NopCloser(&sink.Buffer)); err != nil {
		r.m.fatalf("restore: %v", err)
	}
	_, a := from.fsm.Digest()
	if _, b := r.fsm.Digest(); a != b {
		r.m.fatalf("a snapshot of digest %v is loaded with digest %v", a, b)
	}
}

// modelSink is a snapshot in memory.
type modelSink struct{ bytes.Buffer }

func (*modelSink) ID() string    { return "model" }
func (*modelSink) Cancel() error { return nil }
func (*modelSink) Close() error  { return nil }

// commit appends an entry to the log. The leader applies it, and so does the reference
// model.
func (m *model) commit(entry []byte) cluster.Applied {
	index := uint64(len(m.log)) + 1
	m.log = append(m.log, &raft.Log{Index: index, Term: m.term, Type: raft.LogCommand, Data: entry})
	decoded, err := fsm.Decode(entry)
	if err != nil {
		m.fatalf("entry %d: %v", index, err)
	}
	m.tell(index, decoded.Value)
	m.naive.count["entries"]++
	m.naive.apply(decoded.Value)
	m.leader.catchUp(index - 1)
	result := m.leader.fsm.ApplyBatch(m.log[index-1:])[0]
	if index%8 == 0 { // often enough for the others to be compared with
		_, m.digests[index] = m.leader.fsm.Digest()
	}
	return cluster.Applied{Index: index, Result: result}
}

// elect makes a replica the leader of a new term.
func (m *model) elect(r *modelReplica) {
	m.leader, r.cut = r, false
	m.term++
	r.since, r.looked = micros(r.clock()), micros(r.clock())
	r.s.updateSlotTerm()
	r.catchUp(uint64(len(m.log)))
	m.commit(fsm.EncodeTermBegin(registry.TermBegin{Term: m.term, Node: "n" + string(rune('0'+r.id)),
		At: micros(r.clock())}))
}

var drawBits = rapid.Uint32()

// draw returns a number below n. Rapid prefers small numbers, which makes poor choices, so
// they are spread; 0 stays the value to which everything shrinks.
func draw(t *rapid.T, what string, n int) int {
	return int(uint64(drawBits.Draw(t, what)*0x9e3779b1) * uint64(n) >> 32)
}

func pick[T any](t *rapid.T, what string, from []T) T { return from[draw(t, what, len(from))] }

// rarely returns true once in the given number of times.
func rarely(t *rapid.T, what string, times int) bool { return draw(t, what, times) == times-1 }
