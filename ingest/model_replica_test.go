package ingest

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"sync"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/registry"
)

// simReplica is a replica in TestModel: a real Server without sockets, and a real state machine. The simulation passes
// frames to it and does the work of its goroutines step by step. Only responses run in their own goroutines.
type simReplica struct {
	sim         *simulation
	id          int
	opts        registry.Options
	fsm         *fsm.FSM
	skew        time.Duration // of its clock
	partitioned bool          // from the other replicas

	server           *Server
	pull             *puller
	reply, heartbeat *router
	responses        *responseRecorder
	inFlight         *batch // the batch that is being proposed, or nil

	// The state of the liveness task, while this replica is the leader.
	observingSince, lastReport registry.Micros
	liveness                   livenessReporter
}

// boot starts a new Server. The state machine is kept, as if it had been restored from disk.
func (r *simReplica) boot() {
	r.sim.sessions++
	session := registry.SessionID{byte(r.sim.sessions), byte(r.sim.sessions >> 8), 1} // unique, and never all zeros
	s := New(Options{Submitter: r, State: r, Leader: r, Session: session, MaxSyncs: r.sim.maxSyncs, Now: r.clock})
	s.ports.Heartbeat = 1
	r.server, r.inFlight, r.responses = s, nil, new(responseRecorder)
	r.pull = &puller{s: s, name: "pull"}
	r.reply = s.newRouter("reply", &s.stats.all.Reply, s.handleReplySocket)
	r.heartbeat = s.newRouter("heartbeat", &s.stats.all.Heartbeat, s.handleHeartbeatSocket)
	r.reply.send, r.heartbeat.send = r.responses.add, r.responses.add
}

// responseRecorder collects the responses that a router sends.
type responseRecorder struct {
	mu  sync.Mutex
	all []zmtp.Message
}

func (a *responseRecorder) add(peer string, parts ...[]byte) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.all = append(a.all, zmtp.Message{Peer: peer, Parts: parts})
	return nil
}

// take waits until all goroutines are blocked, and returns the responses sent since the last call.
func (a *responseRecorder) take() (all []zmtp.Message) {
	synctest.Wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	all, a.all = a.all, nil
	return all
}

func (r *simReplica) clock() time.Time { return time.Now().Add(r.skew) }

// The following methods implement State, Leader and Log.

func (r *simReplica) Registry() *registry.Registry                        { return r.fsm.Registry() }
func (r *simReplica) WaitApplied(ctx context.Context, index uint64) error { return nil }
func (r *simReplica) IsLeader() bool                                      { return r.sim.leader == r }

func (r *simReplica) Term() uint64 { return r.sim.term }

func (r *simReplica) CallLeader(_ context.Context, path string, body []byte) ([]byte, error) {
	leader := r.sim.leader
	switch {
	case leader == nil:
		return nil, cluster.ErrNoLeader
	case r.partitioned || leader.partitioned:
		return nil, cluster.ErrUnknownOutcome
	case path == pathLastSeen:
		return leader.server.handleContacts(body)
	default:
		return leader.server.handleSlotRequest(body)
	}
}

func (r *simReplica) Propose(ctx context.Context, entry []byte) (cluster.Applied, error) {
	return r.Submit(ctx, entry)
}

// reachesLeader reports whether there is a leader, and neither it nor this replica is partitioned.
func (r *simReplica) reachesLeader() bool {
	return r.sim.leader != nil && !r.partitioned && !r.sim.leader.partitioned
}

// Submit commits an entry if the leader is reachable.
func (r *simReplica) Submit(_ context.Context, entry []byte) (cluster.Applied, error) {
	if !r.reachesLeader() {
		return cluster.Applied{}, cluster.ErrNoLeader
	}
	return r.sim.commit(entry), nil
}

// propose proposes the oldest queued batch once, with the given fault, and reports whether it was acknowledged.
func (r *simReplica) propose(f fault) bool {
	q := r.server.queue
	if r.inFlight == nil {
		if len(q.sealed) == 0 && q.records.Records() == 0 {
			return false
		}
		r.inFlight = q.nextBatch()
	}
	if !r.reachesLeader() {
		return false
	}
	switch f {
	case faultNone:
		r.inFlight.setResult(r.sim.commit(r.inFlight.entry))
		q.finish(r.inFlight)
		r.inFlight = nil
		synctest.Wait() // The batch's waiters may add records.
		return true
	case faultResponseLost:
		r.sim.commit(r.inFlight.entry)
	case faultDelayed:
		r.sim.delayed = append(r.sim.delayed, r.inFlight.entry)
	}
	return false
}

// hasQueuedRecords reports whether any accepted record has not been acknowledged yet.
func (r *simReplica) hasQueuedRecords() bool {
	return r.inFlight != nil || len(r.server.queue.sealed) > 0 || r.server.queue.records.Records() > 0
}

const livenessInterval = 5 * time.Second

// reportLiveness runs one round of the leader's liveness task.
func (r *simReplica) reportLiveness() {
	o := &r.liveness
	defer o.exits.rounds.Wait()
	o.reportedAt = 0
	o.LivenessOptions = LivenessOptions{
		Log: r, State: r, TakeLastSeen: r.server.TakeLastSeen, PutBack: r.server.PutBackLastSeen, Probe: portsRefuse,
		Interval: livenessInterval, WorkerTimeout: r.sim.workerTimeout, SyncTimeout: r.sim.syncTimeout, Now: r.clock,
	}
	if r.sim.workerTimeout > 0 {
		o.HealthCheckInterval = time.Second
	}
	o.Logger = r.server.opts.Logger
	now := micros(r.clock())
	if time.Duration(now-r.lastReport)*time.Microsecond > 2*livenessInterval {
		r.observingSince = now // Like the real task, restart all timeouts after a pause.
	}
	_ = o.commitReport(context.Background(), now, r.observingSince) // A failed report is retried next time.
	r.lastReport = now
}

// catchUp applies the log up to an index, and checks the digests against the leader's.
func (r *simReplica) catchUp(index uint64) {
	for next := r.fsm.Applied() + 1; next <= index; next++ {
		r.fsm.ApplyBatch(r.sim.log[next-1 : next])
		if want, ok := r.sim.digests[next]; ok {
			if at, got := r.fsm.Digest(); at != next || got != want {
				r.sim.t.Fatalf("replica %d: digest at index %d = %v, want %v", r.id, next, got, want)
			}
		}
	}
}

// installSnapshot rebuilds the state from a snapshot of another replica's state.
func (r *simReplica) installSnapshot(from *simReplica) {
	if from.fsm.Applied() < r.fsm.Applied() {
		return
	}
	snap, err := from.fsm.Snapshot()
	if err != nil {
		r.sim.t.Fatalf("snapshot: %v", err)
	}
	defer snap.Release()
	var sink memorySink
	if err := snap.Persist(&sink); err != nil {
		r.sim.t.Fatalf("write snapshot: %v", err)
	}
	if err := r.fsm.Restore(io.NopCloser(&sink.Buffer)); err != nil {
		r.sim.t.Fatalf("restore: %v", err)
	}
	_, want := from.fsm.Digest()
	if _, got := r.fsm.Digest(); got != want {
		r.sim.t.Fatalf("digest after the restore = %v, want %v", got, want)
	}
}

// memorySink is a snapshot in memory.
type memorySink struct{ bytes.Buffer }

func (*memorySink) ID() string    { return "model" }
func (*memorySink) Cancel() error { return nil }
func (*memorySink) Close() error  { return nil }

// elect makes a replica the leader of a new term.
func (sim *simulation) elect(r *simReplica) {
	sim.leader, r.partitioned = r, false
	sim.term++
	r.observingSince, r.lastReport = micros(r.clock()), micros(r.clock())
	r.server.updateSlotTerm()
	r.catchUp(uint64(len(sim.log)))
	begin := registry.TermBegin{Term: sim.term, Node: fmt.Sprint("n", r.id), At: micros(r.clock())}
	sim.commit(fsm.EncodeTermBegin(begin))
}
