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

// proposeTimeout limits the wait for one Raft log entry of an L1 repair, an L2 repair or a change of an event stream's
// owner to be committed and applied.
const proposeTimeout = 30 * time.Second

// Log commits entries to the Raft log while this replica is the leader. *cluster.Node implements it.
type Log = cluster.Log

// Servers requests the keys in L2 pools from MP servers. *servers.Client implements it. A pool is the storage behind an
// L2 adapter, either private to one MP server or shared by several.
type Servers interface {
	// Adapters returns the type, such as "fs" or "s3", of each L2 adapter (storage connector) that an MP server has
	// configured.
	Adapters(ctx context.Context, of directory.Server) (types []string, err error)
	// List returns one page of at most size keys from the L2 storage behind an MP server's first adapter of the given
	// type. token is "" for the first page, and otherwise the Next token of the previous page.
	List(ctx context.Context, from directory.Server, adapter, token string, size int) (servers.Page, error)
}

// L1Servers inspects the L1 (memory cache) of MP servers over HTTP. *servers.Client implements it.
type L1Servers interface {
	// CountL1 requests an MP server's GET /status. It returns the numbers of resident and read-locked keys in the
	// server's L1, the eviction policy, the lock TTL and the server's time.
	CountL1(ctx context.Context, server directory.Server) (servers.L1Census, error)
	// ProbeL1 sends a prefetch request for a prompt to an MP server, waits for the result, and reports whether the
	// server then had all of the prompt's keys in L1. The prefetch marks the keys as recently used, and loads missing
	// keys from L2 or a peer.
	ProbeL1(ctx context.Context, server directory.Server, p servers.Prompt) (foundAll bool, err error)
}

// Options configure a Healer, which repairs the L1 and L2 index after cache events were lost. Log, Servers and
// Directory are required.
type Options struct {
	// Log commits the corrections of the L1 and L2 index to the Raft log.
	Log Log
	// Servers requests the keys in L2 storage from MP servers.
	Servers Servers
	// Directory is the replicated state that contains the index: the record of which MP server holds which key in L1
	// and L2.
	Directory *directory.Directory
	// Logger receives the Healer's log messages. If it is nil, they are discarded.
	Logger hclog.Logger
	// L1Servers queries the L1 of MP servers. If it is nil, L1 indexes are not repaired, and a server's clock is not
	// checked before its event stream (its sequence of cache events) is assigned to another process.
	L1Servers L1Servers
	// NoPrefetch prevents the prefetch requests with which an L1 repair verifies frequently used keys.
	NoPrefetch bool
}

// Healer repairs the index of the keys in L1 and L2 after cache events of MP servers were lost. It also makes sure that
// cache events are accepted from each server's running process rather than an exited one. It works only while its
// replica is the leader.
type Healer struct {
	// opts holds the options of New, with defaults applied.
	opts Options
	// pools provides the index and the state of L2 storage pools. It is opts.Directory, restricted to the methods that
	// L2 repairs use.
	pools poolDirectory
	// Passes counts the periodic checks for L2 storage pools whose index is incomplete, and the attempts to repair such
	// a pool. Only a failed repair counts as a failed pass.
	Passes loopstats.Loop
	// warnings rate-limits the log messages about failed L1 and L2 repairs.
	warnings *loglimit.Limiter
	// barrier commits a log entry without effect, to confirm that this replica is still the leader before keys are
	// removed from the index of an L2 pool.
	barrier *fence.Barrier
}

// New returns a Healer, which repairs the L1 and L2 index after cache events were lost. The Healer does nothing until
// its LeaderTask runs.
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

// LeaderTask returns the task that the cluster runs while this replica is the leader. The task repairs the L1 and L2
// index, and assigns each MP server's event stream to the server's running process. An event stream is an MP server's
// numbered sequence of batches of cache events. Only the batches of the process that owns the stream are applied.
func (h *Healer) LeaderTask() cluster.LeaderTask {
	return cluster.LeaderTask{Name: "healing", Run: h.runRepairs}
}

// runRepairs runs the L2 index repairs, the L1 index repairs and the assignment of event streams to running processes
// for one Raft term of this leader. It observes the directory's batches of cache events for that time. It returns nil
// after ctx has ended or the log has stopped, and all of its goroutines have exited.
//
// An event stream is an MP server's numbered sequence of batches of cache events. Only the batches of the process that
// owns the stream are applied.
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
