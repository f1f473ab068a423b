package publish

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/pause"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
	"github.com/kvctrl/kvctrl/routers/publish/tree"
)

// Publisher tells routers which chunks lie near which pods.
//
// Concurrency: any goroutine, but Serve runs once.
type Publisher struct {
	opts     Options
	ports    ports
	figures  figures
	restated chan struct{} // capacity 1: restate has pods

	mu        sync.Mutex
	tree      *tree.Tree
	pods      map[string]*pod        // by address
	audiences map[string][]*audience // by server
	left      []*formerly            // in the last minutes, the newest last
	restate   map[string]bool        // pods whose routers are to be told everything again
	recent    []*batch               // the newest last
	unsure    time.Time              // until then, routers may know chunks that are new here
	arranged  int                    // how often pods has changed
	changed   chan struct{}          // closed when there is something to tell
}

// New returns a Publisher. It works while Serve runs.
func New(o Options) *Publisher {
	if o.Logger == nil {
		o.Logger = hclog.NewNullLogger()
	}
	if o.lookup == nil {
		o.lookup = func(ctx context.Context, host string) ([]netip.Addr, error) {
			return net.DefaultResolver.LookupNetIP(ctx, "ip", host)
		}
	}
	if o.Ready == nil {
		o.Ready = func() error { return nil }
	}
	if o.bound == nil {
		o.bound = func(string, net.Addr, int) {}
	}
	p := &Publisher{opts: o, tree: tree.New(0, nil), restated: make(chan struct{}, 1), restate: map[string]bool{},
		changed: make(chan struct{})}
	p.ports.serve, p.ports.bound, p.ports.log = p.serve, o.bound, o.Logger
	return p
}

// Restate says that routers may have forgotten what they knew of a pod, because its engine has
// restarted or cleared its cache, or that SpeaksFor has changed.
func (p *Publisher) Restate(pod string) {
	p.mu.Lock()
	p.restate[pod] = true
	p.mu.Unlock()
	select {
	case p.restated <- struct{}{}:
	default:
	}
}

// Serve follows the source and the map, and listens for routers, until ctx ends.
func (p *Publisher) Serve(ctx context.Context) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	defer p.ports.close()
	blockSize, engineHash, stop := 0, "", func() {}
	defer func() { stop() }()
	age, rebind := time.NewTicker(ageing), time.NewTicker(retry)
	defer age.Stop()
	defer rebind.Stop()
	for {
		changed := p.opts.Map.Changed()
		m := p.opts.Map.Current()
		if m == nil || len(p.opts.Connect) == 0 && !dialled(m) { // there is nobody to tell
			m = &podmap.Map{}
		}
		if m.BlockSize != blockSize || m.EngineHash != engineHash {
			stop()
			blockSize, engineHash, stop = m.BlockSize, m.EngineHash, p.follow(ctx, m, fail)
		}
		p.mu.Lock()
		p.arrange(m)
		p.mu.Unlock()
		p.ports.open(ctx, m)
		for old := false; !old; {
			select {
			case <-ctx.Done():
				if err := context.Cause(ctx); err != ctx.Err() {
					return err
				}
				return nil
			case <-changed:
				old = true
			case <-p.restated:
				old = true
				pause.For(ctx, settle)
			case <-rebind.C:
				p.ports.retry(ctx)
			case <-age.C:
				p.mu.Lock()
				p.tree.Age()
				p.left = slices.DeleteFunc(p.left, func(f *formerly) bool { return time.Since(f.until) > remember })
				p.recent = nil // whatever else needs one reads it again
				p.mu.Unlock()
			}
		}
	}
}

// dialled reports whether routers can dial any pod's port.
func dialled(m *podmap.Map) bool {
	for _, s := range m.Servers {
		if slices.ContainsFunc(s.Pods, func(p podmap.Pod) bool { return p.Events != "" }) {
			return true
		}
	}
	return false
}

// follow begins a tree for the blocks of a map, which the source fills until stop is called, unless
// the map is empty. What was told with the old one is taken back.
func (p *Publisher) follow(ctx context.Context, m *podmap.Map, fail context.CancelCauseFunc) (stop func()) {
	t := tree.New(m.BlockSize, engineNames(m))
	p.mu.Lock()
	p.tree, p.audiences, p.unsure = t, nil, time.Now().Add(catchUp)
	p.mu.Unlock()
	if m.BlockSize == 0 {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	var following sync.WaitGroup
	following.Go(func() {
		err := p.opts.Source.Follow(ctx, func(chunks []routers.Chunk) {
			p.mu.Lock()
			defer p.mu.Unlock()
			t.Tell(chunks)
			p.wake()
		})
		if err != nil && ctx.Err() == nil {
			fail(fmt.Errorf("KV events for routers: %w", err))
		}
	})
	return func() {
		cancel()
		following.Wait()
	}
}

// serve runs a session with a router that has dialled a pod's port. A replica that has just started catches up first.
// But if nobody leads, what this one has is better than nothing.
func (p *Publisher) serve(ctx context.Context, c net.Conn, l listening) {
	for begun := time.Now(); p.opts.Ready() != nil && time.Since(begun) < catchUpLimit; {
		if !pause.For(ctx, gather) {
			return
		}
	}
	p.mu.Lock()
	pod := p.pods[l.pod]
	p.mu.Unlock()
	if pod == nil || pod.Events != l.endpoint { // the map has just changed
		return
	}
	began := time.Now()
	err := p.meet(ctx, c, &pod.Pod)
	p.opts.Logger.Debug("router disconnected", "pod", l.pod, "connected_for", time.Since(began).Round(time.Second),
		"error", err)
}

// wake wakes the sessions. The caller holds mu.
func (p *Publisher) wake() {
	close(p.changed)
	p.changed = make(chan struct{})
}
