package simulation

import (
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobs"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/repair/l1repair"
	"github.com/kvctrl/kvctrl/coordinator/storage/inspect"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/coordinator/vanished"
)

// The timeouts of package liveness, with LMCache's defaults.
const (
	suspectAfter    = 11 * time.Second
	instanceTimeout = 30 * time.Second
)

// leader is the memory of one term: the planners, and the tasks that are too simple to have one.
type leader struct {
	*cluster
	replica int
	// clockOffset is the replica's wall clock offset at the start of the term. Planners get a monotonic time with this
	// offset, so one that mistakes it for cluster time goes wrong.
	clockOffset time.Duration
	began       time.Duration
	ended       bool
	sessions    []*session // of the planners that the term has started itself
	// damaged holds the damaged records of this replica's prefix store, by chunk hash.
	damaged map[string]damage
	// inbox passes batches to the L1 repair, and onBatch ends its plan.AwaitBatch.
	inbox         *l1repair.Inbox
	onBatch       func()
	stopObserving func()
	// inspector passes the searches of purges to the sidecars.
	inspector *inspect.Inspector
	// samples holds the latest status of each server, for the spacing of the requests.
	samples map[string]plan.Status
	// poolReports is what eviction has last told the operator.
	poolReports  []l2policy.PoolReport
	stopRepairer func() // nil unless the run has a Repairer
}

func newLeader(c *cluster, replica int) *leader {
	return &leader{
		cluster: c, replica: replica, clockOffset: c.wallOffsets[replica], began: c.w.now,
		samples: map[string]plan.Status{}, damaged: map[string]damage{},
	}
}

// monotonic returns the time that planners see.
func (l *leader) monotonic() time.Time { return l.w.time().Add(l.clockOffset) }

func (l *leader) now() time.Time { return l.clusterTime(l.replica) }

// start runs what Commander.LeaderTasks, Repairer.LeaderTask and Tracker.LeaderTask run in production.
func (l *leader) start() {
	l.inspector = inspect.New(l.directory)
	l.run("jobs", jobs.NewReconciler(&jobs.Env{
		Directory: l.directory, Tokens: damagedTokens{l}, Logger: l.logger("jobs"), PageSize: l.w.pageSize,
		ClusterTime: func(time.Time) time.Time { return l.now() }, Inspector: l.inspector,
		EventsBlocked: l.w.areEventsBlocked,
	}))
	l.run("evict", l.evictionPlanner())
	l.startL1Repair()
	if l.w.layout != nil || l.w.configureRepairer != nil {
		l.stopRepairer = l.startRepairer()
	}
	l.w.every(fixed(time.Second), func() bool {
		if !l.ended {
			l.checkLiveness()
			l.expireLeases()
		}
		return !l.ended
	})
}

func (l *leader) run(name string, planner plan.Planner) {
	s := &session{leader: l, name: name, planner: planner}
	l.sessions = append(l.sessions, s)
	s.observe(plan.Start{})
}

// close ends the current term, if any, so that no goroutine of the leader outlives the run.
func (w *world) close() {
	if l := w.cluster.leader; l != nil && !l.ended {
		l.stop()
	}
}

func (l *leader) stop() {
	l.ended = true
	l.stopObserving()
	if l.stopRepairer != nil {
		l.stopRepairer()
	}
	for _, s := range l.sessions {
		s.end()
	}
}

// logger returns a logger that writes to the trace.
func (l *leader) logger(name string) hclog.Logger {
	if !l.w.tracing {
		return hclog.NewNullLogger()
	}
	return hclog.New(&hclog.LoggerOptions{Name: name, Level: hclog.Debug, DisableTime: true, Output: traceWriter{l.w}})
}

type traceWriter struct{ w *world }

func (t traceWriter) Write(line []byte) (int, error) {
	t.w.tracef("%s", line[:len(line)-1])
	return len(line), nil
}

// checkLiveness marks and expires silent servers by the rules of package liveness. A new leader restarts all timeouts.
func (l *leader) checkLiveness() {
	silentFor := func(since time.Duration) time.Duration { return l.w.now - max(since, l.began) }
	suspects := map[uint64]bool{}
	var expired []uint64
	var stalled []directory.Reporter
	for _, s := range l.w.servers {
		registration, registered := l.directory.Server(s.id)
		if registered && silentFor(s.lastHeartbeat) > suspectAfter {
			suspects[registration.RegistrationID] = true
			l.w.oracle.noticedSilence(s)
		}
		if silentFor(s.lastEvent) <= instanceTimeout {
			continue
		}
		if registered && silentFor(s.lastHeartbeat) > instanceTimeout {
			l.w.tracef("%s expires", s.id)
			l.w.count("servers that expired")
			expired = append(expired, registration.RegistrationID)
			if l.w.layout != nil { // Its operator forgets crashed servers, which needs this record.
				timeout := vanished.Timeout{RegistrationID: registration.RegistrationID}
				change := vanished.Change{Add: []vanished.Timeout{timeout}, At: l.stamp(l.replica)}
				l.propose(mpfsm.EncodeVanished(change), nil)
			}
		}
		for _, reporter := range l.directory.ActiveReporters() {
			if !registered && reporter.Instance == s.id {
				stalled = append(stalled, reporter)
			}
		}
	}
	l.directory.SetSuspects(suspects)
	if now := l.stamp(l.replica); len(expired)+len(stalled) > 0 || l.directory.HasExpiredStreams(now) {
		l.propose(mpfsm.EncodeExpire(expired, stalled, now), nil)
	}
}

func (l *leader) expireLeases() {
	if l.directory.HasExpiredLeases(l.now().Unix()) {
		l.propose(mpfsm.EncodeExpire(nil, nil, l.stamp(l.replica)), nil)
	}
}
