package servers

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/pause"
	"github.com/kvctrl/kvctrl/internal/seldom"
	"github.com/kvctrl/kvctrl/registry"
)

// Eviction says when a tenant's keys are evicted from L2, and how many at a time.
type Eviction struct {
	Every     time.Duration // between two looks; 0: never
	Ratio     float64       // of a tenant's copies. All go if its quota is 0
	Watermark float64       // of its quota, from which on they are evicted
}

// evictor keeps tenants within their quotas for one term. What it remembers is about its own requests, so a
// new leader begins with nothing.
type evictor struct {
	*Commander
	rounds   []*plan          // that have not ended: nothing else is deleted for their tenants
	troubles map[any]*trouble // with adapters (address), and with what tenants have in a pool (share)
	said     seldom.Limiter
}

func newEvictor(c *Commander) *evictor {
	return &evictor{Commander: c, troubles: map[any]*trouble{}, said: seldom.Limiter{Every: time.Minute, Max: 1}}
}

// evict is a leader's task.
func (c *Commander) evict(ctx context.Context, _ uint64) error {
	if c.opts.Eviction.Every <= 0 {
		return nil
	}
	e := newEvictor(c)
	for wait := max(c.opts.Eviction.Every, c.reportsDue()); pause.For(ctx, wait); wait = c.opts.Eviction.Every {
		e.look(ctx)
	}
	return nil
}

// reportsDue returns how long servers may still take to report what another leader had them
// delete.
func (c *Commander) reportsDue() time.Duration {
	for _, ev := range c.opts.Registry().Events(registry.EventFilter{Kind: registry.CommandEvict}, 1) {
		return min(time.UnixMicro(int64(ev.Created)).Add(reportedWithin).Sub(c.opts.Now()), reportedWithin)
	}
	return 0
}

// look evicts for all tenants that are over their quota.
func (e *evictor) look(ctx context.Context) {
	now := e.opts.Now()
	e.rounds = slices.DeleteFunc(e.rounds, func(p *plan) bool { return e.ended(ctx, p, now) })
	p := e.plan(ctx, now)
	if ctx.Err() != nil {
		return
	}
	if e.Looks.Done(e.opts.Now(), nil); p.copies > 0 {
		e.send(ctx, p)
	}
}

// send makes the requests of a plan one command.
func (e *evictor) send(ctx context.Context, p *plan) {
	var workers []registry.WorkerRef
	for _, id := range slices.Sorted(maps.Keys(p.requests)) {
		workers = append(workers, registry.WorkerRef{Instance: id})
	}
	job := lifecycle.Job{ID: NewEventID(registry.CommandEvict), Kind: registry.CommandEvict,
		Source: registry.Target{Location: chunks.L2.String()}, Tokens: int64(p.copies)}
	_, err := e.commands.Do(ctx, job, true, func() (lifecycle.Work, error) {
		return func(t *lifecycle.Turn) (f registry.EventFinish, err error) {
			defer func() { p.late = e.opts.Now().Add(reportedWithin); close(p.sent) }()
			if err = t.Begin(workers); err == nil {
				f = e.carryOut(t.Context(), p, workers)
			}
			return f, err
		}, nil
	})
	if err == nil || errors.As(err, new(*lifecycle.CommandError)) {
		e.rounds = append(e.rounds, p)
	} else if ctx.Err() == nil {
		e.opts.Logger.Warn("cannot evict; will retry", "error", err)
	}
}

// carryOut sends the requests: at the same time to different servers, but one after the other
// to each.
func (e *evictor) carryOut(ctx context.Context, p *plan, workers []registry.WorkerRef) registry.EventFinish {
	outcomes := make([]registry.WorkerOutcome, len(workers))
	var all sync.WaitGroup
	for i, w := range workers {
		all.Go(func() { // ends with its last request
			o, failed := registry.WorkerOutcome{WorkerRef: w, State: registry.EventDone}, map[string]bool{}
			for _, r := range p.requests[w.Instance] {
				if failed[r.backend] {
					continue
				}
				n, err := e.ask(ctx, p, r)
				o.NumTokens += n
				if err != nil {
					failed[r.backend] = true
					o.Error = err.Error()
					o.State, _ = stateOf(err, o.NumTokens)
				}
			}
			outcomes[i] = o
		})
	}
	all.Wait()
	f := registry.EventFinish{State: registry.EventDone, Workers: outcomes, Detail: "over quota: " + quoted(p.over)}
	var faults []string
	for _, o := range outcomes {
		f.NumTokens += o.NumTokens
		if o.Error != "" {
			faults = append(faults, Quote(o.Instance)+": "+o.Error)
		}
	}
	if len(faults) > 0 {
		f.State, f.Cause = registry.EventPartial, "partial"
		if len(faults) == len(outcomes) && f.NumTokens == 0 {
			f.State = registry.EventFailed
		}
		f.Detail += fmt.Sprintf("; %d of %d servers failed: %s", len(faults), len(outcomes), strings.Join(faults, "; "))
	}
	return f
}

// quoted lists tenants.
func quoted(over map[string]*tenant) string {
	all := slices.Sorted(maps.Keys(over))
	for i, salt := range all {
		all[i] = Quote(salt)
	}
	return strings.Join(all, ", ")
}

// ask sends a request, without what has been pinned since it was planned, and what is of tenants that
// have another quota now. It returns how many keys were deleted.
func (e *evictor) ask(ctx context.Context, p *plan, r *request) (int64, error) {
	var silent map[directory.Pool][]chunks.Key
	done, err := e.deleteGated(ctx, r.to, func() (Deletion, error) {
		r.copies = slices.DeleteFunc(r.copies, func(c victim) bool {
			return !e.stands(p, c.Salt) || e.opts.Directory.Pinned(c.Key) > 0
		})
		r.clock = e.opts.Directory.Chunks().Clock()
		d := Deletion{Adapter: e.adapter(r.to.ID, r.backend)}
		silent = map[directory.Pool][]chunks.Key{}
		for _, c := range r.copies {
			d.Keys = append(d.Keys, c.Key)
			if c.silently {
				silent[c.from.Pool] = append(silent[c.from.Pool], c.Key)
			}
		}
		return d, nil
	})
	if len(r.copies) == 0 {
		return 0, nil
	}
	if r.done, r.failed = err == nil, err != nil; r.failed {
		e.evicted.failed.Add(int64(len(r.copies)))
		return done.Deleted, err
	}
	e.evicted.confirmed.Add(int64(len(r.copies)))
	r.due = slices.DeleteFunc(slices.Clone(r.copies), func(c victim) bool { return c.silently })
	for pool, keys := range silent {
		err = errors.Join(err, e.removeLost(ctx, pool.Holder(), keys)) // or they will be deleted again
	}
	return done.Deleted, err
}

// note keeps what went wrong with a plan that has ended.
func (e *evictor) note(ctx context.Context, p *plan, now time.Time) {
	missing := map[share][]victim{}
	for _, r := range p.all() {
		if at := (address{r.to.ID, r.backend}); r.failed {
			e.trouble(at).again(now)
		} else if r.done {
			delete(e.troubles, at)
			for _, c := range r.copies {
				missing[c.from] = nil
			}
		}
	}
	for _, r := range p.all() {
		for _, c := range r.due {
			missing[c.from] = append(missing[c.from], c)
		}
	}
	for in, unreported := range missing {
		if lost := e.judge(in, unreported, now); len(lost) > 0 {
			err := e.removeLost(ctx, in.Holder(), lost) // or they will be found again
			e.opts.Logger.Warn("keys that were deleted without a report are taken to be lost",
				"server", in.Instance, "backend", in.Backend, "keys", len(lost), "error", err)
		}
	}
	maps.DeleteFunc(e.troubles, func(_ any, t *trouble) bool {
		return t.pause == 0 && len(t.strikes) == 0 || now.Sub(t.until) > remembered
	})
}
