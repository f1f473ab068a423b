package simulation

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster/clustertime"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// settleDeadline is how long after the last fault every pool must be within its limit.
const settleDeadline = 10 * time.Minute

// storagePolicy is the limit and the expiry of a run, and what the oracle needs to check them.
type storagePolicy struct {
	l2policy.Policy
	// lastUse holds, for each object, when the latest of its stores and reads that the leader has applied was reported.
	lastUse map[mpmodel.Object]time.Time
}

// chooseStoragePolicy gives half of the runs a limit, and a third an idle time. That is shorter than an operator may
// set, so that chunks expire within a run.
func (s *scenario) chooseStoragePolicy() {
	r := s.random("storage policy")
	s.storage.lastUse = map[mpmodel.Object]time.Time{}
	if r.oneIn(2) {
		s.storage.Limits = map[string]int64{"fs": int64(20+r.IntN(20)) * objectBytes}
	}
	if r.oneIn(3) {
		s.storage.MaxIdle = r.between(5*time.Second, 30*time.Second)
	}
	s.tracef("storage policy: %v", s.storage.Policy)
}

// recordUses records the stores and reads of applied batches.
func (w *world) recordUses(batches []directory.Batch, verdicts []directory.Verdict, submittedAt time.Time) {
	if w.storage.MaxIdle == 0 && w.layout == nil {
		return // No oracle needs them.
	}
	for i, b := range batches {
		if verdicts[i] != directory.Applied || b.Type == directory.Delete {
			continue
		}
		for key := range chunks.Keys(b.Families, b.Runs) {
			if w.layout != nil {
				w.layout.recordUse(key, submittedAt.Sub(epoch))
			} else {
				w.storage.lastUse[objectOf(key)] = submittedAt
			}
		}
	}
}

// evictionPlanner returns the planner of a term, with an oracle that sees each round begin.
func (l *leader) evictionPlanner() plan.Planner {
	env := evict.Env{
		Directory: l.directory, Logger: l.logger("evict"), Policy: l.w.storage.Policy,
		Interval: 5 * time.Second, Ratio: 0.2, Watermark: 1, Inherited: l.evicted,
		ClusterTime: func(time.Time) (time.Time, bool) { return l.now(), true },
		OnReport:    func(reports []l2policy.PoolReport) { l.poolReports = reports },
	}
	if l.w.configureEviction != nil {
		l.w.configureEviction(&env)
	}
	planner := evict.New(env)
	if l.w.oracle == nil {
		return planner
	}
	return stepFunc(func(now time.Time, o plan.Observation) []plan.Action {
		actions := planner.Step(now, o)
		for _, action := range actions {
			if round, ok := action.(*plan.Operation); ok {
				round.Planner = l.w.checkRound(round.Planner)
			}
		}
		return actions
	})
}

type stepFunc func(time.Time, plan.Observation) []plan.Action

func (f stepFunc) Step(now time.Time, o plan.Observation) []plan.Action { return f(now, o) }

// checkRound returns a round's planner with a check that each delete has a reason: the tenant was at its quota or the
// pool above its limit when the round was planned, or the object is idle at the gate.
func (w *world) checkRound(round plan.Planner) plan.Planner {
	d := w.directory()
	limit := w.storage.Limit("fs", 0)
	tenantBytes := d.Chunks().BytesByTenant(chunks.L2)
	poolBytes := map[string]int64{}
	atQuota := map[string]bool{}
	for salt, bytes := range tenantBytes {
		atQuota[salt] = d.EffectiveQuota(salt) != directory.NoQuota && bytes >= d.EffectiveQuota(salt)
	}
	overLimit := map[string]bool{}
	for _, pool := range evict.ListPools(d.Chunks(), nil) {
		poolBytes[pool.Instance] = pool.Bytes
		overLimit[pool.Instance] = limit > 0 && pool.Bytes > limit
	}
	anyOverLimit := slices.ContainsFunc(w.servers, func(s *server) bool { return overLimit[s.id] })
	for _, s := range w.servers {
		if bytes := poolBytes[s.id]; anyOverLimit && bytes > 0 && bytes <= limit {
			w.count("pools below their limit while another was above")
		}
	}
	return stepFunc(func(now time.Time, o plan.Observation) []plan.Action {
		actions := round.Step(now, o)
		barrier, ok := o.(plan.Barrier)
		if !ok {
			return actions
		}
		id := barrier.Delete.Server.ID
		for _, key := range barrier.Delete.Deletion.Keys {
			object := objectOf(key)
			idleAt := w.storage.lastUse[object].Add(w.storage.MaxIdle - 2*clustertime.MaxSkew)
			switch {
			case atQuota[key.Salt]:
				w.count("objects evicted by a quota")
			case w.storage.MaxIdle > 0 && (!w.time().Before(idleAt) || w.isOnlyScanned(key)):
				w.count("objects that expired")
			case overLimit[id]:
				w.count("objects evicted by a limit")
				poolBytes[id] -= objectBytes
				if poolBytes[id] < limit*7/10 {
					w.violate("a limit leaves 70% of a pool", "a round leaves %d of %d bytes on %s",
						poolBytes[id], limit, id)
				}
			default:
				w.violate("every eviction has a reason", "%v is to be deleted from %s, which has %d bytes",
					w.names(object), id, poolBytes[id])
			}
		}
		return actions
	})
}

// isOnlyScanned reports whether a scan has indexed a key, and no event has named it in L2 since. Such a key is as old
// as its file, because the index forgets the uses of a chunk of which it lists no copy.
func (w *world) isOnlyScanned(key chunks.Key) bool {
	const firstTickAfterScan = 1 << 40
	table := w.directory().Chunks()
	return table.Clock() >= firstTickAfterScan && table.LastUsed(key) < firstTickAfterScan
}

// awaitLimits checks that every pool ends within its limit, unless only pinned objects are left. It counts the objects
// that both exist and are indexed.
func (s *scenario) awaitLimits() {
	limit := s.storage.Limit("fs", 0)
	if limit == 0 {
		return
	}
	over := ""
	isOver := func(server *server) bool {
		pool := directory.Pool{Instance: server.id, Backend: "fs"}
		var bytes int64
		deletable := false
		for object := range server.latest.cache.Objects(mpmodel.L2) {
			if key := keyOf(object, server.ranks()); pool.Has(s.directory().Chunks(), key, new(chunks.Entry)) {
				bytes += objectBytes
				deletable = deletable || s.directory().Pinned(key) == 0
			}
		}
		over = server.id
		return bytes > limit && deletable
	}
	for deadline := s.now + settleDeadline; s.violation == "" && slices.ContainsFunc(s.servers, isOver); {
		if s.now > deadline {
			s.violate("every limit is reached", "%s is still above its limit", over)
		}
		s.runFor(5 * time.Second)
	}
}
