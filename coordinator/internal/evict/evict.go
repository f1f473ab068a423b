// Package evict is the planner that deletes data from L2 storage. It follows the rules of package plan.
//
// Each pass closes the rounds whose deletes have been reported (outcome.go), asks the reasons to evict for their goals
// (quota.go), selects victims for those goals (selection.go), and sends the deletes as one round (round.go). Only the
// goals know why data must go, so a further reason is another function that returns goals.
//
// The planner remembers only its own requests, and a new leader starts without them. coordinator/servers/DESIGN.md
// explains the decisions.
//
// Callers: coordinator/servers and the simulation run the planner, and coordinator/api calls Progress.
package evict

import (
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// reportTimeout is how long the planner waits for the cache event that reports a delete. Servers send their events
// every second, but an event may have to wait for a leader election.
const reportTimeout = 15 * time.Second

// Env holds what the planner reads, and its settings. The functions may be nil.
type Env struct {
	Directory Directory
	Logger    hclog.Logger

	// Every is the interval between two passes.
	Every time.Duration
	// Ratio is the fraction of a tenant's copies that one round evicts. A tenant with a quota of 0 loses all.
	Ratio float64
	// Watermark is the fraction of its quota at which a tenant's eviction starts.
	Watermark float64
	// Inherited is true if an earlier leader has evicted. Usage may then include copies that it has deleted, so the
	// first pass waits for their reports.
	Inherited bool

	// Stopping reports whether the leader term has ended. It interrupts a long scan of the index.
	Stopping func() bool
	// OnPass and OnRequest feed metrics. OnRequest may be called concurrently.
	OnPass    func()
	OnRequest func(copies int, succeeded bool)
}

// Directory is the read-only part of *directory.Directory that eviction uses.
type Directory interface {
	Pools
	Chunks() *chunks.Table
	HasQuotas() bool
	EffectiveQuota(salt string) int64
	Pinned(key chunks.Key) (count int64)
	MountingServer(id string, pool directory.Pool) (directory.Server, bool)
	MountingServers(pool directory.Pool) []directory.Server
}

// goal is an amount of one tenant's least recently used data that a round must evict.
type goal struct {
	salt string
	// copies is the number of copies that remain to be selected.
	copies int64
	// pools holds the pools from which to evict, each with its number of the tenant's copies.
	pools map[directory.Pool]int64
	// holds reports whether the reason for the goal is unchanged. It is checked again at the delete gate.
	holds func() bool
}

// tenantPool identifies the copies of one tenant in one pool.
type tenantPool struct {
	salt string
	directory.Pool
}

// planner is the state of eviction during one leader term.
type planner struct {
	*plan.Agenda
	*Env

	// busy holds the salts of the tenants with an open round. Their usage is not judged while deletes are in flight.
	busy map[string]bool
	// sent holds the open rounds whose requests have all returned.
	sent []*round
	// failing holds the adapters whose latest request failed.
	failing map[Adapter]*suspension
	// histories holds the pools in which deletes were confirmed but not reported.
	histories map[tenantPool]*poolHistory
	// warnedAt is the time of the latest warning about such deletes.
	warnedAt time.Time
}

// New returns the planner for one leader term. It never exits.
func New(env Env) plan.Planner { return newPlanner(&env) }

func newPlanner(env *Env) *planner {
	p := &planner{
		Env:       env,
		busy:      map[string]bool{},
		failing:   map[Adapter]*suspension{},
		histories: map[tenantPool]*poolHistory{},
	}
	p.Agenda = plan.NewAgenda(func() {
		// The time of the last eviction comes from another machine's clock, so the whole wait starts now.
		delay := p.Every
		if p.Inherited {
			delay = max(delay, reportTimeout)
		}
		p.After(delay, p.pass)
	})
	return p
}

// pass closes the complete rounds, and then starts the next one.
func (p *planner) pass() {
	var missing []removal
	p.sent = slices.DeleteFunc(p.sent, func(r *round) bool {
		if r.awaitsReports(p.Now()) {
			return false
		}
		missing = append(missing, p.recordOutcome(r)...)
		p.release(r)
		return true
	})
	// Usage must not include the missing keys any more. If their removal fails, a later round finds them again.
	removeFromIndex(p.Agenda, missing, func(error) {
		r := p.planRound()
		if p.stopping() {
			return
		}
		if p.OnPass != nil {
			p.OnPass()
		}
		if r.victimCount > 0 {
			p.start(r)
		}
		p.After(p.Every, p.pass)
	})
}

// planRound selects the victims of all current goals.
func (p *planner) planRound() *round {
	s := newSelection(p)
	s.selectVictims(p.quotaGoals(s))
	return s.round
}

// start hands a round to its own planner, which owns it until the operation is done.
func (p *planner) start(r *round) {
	for _, g := range r.goals {
		p.busy[g.salt] = true
	}
	operation := r.operation()
	p.Do(operation, func() {
		if operation.Started {
			p.sent = append(p.sent, r)
			return
		}
		p.Logger.Warn("cannot start an eviction; will retry", "error", operation.Err)
		p.release(r)
	})
}

func (p *planner) release(r *round) {
	for _, g := range r.goals {
		delete(p.busy, g.salt)
	}
}

func (env *Env) stopping() bool { return env.Stopping != nil && env.Stopping() }
