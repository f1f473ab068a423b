package engines

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/osutil/reload"
	"github.com/kvctrl/kvctrl/routers"
)

// DefaultMemory is the default of Options.Memory.
const DefaultMemory = 512 << 20

// Options configures Engines.
type Options struct {
	// File has the engines, see Load. It is read again when it changes. "" for none.
	File string
	// Pods returns engines that were found otherwise. Those of the file come before them. Default: none.
	Pods   func() map[string]Pod
	Memory int64 // bytes for what is known, about. Beyond that, the oldest is forgotten
	Texts  Texts // nil if nobody needs them
	// Changed is called when a pod's engine has restarted or cleared its cache, so that routers have
	// forgotten all of it, or when SpeaksFor has changed for other tiers than the GPU, of which nobody
	// else tells. It must not wait. Default: nothing.
	Changed func(pod string)
	Log     hclog.Logger
}

// Engines are the engines whose events are read.
//
// Concurrency: any number of goroutines, but Serve runs once.
type Engines struct {
	file    *reload.Value[map[string]Pod] // nil if there is none
	found   func() map[string]Pod
	network network
	log     hclog.Logger
	changed func(pod string)
	index   *index
	pods    map[string]*pod // by address; guarded by index.mu

	departing map[string]bool // addresses for Source.Departing; guarded by index.mu
}

// pod is an engine. Guarded by index.mu, but for what never changes.
type pod struct {
	Pod
	address string
	streams []*stream
	end     func() // ends the streams and waits for them

	firstRank int // data-parallel rank of streams[0]

	model string // "" while it is unknown
	// publishedTiers are the tiers for which the engine has published blocks that routers can use.
	publishedTiers routers.Tiers
	// cleared is set from when it has cleared its cache until its process ends. It tells what it stores outside of the
	// GPU from then on, but not what was there before, and routers have forgotten that. To hear of a chunk twice does
	// no harm.
	cleared bool
}

// New reads the file with the engines.
func New(o Options) (*Engines, error) { return open(o, sockets{}) }

func open(o Options, n network) (*Engines, error) {
	if o.Memory == 0 {
		o.Memory = DefaultMemory
	}
	if o.Pods == nil {
		o.Pods = func() map[string]Pod { return nil }
	}
	if o.Changed == nil {
		o.Changed = func(string) {}
	}
	if o.Log == nil {
		o.Log = hclog.NewNullLogger()
	}
	e := &Engines{found: o.Pods, network: n, log: o.Log, changed: o.Changed, pods: map[string]*pod{},
		index: newIndex(o.Memory, o.Texts)}
	if o.File == "" {
		return e, nil
	}
	var err error
	e.file, err = reload.File(o.File, parse, func(err error) {
		e.log.Error("cannot reload the --vllm-events file; keeping the previous version", "error", err)
	})
	return e, err
}

// Serve follows the events of the engines in the file until ctx ends.
func (e *Engines) Serve(ctx context.Context) error {
	const interval = time.Second // between two looks at the file
	tick := time.NewTicker(interval)
	defer tick.Stop()
	defer e.follow(ctx, nil)
	found, seen := map[string]Pod{}, map[string]time.Time{}
	for {
		// A pod that is not ready for a moment goes on with what it has.
		now := time.Now()
		discovered := e.found()
		for address, p := range discovered {
			found[address], seen[address] = p, now
		}
		maps.DeleteFunc(found, func(address string, _ Pod) bool { return now.Sub(seen[address]) > maxAway })
		maps.DeleteFunc(seen, func(address string, at time.Time) bool { return now.Sub(at) > maxAway })
		wanted := maps.Clone(found)
		var listed map[string]Pod
		if e.file != nil {
			listed = e.file.Get()
		}
		maps.Copy(wanted, listed)
		e.setDeparting(wanted, discovered, listed)
		e.follow(ctx, wanted)
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil
		}
	}
}

// follow ends what is no longer wanted so, and begins what is new.
func (e *Engines) follow(ctx context.Context, wanted map[string]Pod) {
	e.index.mu.RLock()
	running := maps.Clone(e.pods)
	e.index.mu.RUnlock()
	for address, p := range running {
		w, ok := wanted[address]
		if same := p.Pod; ok && w != same {
			same.Server = w.Server
			if w == same { // the same engine, whose MP server has another id now
				e.index.mu.Lock()
				p.Server = w.Server
				e.index.mu.Unlock()
			}
		}
		if !ok || w != p.Pod {
			p.end()
			e.index.mu.Lock()
			delete(e.pods, address)
			e.index.mu.Unlock()
			e.changed(address) // it speaks for nothing any more
		}
	}
	for address, w := range wanted {
		if old := running[address]; old == nil || old.Pod != w {
			p := e.begin(ctx, address, w)
			e.index.mu.Lock()
			e.pods[address] = p
			e.index.mu.Unlock()
		}
	}
}

// begin follows the events of a pod until its end is called, or ctx ends.
func (e *Engines) begin(ctx context.Context, address string, config Pod) *pod {
	p := &pod{Pod: config, address: address, model: config.Model}
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	for rank := range max(config.Ranks, 1) {
		s := &stream{network: e.network, index: e.index, log: e.log.With("pod", address, "rank", rank),
			cache:   e.index.join(p),
			changed: func() { e.changed(address) }}
		s.events, _ = endpoint(config.Events, rank) // Load has checked it
		if config.Replay != "" {
			s.replay, _ = endpoint(config.Replay, rank)
		}
		p.streams = append(p.streams, s)
	}
	for _, s := range p.streams {
		running.Go(func() { s.run(ctx) })
	}
	p.end = func() { cancel(); running.Wait() }
	return p
}

// noteRank learns the number of the pod's first rank from the rank in a batch. The first rank is not 0 if the ranks of
// a data-parallel engine are spread over several pods.
func (p *pod) noteRank(c *cache, rank int64) {
	i := slices.IndexFunc(p.streams, func(s *stream) bool { return s.cache == c })
	if i >= 0 && rank >= int64(i) {
		p.firstRank = int(rank) - i
	}
}

// SpeaksFor returns the tiers whose contents a pod tells routers itself, so that nobody else must.
func (e *Engines) SpeaksFor(pod string) routers.Tiers {
	e.index.mu.RLock()
	defer e.index.mu.RUnlock()
	switch p := e.pods[pod]; {
	case p == nil:
		return 0
	case p.cleared:
		return p.publishedTiers & routers.GPU
	default:
		return p.publishedTiers
	}
}

// Knows implements routers.Finder. A pod whose model nobody named may have any.
func (e *Engines) Knows(model string) bool {
	e.index.mu.RLock()
	defer e.index.mu.RUnlock()
	for _, p := range e.pods {
		if p.publishedTiers != 0 && (p.model == model || p.model == "") {
			return true
		}
	}
	return false
}
