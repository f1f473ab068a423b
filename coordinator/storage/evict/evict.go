// Package evict is the planner that deletes data from L2 storage. It follows the rules of package plan.
//
// Each pass closes the rounds whose deletes have been reported (outcome.go). It then asks each reason to evict for its
// goals: idle expiry and pool limits (pools.go), and tenant quotas (quota.go). It selects victims for those goals
// (selection.go) from queues of old chunks (queue.go), and sends the deletes of each reason as one round (round.go). It
// spares the chunks that may belong to another fleet (unserved.go), waits for the stores of new servers (newcomers.go),
// accounts for the deletes of purges (purges.go), and lets scans check its own (assumed.go).
//
// The planner remembers only its own requests, and a new leader starts without them. coordinator/servers/DESIGN.md
// explains the decisions.
package evict

import (
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
)

const (
	// reportTimeout is how long the planner waits for the cache event that reports a delete. Servers send their events
	// every second, but an event may have to wait for a leader election.
	reportTimeout = 15 * time.Second
	// limitInterval is the longest time between two checks of the pool limits.
	limitInterval = time.Second
)

// Env holds what the planner reads, and its settings. Policies, Stopping, OnPass and OnRequest may be nil.
type Env struct {
	Directory *directory.Directory
	Logger    hclog.Logger

	// Interval is the interval between two checks of quotas and idle times.
	Interval time.Duration
	// Ratio is the fraction of a tenant's copies that one round evicts. A tenant with a quota of 0 loses all.
	Ratio float64
	// Watermark is the fraction of its quota at which a tenant's eviction starts.
	Watermark float64
	// Policy holds the leader's pool limits and maximum idle time.
	Policy l2policy.Policy
	// Policies returns the policies of all replicas, the leader's first, or nil while they are unknown. The default
	// returns only Policy.
	Policies func() l2policy.Policies
	// Inherited is true if an earlier planner has evicted. Usage may then include copies that it has deleted, so the
	// first check of quotas waits for their reports.
	Inherited bool

	// ClusterTime converts the time of a step to cluster time, or returns false if that is not known yet.
	ClusterTime func(now time.Time) (time.Time, bool)
	// Stopping reports whether the leader term has ended. It interrupts a long scan of the index.
	Stopping func() bool
	// OnPass and OnRequest feed metrics. OnRequest may be called concurrently.
	OnPass    func()
	OnRequest func(copies int, succeeded bool)
	// OnReport receives the state of the pools after each pass.
	OnReport func([]l2policy.PoolReport)
}

// reason says why data is evicted.
type reason uint8

const (
	overQuota reason = iota
	overLimit
	idle
)

// goalID identifies a goal across passes. A quota has a salt, and the other reasons have a pool.
type goalID struct {
	reason reason
	salt   string
	pool   directory.Pool
}

// goal is an amount of least recently used data that a round must evict.
type goal struct {
	goalID
	want amount
	// pools holds the pools from which to evict, each with its number of copies that the goal covers.
	pools map[directory.Pool]int64
	// lastIdleMinute is the latest Unix minute of a last use that has expired. Only the reason idle has one.
	lastIdleMinute int64
	// holds reports whether the reason for the goal is unchanged. It is checked again at the delete gate. Only a
	// quota has one.
	holds func() bool
	// probed holds the pools in which the goal repeats deletes that were not reported.
	probed []directory.Pool
}

func (g *goal) stillHolds() bool { return g.holds == nil || g.holds() }

// amount is a number of copies and of bytes. A goal is met when it has reached both.
type amount struct{ copies, bytes int64 }

func (a amount) plus(victims ...victim) amount {
	for i := range victims {
		a.copies++
		a.bytes += victims[i].size
	}
	return a
}

func (a amount) covers(want amount) bool { return a.copies >= want.copies && a.bytes >= want.bytes }

// goalPool identifies the copies of one goal in one pool.
type goalPool struct {
	goal goalID
	directory.Pool
}

func (id goalID) in(pool directory.Pool) goalPool { return goalPool{goal: id, Pool: pool} }

// planner is the state of eviction during one leader term.
type planner struct {
	*plan.Agenda
	*Env

	// nextCheck is when quotas and idle times are due.
	nextCheck time.Time
	// No chunk expires before expiryBegins. At that time, the planner looks for an outage and sets holdEnds.
	expiryBegins, holdEnds time.Time
	// busy holds the quotas and expiries with an open round. They get no other until its deletes are reported.
	busy map[goalID]bool
	// inFlight holds the victims of open rounds that are still indexed.
	inFlight map[copyID]victim
	// sent holds the open rounds whose requests have all returned.
	sent []*round
	// failing holds the adapters whose latest request failed.
	failing map[runningAdapter]suspension
	// histories holds the pools in which deletes were confirmed but not reported.
	histories map[goalPool]poolHistory
	// warnedAt is the time of the latest warning about such deletes.
	warnedAt time.Time

	// policies are those of the current pass.
	policies l2policy.Policies
	unserved unserved
	// repeated holds the recent results of duplicates, by salt.
	repeated map[string]repeatedUsage
	// corrections is the number of keys that repairs had added or removed at the previous pass.
	corrections uint64

	queues queues
	pools  map[directory.Pool]*poolState
	// overSince holds the pools that are above their limit, and heldSince those whose limit waits for new servers.
	overSince, heldSince map[directory.Pool]time.Time
}

// New returns the planner for one leader term. It runs until the term ends.
func New(env Env) plan.Planner {
	p := &planner{
		Env:       &env,
		busy:      map[goalID]bool{},
		inFlight:  map[copyID]victim{},
		failing:   map[runningAdapter]suspension{},
		histories: map[goalPool]poolHistory{},
		pools:     map[directory.Pool]*poolState{},
		repeated:  map[string]repeatedUsage{},
	}
	p.Agenda = plan.New(p.run)
	return p
}

// run makes a pass whenever quotas or limits are due.
func (p *planner) run(t *plan.Task) {
	// The time of the last eviction comes from another machine's clock, so the whole wait starts now.
	delay := p.Interval
	if p.Inherited {
		delay = max(delay, reportTimeout)
	}
	p.nextCheck = p.Now().Add(delay)
	p.expiryBegins = p.Now().Add(reportTimeout) // Reports of recent uses may have waited for this leader.

	for {
		t.Sleep(p.untilNextPass())
		p.closeRounds(t)
		checksAll := !p.Now().Before(p.nextCheck)
		rounds := p.planRounds(checksAll)
		if p.stopping() {
			return
		}
		for _, r := range rounds {
			t.Go(func(t *plan.Task) { p.runRound(t, r) })
		}
		if checksAll {
			p.nextCheck = p.Now().Add(p.Interval)
			if p.OnPass != nil {
				p.OnPass()
			}
		}
		p.report()
	}
}

func (p *planner) untilNextPass() time.Duration {
	delay := p.nextCheck.Sub(p.Now())
	if len(p.Policy.Limits) > 0 {
		return min(delay, limitInterval)
	}
	return delay
}

// closeRounds learns from the rounds that expect no more reports, and releases their goals and victims.
func (p *planner) closeRounds(t *plan.Task) {
	var closed []*round
	p.sent = slices.DeleteFunc(p.sent, func(r *round) bool {
		if r.awaitsReports(p.Now()) {
			return false
		}
		closed = append(closed, r)
		return true
	})
	p.countEvictions()
	p.checkAssumptions()
	var missing []victim
	for _, r := range closed {
		missing = append(missing, p.recordOutcome(r)...)
		p.release(r)
	}
	// Usage must not include the missing keys any more. If their removal fails, a later round finds them again.
	_ = removeFromIndex(t, missing)
	p.recordAssumptions(missing)
}

// planRounds selects the victims of all current goals. Each reason accounts for the victims of the earlier ones, so a
// pool first loses its expired chunks, then those of tenants over their quota, and only then any others.
func (p *planner) planRounds(checksAll bool) (rounds []*round) {
	p.queues.beginPass(p.Directory.Chunks(), p.Directory.RepairState(), p.Now())
	p.policies = p.currentPolicies()
	p.updateUnserved()
	reasons := []func(*selection) []*goal{p.limitGoals}
	if checksAll {
		reasons = []func(*selection) []*goal{p.idleGoals, p.quotaGoals, p.limitGoals}
	}
	for _, goals := range reasons {
		s := newSelection(p)
		s.selectVictims(goals(s))
		if s.round.victimCount > 0 {
			rounds = append(rounds, s.round)
		}
	}
	return rounds
}

// currentPolicies returns the policies of all replicas. Until they are known, one may be the zero policy.
func (p *planner) currentPolicies() l2policy.Policies {
	if p.Policies == nil {
		return l2policy.Policies{p.Policy}
	}
	if all := p.Policies(); all != nil {
		return all
	}
	return l2policy.Policies{p.Policy, {}}
}

// runRound hands a round to its own planner, which owns it until the operation is done.
func (p *planner) runRound(t *plan.Task, r *round) {
	for _, g := range r.goals {
		if g.reason != overLimit {
			p.busy[g.goalID] = true
		}
	}
	operation := r.operation()
	t.Do(operation)
	if !operation.Started {
		p.Logger.Warn("cannot start an eviction; will retry", "error", operation.Err)
		p.release(r)
		return
	}
	p.recordRequests(r)
	p.sent = append(p.sent, r)
}

// release closes a round.
func (p *planner) release(r *round) {
	for _, g := range r.goals {
		delete(p.busy, g.goalID)
	}
	for _, q := range r.allRequests() {
		p.releaseVictims(q)
	}
}

// releaseVictims returns those of a request's victims that are still indexed to their queues.
func (p *planner) releaseVictims(q *request) {
	for i := range q.selected {
		v := &q.selected[i]
		if id := v.id(); p.inFlight[id].goal == v.goal {
			delete(p.inFlight, id)
			p.queues.putBack(v)
		}
	}
}

// minute returns the Unix minute of a step, in cluster time.
func (env *Env) minute(now time.Time) int64 {
	now, _ = env.ClusterTime(now)
	return now.Unix() / 60
}

func (env *Env) stopping() bool { return env.Stopping != nil && env.Stopping() }
