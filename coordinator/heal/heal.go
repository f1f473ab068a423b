package heal

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/internal/syncutil/fence"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
	"github.com/kvctrl/kvctrl/internal/telemetry/loopstats"
)

// proposeTimeout limits the wait for one log entry.
const proposeTimeout = 30 * time.Second

// Log commits entries while this replica is the leader. *cluster.Node implements it.
type Log = cluster.Log

// Servers lists the contents of L2 pools. *servers.Client implements it.
type Servers interface {
	Adapters(ctx context.Context, of directory.Server) (types []string, err error)
	List(ctx context.Context, from directory.Server, adapter, token string, size int) (servers.Page, error)
}

// L1Servers inspects the L1 of MP servers. *servers.Client implements it.
type L1Servers interface {
	CountL1(ctx context.Context, server directory.Server) (servers.L1Census, error)
	ProbeL1(ctx context.Context, server directory.Server, p servers.Prompt) (foundAll bool, err error)
}

// Options configure a Healer. Log, Servers and Directory are required.
type Options struct {
	Log       Log
	Servers   Servers
	Directory *directory.Directory
	Logger    hclog.Logger // default: none
	// L1Servers enables the repair of L1 gaps.
	L1Servers L1Servers
	// NoPrefetch prevents the prefetch requests with which an L1 repair verifies frequently used keys.
	NoPrefetch bool
}

// Healer repairs the index while its replica is the leader.
type Healer struct {
	opts  Options
	pools poolDirectory
	// Passes counts the checks for incomplete L2 pools. A pass fails if its repair fails.
	Passes loopstats.Loop
	// warnings limits the log messages about failed repairs.
	warnings *loglimit.Limiter
	// barrier confirms the leadership before placements are removed from an L2 pool.
	barrier *fence.Barrier
}

// New returns a Healer. It does nothing until its LeaderTask runs.
func New(o Options) *Healer {
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	h := &Healer{
		opts:     o,
		pools:    o.Directory,
		Passes:   loopstats.Loop{Interval: poolCheckInterval},
		warnings: &loglimit.Limiter{Every: time.Minute, Max: 2},
	}
	h.barrier = fence.NewBarrier(func(ctx context.Context) error {
		_, err := h.commit(ctx, coordinator.EncodeBarrier())
		return err
	})
	return h
}

// LeaderTask returns the task that runs all repairs.
func (h *Healer) LeaderTask() cluster.LeaderTask {
	return cluster.LeaderTask{Name: "healing", Run: h.lead}
}

// lead runs all repairs until the term ends.
func (h *Healer) lead(ctx context.Context, term uint64) error {
	ctx, cancel := context.WithCancel(ctx)
	var tasks sync.WaitGroup
	defer tasks.Wait()
	defer cancel()

	adopter := newAdopter(h)
	l1 := newL1Supervisor(h)
	stopObserving := h.opts.Directory.ObserveBatches(
		func(b *directory.Batch, verdict directory.Verdict, stream directory.StreamState) {
			adopter.observe(b, verdict, stream)
			l1.observe(b, verdict, stream)
		})
	defer stopObserving()

	tasks.Go(func() { adopter.run(ctx) })
	tasks.Go(func() { l1.run(ctx) })
	h.repairPools(ctx, term)
	return nil
}

// commit commits an entry and returns its result.
func (h *Healer) commit(ctx context.Context, entry []byte) (result any, err error) {
	ctx, cancel := context.WithTimeout(ctx, proposeTimeout)
	defer cancel()
	applied, err := h.opts.Log.Propose(ctx, entry)
	return applied.Result, err
}
