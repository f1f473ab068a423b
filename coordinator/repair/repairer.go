package repair

import (
	"cmp"
	"context"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/clustertime"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/loopstats"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/repair/l1repair"
	"github.com/kvctrl/kvctrl/coordinator/storage/spelling"
	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// proposeTimeout limits the wait for one log entry to be committed and applied.
const proposeTimeout = 30 * time.Second

// Servers lists the L2 pools of MP servers. *client.Client implements it.
type Servers interface {
	// Adapters returns the type, such as "fs" or "s3", of each of a server's L2 adapters.
	Adapters(ctx context.Context, of directory.Server) (types []string, err error)
	// DiskPaths returns the locations of a server's L2 adapters, by type.
	DiskPaths(ctx context.Context, of directory.Server) (map[string][]string, error)
	// List returns at most size keys from a server's first adapter of a type. token is the Next token of the previous
	// page, or empty for the first.
	List(ctx context.Context, from directory.Server, adapter, token string, size int) (client.Page, error)
}

// L1Servers inspects the L1 of MP servers. *client.Client implements it.
type L1Servers interface {
	// CountL1 returns the key counts from a server's GET /status.
	CountL1(ctx context.Context, server directory.Server) (plan.L1Census, error)
	// ReadL1Counters returns the counters of a server's L1, in total and for one tenant.
	ReadL1Counters(ctx context.Context, server directory.Server, salt string) (plan.L1Counters, error)
	// ProbeL1 prefetches a prompt, and reports whether the server then had all of its keys in L1.
	ProbeL1(ctx context.Context, server directory.Server, p plan.Prompt) (foundAll bool, err error)
}

// Options configure a Repairer. Log, Servers and Directory are required.
type Options struct {
	Log       cluster.Log
	Servers   Servers
	Directory *directory.Directory
	// Clock is the cluster time (cluster.Node.Clock). Default: the system's clock.
	Clock *clustertime.Clock
	// Panics contains the panics of repairs. If it is nil, as in simulations, a panic ends the process.
	Panics *panics.Guard
	// Logger defaults to a logger that discards all messages.
	Logger hclog.Logger
	// L1Servers may be nil. L1 is then not repaired, and an adoption does not check the server's clock.
	L1Servers L1Servers
	// NoPrefetch prevents the prefetches with which an L1 repair verifies frequently used keys.
	NoPrefetch bool
}

// Repairer runs the repairs while its replica is the leader.
type Repairer struct {
	opts Options
	// Passes counts the checks for incomplete L2 pools and their repairs. Only a failed repair is a failed pass.
	Passes    loopstats.Loop
	warnings  *loglimit.Limiter
	spellings *spelling.Stores
}

// New returns a Repairer, which does nothing until its LeaderTask runs.
func New(o Options) *Repairer {
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	return &Repairer{
		opts:      o,
		Passes:    loopstats.Loop{Interval: poolCheckInterval},
		warnings:  &loglimit.Limiter{Interval: time.Minute, Max: 2},
		spellings: &spelling.Stores{},
	}
}

// LeaderTask returns the task that the cluster runs on the leader.
func (h *Repairer) LeaderTask() cluster.LeaderTask {
	return cluster.LeaderTask{Name: "healing", Run: h.runRepairs}
}

// runRepairs runs all repairs for one term. It returns when ctx has ended or the log has stopped, and its goroutines
// have exited.
func (h *Repairer) runRepairs(ctx context.Context, term uint64) error {
	var tasks panics.Group
	ctx = tasks.Attach(ctx)
	defer tasks.Stop()

	adopter := &adopter{Repairer: h, claims: map[processID]*streamClaim{}}
	inbox := l1repair.NewInbox(h.opts.Directory)
	repairsL1 := h.opts.L1Servers != nil
	stopObserving := h.opts.Directory.ObserveBatches(
		func(b *directory.Batch, verdict directory.Verdict, stream directory.StreamState) {
			adopter.observe(b, verdict, stream)
			if repairsL1 {
				inbox.Observe(time.Now(), b, verdict, stream)
			}
		})
	defer stopObserving()

	tasks.Go(func() { h.keepRunning(ctx, "stream adoption", adopter.run) })
	if repairsL1 {
		tasks.Go(func() { h.repairL1(ctx, inbox) })
	}
	tasks.Go(func() { h.keepRunning(ctx, "disk tracking", h.trackDisks) })
	h.repairPools(ctx, term)
	return nil
}

// keepRunning supervises one kind of repair, so that its panic does not make the others start over.
func (h *Repairer) keepRunning(ctx context.Context, name string, run func(context.Context)) {
	_ = h.opts.Panics.Supervise(ctx, h.opts.Logger, name, func(ctx context.Context) error {
		run(ctx)
		return nil
	})
}

// commit proposes an entry once, and returns the state machine's result.
func (h *Repairer) commit(ctx context.Context, entry []byte) (result any, err error) {
	ctx, cancel := context.WithTimeout(ctx, proposeTimeout)
	defer cancel()
	applied, err := h.opts.Log.Propose(ctx, entry)
	return applied.Result, err
}
