package podmap

import (
	"context"
	"maps"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/osutil/reload"
)

// lookEvery is how often a Watcher looks for changes of the file, of pods and of servers.
const lookEvery = time.Second

// Options configure a Watcher. File is required.
type Options struct {
	File string
	// Servers returns who is registered, the newest last. It is only called if the file names
	// Kubernetes, which knows the pods of their nodes. It must not block.
	Servers func() []Registered
	// OnMultiNode receives Map.MultiNodeEngines during Open, and after each reload of the file. It does not wait
	// for Kubernetes, because only the file declares multi-node engines. It is optional and must not block.
	OnMultiNode func(engines [][]string)
	Logger      hclog.Logger // default: none

	dial    dialFunc // default: TCP
	account string   // default: where Kubernetes puts it in each pod
}

// Registered is an engine or MP server.
type Registered struct {
	ID, IP string
	Port   int  // HTTP port of an MP server
	Alone  bool // it serves no other pod of its node: an engine of the controller plane
}

// Watcher keeps the map up to date.
//
// Concurrency: any goroutine, but Serve runs once.
type Watcher struct {
	opts Options

	// Only Open and Serve use these.
	file    *reload.Value[*Map]
	says    *Map         // the newest valid version of file
	follows []kubernetes // entries of the file, of which the fleets are

	mu       sync.Mutex
	fleets   []*fleet // of the file. Only Open and Serve change it
	current  *Map
	changed  chan struct{} // closed when current changes
	fault    string        // why the newest version of the file is not used
	problems []string
	unplaced []string // servers that get no engines
}

// Open reads the file, so that a fault in it is known at the start.
func Open(o Options) (*Watcher, error) {
	if o.Logger == nil {
		o.Logger = hclog.NewNullLogger()
	}
	w := &Watcher{opts: o, changed: make(chan struct{})}
	var err error
	if w.file, err = reload.File(o.File, w.parse, w.failed); err != nil {
		return nil, err
	}
	w.use(w.file.Get())
	w.combine()
	return w, nil
}

// Current returns the map, which never changes. It is nil until the pods of a file that names
// Kubernetes are known.
func (w *Watcher) Current() *Map {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.current
}

// Changed returns a channel that is closed when Current returns something else. Ask for it
// first and for the map then, and no change is missed.
func (w *Watcher) Changed() <-chan struct{} {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.changed
}

// FindsEngines reports whether the file says where engines in Kubernetes publish their own events. It is for the start,
// before Serve.
func (w *Watcher) FindsEngines() bool {
	return slices.ContainsFunc(w.says.kubernetes, func(k kubernetes) bool { return k.VLLM != 0 })
}

// Serve keeps the map up to date until ctx ends.
func (w *Watcher) Serve(ctx context.Context) error {
	end := w.follow(ctx)
	defer func() { end() }()
	tick := time.NewTicker(lookEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		was := w.fleets
		w.look()
		if !slices.Equal(was, w.fleets) {
			end()
			end = w.follow(ctx)
		}
		w.combine()
	}
}

// follow lets all fleets follow Kubernetes until the returned function is called.
func (w *Watcher) follow(ctx context.Context) (end func()) {
	ctx, cancel := context.WithCancel(ctx)
	var all sync.WaitGroup
	for _, f := range w.fleets {
		all.Go(func() { f.engines.follow(ctx) })
		all.Go(func() { f.servers.follow(ctx) })
	}
	return func() {
		cancel()
		all.Wait()
	}
}

// look reads the file again if it has changed.
func (w *Watcher) look() {
	says := w.file.Get()
	if says == w.says {
		return
	}
	w.use(says)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.fault = ""
}

// use makes a valid version of the file the current one.
func (w *Watcher) use(file *Map) {
	var previous map[string][]string
	if w.says != nil {
		previous = w.says.multiNode
	}
	// Log new multi-node engines, because a pod that was listed twice by mistake looks the same.
	for _, address := range slices.Sorted(maps.Keys(file.multiNode)) {
		if servers := file.multiNode[address]; !slices.Equal(servers, previous[address]) {
			w.opts.Logger.Info("pod map file assigns several MP servers to one pod; "+
				"treating the pod as a multi-node engine",
				"pod", address, "servers", servers)
		}
	}
	w.says = file
	if w.opts.OnMultiNode != nil {
		w.opts.OnMultiNode(file.MultiNodeEngines())
	}
}

// failed notes why the newest version of the file is not used.
func (w *Watcher) failed(err error) {
	w.opts.Logger.Error("cannot reload the pod map file; keeping the previous version",
		"error", err)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.fault = err.Error()
}

// parse also begins new fleets if the file has others now.
func (w *Watcher) parse(b []byte) (*Map, error) {
	m, err := Parse(b)
	if err != nil || reflect.DeepEqual(m.kubernetes, w.follows) {
		return m, err
	}
	fleets, err := fleetsOf(m.kubernetes, w.opts)
	if err != nil {
		return nil, err
	}
	w.follows = m.kubernetes
	w.mu.Lock()
	defer w.mu.Unlock()
	w.fleets = fleets
	return m, nil
}

// combine makes a map of the file and the pods of Kubernetes, if these are known.
func (w *Watcher) combine() {
	var sights []sight
	for _, f := range w.fleets {
		engines, servers := f.engines.all(), f.servers.all()
		if engines == nil || servers == nil {
			return // the last map stays until then
		}
		sights = append(sights, sight{f.kubernetes, engines, servers})
	}
	var registered []Registered
	if len(w.fleets) > 0 && w.opts.Servers != nil {
		registered = w.opts.Servers()
	}
	m, problems, unplaced := place(w.says, sights, registered)
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(problems) > 0 && !slices.Equal(problems, w.problems) {
		w.opts.Logger.Warn("cannot assign a KV event port to some pods", "problems", problems)
	}
	w.problems, w.unplaced = problems, unplaced
	if reflect.DeepEqual(m, w.current) {
		return
	}
	for _, d := range m.displaced {
		if w.current == nil || !slices.Contains(w.current.displaced, d) {
			w.opts.Logger.Warn("MP server has no pods, because another MP server on its node gets all engines",
				"server", d.server, "other_server", d.by,
				"hint", "give each kubernetes entry of the pod map a servers selector")
		}
	}
	w.current = m
	close(w.changed)
	w.changed = make(chan struct{})
}
