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

// proposeTimeout limits the wait for one proposed log entry to be committed and applied.
const proposeTimeout = 30 * time.Second

// Log commits entries while this replica is the leader. *cluster.Node implements it.
type Log = cluster.Log

// Servers lists the contents of L2 pools. *servers.Client implements it.
type Servers interface {
	// Adapters returns the type of each L2 adapter that a server has configured.
	Adapters(ctx context.Context, of directory.Server) (types []string, err error)
	// List returns one page of at most size keys of the server's adapter of the given type. token is "" for the first
	// page, and otherwise the Next token of the previous page.
	List(ctx context.Context, from directory.Server, adapter, token string, size int) (servers.Page, error)
}

// L1Servers inspects the L1 of MP servers. *servers.Client implements it.
type L1Servers interface {
	// CountL1 requests a server's GET /status, and returns the numbers of resident and locked keys in its L1.
	CountL1(ctx context.Context, server directory.Server) (servers.L1Census, error)
	// ProbeL1 sends a prefetch request for a prompt to a server, and reports whether the server found all chunks of the
	// prompt.
	ProbeL1(ctx context.Context, server directory.Server, p servers.Prompt) (foundAll bool, err error)
}

// Options configure a Healer. Log, Servers and Directory are required.
type Options struct {
	// Log commits the corrections to the Raft log.
	Log Log
	// Servers lists the keys in L2 pools.
	Servers Servers
	// Directory is the replicated state that contains the index.
	Directory *directory.Directory
	// Logger receives the log messages. The default discards them.
	Logger hclog.Logger
	// L1Servers queries the L1 of MP servers. If it is nil, L1 indexes are not repaired.
	L1Servers L1Servers
	// NoPrefetch prevents the prefetch requests with which an L1 repair verifies frequently used keys.
	NoPrefetch bool
}

// Healer repairs the index of cached chunks after cache events of MP servers were lost. It works only while its replica
// is the leader.
type Healer struct {
	// opts holds the options of New, with defaults applied.
	opts Options
	// pools is opts.Directory, restricted to the methods that the repair of L2 pools uses.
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
	return cluster.LeaderTask{Name: "healing", Run: h.runRepairs}
}

// runRepairs runs the L2 pool repairs, the L1 repairs and the reassignment of event streams for one Raft term of this
// leader. It returns nil after ctx has ended or the log has stopped, and all of its goroutines have exited.
func (h *Healer) runRepairs(ctx context.Context, term uint64) error {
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

// commit proposes an encoded entry to the Raft log, waits up to proposeTimeout until the entry is applied, and returns
// the state machine's result.
func (h *Healer) commit(ctx context.Context, entry []byte) (result any, err error) {
	ctx, cancel := context.WithTimeout(ctx, proposeTimeout)
	defer cancel()
	applied, err := h.opts.Log.Propose(ctx, entry)
	return applied.Result, err
}
