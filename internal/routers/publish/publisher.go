package publish

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/internal/routers/publish/tree"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

const (
	// resyncDebounce is how long a Resync call waits for further calls. Engines tend to be discovered at
	// the same time, and applying the pod map may scan all chunks.
	resyncDebounce = 200 * time.Millisecond
	// expiryInterval is the interval between calls to Tree.AdvanceEpoch. A removal is kept for five intervals.
	expiryInterval = time.Minute
	// catchUpPeriod is how long this replica may lag behind another replica that has served the same
	// router. During this period the router may already know chunks that are new to this replica.
	catchUpPeriod = time.Minute
)

// Publisher sends KV events to routers.
//
// Concurrency: all methods may be called from any goroutine. Serve must be called only once.
type Publisher struct {
	opts            Options
	listeners       listeners
	stats           stats
	routers         routerStates
	resyncRequested chan struct{} // capacity 1; signals that pendingResyncs is not empty

	mu           sync.Mutex
	tree         *tree.Tree
	catchUpUntil time.Time // end of the catchUpPeriod that began when the tree was created
	batches      batchCache
	changed      chan struct{} // closed and replaced when sessions may have events to send

	inboundCancels map[*context.CancelCauseFunc]struct{} // one for each inbound connection

	pods           map[string]*pod        // address -> pod
	podsVersion    int                    // incremented whenever pods is rebuilt
	groups         map[string][]*podGroup // podGroup.key -> groups
	retiredPods    []retiredPod           // oldest first
	pendingResyncs map[string]bool        // pod addresses
}

// New returns a Publisher, which is idle until Serve is called.
func New(o Options) *Publisher {
	o = o.withDefaults()
	p := &Publisher{
		opts: o, tree: tree.New(0, nil), changed: make(chan struct{}),
		resyncRequested: make(chan struct{}, 1), pendingResyncs: map[string]bool{},
	}
	p.listeners = listeners{serve: p.serveInbound, onListen: o.onListen, log: o.Logger}
	return p
}

// Resync sends the full state of a pod to all connected routers again. Call it when the pod's engine has
// restarted or cleared its cache, because routers then forget the pod. If pod is "", Resync only applies
// the current results of Options.ModelOf.
func (p *Publisher) Resync(pod string) {
	p.mu.Lock()
	p.pendingResyncs[pod] = true
	p.mu.Unlock()
	select {
	case p.resyncRequested <- struct{}{}:
	default:
	}
}

// Serve follows the source and the pod map, and accepts inbound connections, until ctx ends. It returns an
// error only if the source fails.
func (p *Publisher) Serve(ctx context.Context) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	ctx = p.listeners.wg.Attach(ctx)
	defer p.listeners.close()
	expiry := time.NewTicker(expiryInterval)
	listenRetry := time.NewTicker(listenRetryInterval)
	defer expiry.Stop()
	defer listenRetry.Stop()
	gapCheck := time.NewTicker(gapCheckInterval)
	defer gapCheck.Stop()

	applied := &podmap.Map{}
	stopFollowing := func() {}
	defer func() { stopFollowing() }()
	var mapChanged <-chan struct{}
	reloadMap := func() {
		mapChanged = p.opts.Map.Changed()
		m := p.effectiveMap()
		if m.BlockSize != applied.BlockSize || m.EngineHash != applied.EngineHash {
			stopFollowing()
			stopFollowing = p.startFollowing(ctx, m, fail)
		}
		applied = m
		p.applyMap(m)
		p.listeners.reconcile(ctx, m)
	}

	reloadMap()
	for {
		select {
		case <-ctx.Done():
			if err := context.Cause(ctx); err != ctx.Err() {
				return err
			}
			return nil
		case <-mapChanged:
			reloadMap()
		case <-p.resyncRequested:
			if backoff.Sleep(ctx, resyncDebounce) {
				reloadMap()
			}
		case <-listenRetry.C:
			p.listeners.listenAll(ctx)
		case <-gapCheck.C:
			p.bridgeGaps()
		case <-expiry.C:
			p.expire()
		}
	}
}

// effectiveMap returns the pod map, or an empty map if no router can receive events.
func (p *Publisher) effectiveMap() *podmap.Map {
	m := p.opts.Map.Current()
	if m == nil || len(p.opts.Connect) == 0 && !hasEventPorts(m) {
		return &podmap.Map{}
	}
	return m
}

func hasEventPorts(m *podmap.Map) bool {
	for _, s := range m.Servers {
		if slices.ContainsFunc(s.Pods, func(p podmap.Pod) bool { return p.Events != "" }) {
			return true
		}
	}
	return false
}

// startFollowing replaces the tree with an empty one for the map's block size and hash, and fills it from
// the source until stop is called. The next applyMap creates new pod groups, so sessions retract everything
// that they published from the old tree.
func (p *Publisher) startFollowing(ctx context.Context, m *podmap.Map, fail context.CancelCauseFunc) (stop func()) {
	t := tree.NewLazy(m.BlockSize, engineBlockHasher(m), p.opts.Source.TokenIDs)
	t.TrackGaps()
	p.mu.Lock()
	p.tree = t
	p.groups = nil
	p.catchUpUntil = time.Now().Add(catchUpPeriod)
	p.mu.Unlock()
	if m.BlockSize == 0 { // the empty map
		return func() {}
	}
	var wg panics.Group
	ctx = wg.Attach(ctx)
	wg.Go(func() {
		err := p.opts.Source.FollowPlacements(ctx, func(chunks []routers.Chunk) {
			p.mu.Lock()
			defer p.mu.Unlock()
			t.Update(chunks)
			p.notifySessionsLocked()
		})
		if err != nil && ctx.Err() == nil {
			fail(fmt.Errorf("KV events for routers: %w", err))
		}
	})
	return wg.Stop
}

// expire discards old removals, old retired pods and all cached batches.
func (p *Publisher) expire() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.tree.AdvanceEpoch()
	p.retiredPods = slices.DeleteFunc(p.retiredPods, func(r retiredPod) bool {
		return time.Since(r.retiredAt) > retiredPodTTL
	})
	p.batches = batchCache{}
}

func (p *Publisher) notifySessionsLocked() {
	close(p.changed)
	p.changed = make(chan struct{})
}
