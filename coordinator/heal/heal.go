package heal

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/syncutil/fence"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
	"github.com/kvctrl/kvctrl/internal/telemetry/loopstats"
)

const (
	checkEvery  = 5 * time.Second
	firstPause  = 10 * time.Second // losses come in bursts
	maxPause    = time.Hour
	pagePause   = 50 * time.Millisecond // 20 000 keys a second, since S3 lists 1 000 at a time
	proposeWait = 30 * time.Second
)

// Log puts entries into the replicated log if this replica leads: cluster.Node.Propose.
type Log = cluster.Log

// Servers lists what MP servers hold in L2; *servers.Client implements it.
type Servers interface {
	Adapters(ctx context.Context, of directory.Server) (types []string, err error)
	List(ctx context.Context, from directory.Server, adapter, token string, size int) (servers.Page, error)
}

// Options configure a Healer. Log, Servers and Directory are required.
type Options struct {
	Log       Log
	Servers   Servers
	Directory *directory.Directory
	Logger    hclog.Logger // default: none
}

// Healer repairs pools while its replica leads.
type Healer struct {
	opts Options
	// Passes counts the looks for something to repair. One fails if its repair does.
	Passes loopstats.Loop
	said   *loglimit.Limiter
	// barrier confirms the leadership before placements are removed.
	barrier *fence.Barrier
}

// New returns a Healer. Its LeaderTask must run for it to do anything.
func New(o Options) *Healer {
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	said := &loglimit.Limiter{Every: time.Minute, Max: 1}
	barrier := fence.NewBarrier(func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, proposeWait)
		defer cancel()
		_, err := o.Log.Propose(ctx, coordinator.EncodeBarrier())
		return err
	})
	return &Healer{opts: o, Passes: loopstats.Loop{Interval: checkEvery}, said: said, barrier: barrier}
}

// LeaderTask repairs one pool after the other.
func (h *Healer) LeaderTask() cluster.LeaderTask {
	return cluster.LeaderTask{Name: "healing", Run: h.lead}
}

func (h *Healer) lead(ctx context.Context, term uint64) error {
	d := h.opts.Directory
	if l := d.Healing().Listing; l.Changed >= 0 { // of a former leader
		end := directory.Repair{Term: l.Term, Number: l.Number, Pool: l.Pool, Step: directory.Abandon}
		_, _ = h.propose(ctx, end) // the next one ends it, too
	}
	for turns, number := map[directory.Pool]*turn{}, uint64(1); ; {
		for _, l := range d.Losses() {
			t := turns[l.Pool]
			if l.Unlistable {
				continue // until one that has it registers
			} else if t == nil {
				t = &turn{time.Now().Add(firstPause), firstPause}
				turns[l.Pool] = t
			}
			if time.Now().Before(t.next) {
				continue
			}
			mounting := d.Mounting(l.Pool)
			if l, lost := d.Loss(l.Pool); !lost || l.Unlistable || len(mounting) == 0 {
				continue // by now
			}
			from := mounting[int(number)%len(mounting)]
			err := h.repair(ctx, directory.Repair{Term: term, Number: number, Pool: l.Pool}, from)
			number++
			t.pause = min(2*t.pause, maxPause)
			t.next = time.Now().Add(t.pause)
			if errors.Is(err, cluster.ErrStopped) || ctx.Err() != nil {
				return nil
			}
			h.Passes.Done(time.Now(), err)
			if err != nil { // one of many, if no server can be reached
				h.said.Log(h.opts.Logger.Warn, "failed",
					"cannot reconcile the index with the contents of an L2 storage pool; will retry",
					"instance", l.Instance, "backend", l.Backend, "error", err, "retry_in", t.pause)
			}
			if !backoff.For(ctx, pagePause) {
				return nil
			}
		}
		maps.DeleteFunc(turns, func(p directory.Pool, t *turn) bool { // what has been complete for a while begins anew
			l, lost := d.Loss(p)
			return (!lost || l.Unlistable) && time.Since(t.next) > t.pause
		})
		h.Passes.Done(time.Now(), nil)
		if !backoff.For(ctx, checkEvery) {
			return nil
		}
	}
}

// turn is when a pool is repaired.
type turn struct {
	next  time.Time
	pause time.Duration // before that
}

// propose puts a step of a repair into the log.
func (h *Healer) propose(ctx context.Context, r directory.Repair) (directory.Repaired, error) {
	ctx, cancel := context.WithTimeout(ctx, proposeWait)
	defer cancel()
	applied, err := h.opts.Log.Propose(ctx, coordinator.EncodeRepair(r))
	if err != nil {
		return directory.Repaired{}, err
	}
	return coordinator.DecodeRepaired(applied.Result)
}
