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
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// pollInterval is the interval at which a Watcher checks the file, the cached pods and the registered instances for
// changes.
const pollInterval = time.Second

// Options configures a Watcher. Only File is required.
type Options struct {
	// File is the path of the pod map file (--kv-events-map).
	File string
	// Servers returns the registered instances in registration order, oldest first. The Watcher assigns discovered pods
	// to these instances, so it calls Servers only if the file has a kubernetes section. Servers must not block.
	Servers func() []Instance
	// OnMultiNode receives Map.MultiNodeEngines during Open, and after each reload of the file. The call does not wait
	// for Kubernetes, because only the file declares multi-node engines. OnMultiNode must not block.
	OnMultiNode func(engines [][]string)
	// Logger receives reload errors and discovery warnings. The default discards them.
	Logger hclog.Logger

	// Tests override the following settings.
	dial              dialFunc // connects to the Kubernetes API server; the default is TCP
	serviceAccountDir string   // ends with a slash; the default is defaultServiceAccountDir
}

// Instance is an MP server or an in-process engine that has registered with kvctrl.
type Instance struct {
	// ID is the instance ID, which becomes the key in Map.Servers.
	ID string
	// IP is the IP address from the registration. Discovery compares it with the addresses of pods and nodes.
	IP string
	// Port is the HTTP port of an MP server. It distinguishes servers that have the same IP address.
	Port int
	// Alone is true for an in-process engine, which serves only its own pod. An MP server can serve all engines on its
	// node.
	Alone bool
}

// Watcher maintains the current Map. It reloads the pod map file when the file changes, watches Kubernetes if the file
// enables discovery, and merges both.
//
// Concurrency: Serve must be called only once. The other methods may be called from any goroutine, except as noted for
// DiscoversEngineEvents.
type Watcher struct {
	opts Options

	// Only Open and Serve access the following fields.
	file             *reload.Value[*Map]
	fileMap          *Map              // the latest valid version of the file, without discovered pods
	discoveryConfigs []discoveryConfig // the entries from which discoverers was created

	// mu guards the following fields. Only Open and Serve modify them, so these two may read them without the lock.
	mu          sync.Mutex
	discoverers []*discoverer // one per entry of the file's kubernetes section
	current     *Map          // fileMap plus the discovered pods; nil until the first pod lists have completed
	changed     chan struct{} // closed and replaced when current changes
	fileError   string        // the reason why the latest version of the file was rejected, or ""
	problems    []string      // port settings that discovery cannot apply
	unassigned  []string      // IDs of the instances to which discovery assigns no engines
}

// Open loads the pod map file and returns a Watcher for it. It returns an error if the file is missing or invalid, so
// that a mistake is reported at startup. Reloads and Kubernetes discovery begin when Serve is called.
func Open(o Options) (*Watcher, error) {
	if o.Logger == nil {
		o.Logger = hclog.NewNullLogger()
	}
	w := &Watcher{opts: o, changed: make(chan struct{})}
	file, err := reload.File(o.File, w.loadFile, w.handleReloadError)
	if err != nil {
		return nil, err
	}
	w.file = file
	w.setFileMap(file.Get())
	w.rebuildMap()
	return w, nil
}

// Current returns the latest Map, which is immutable. If the file enables Kubernetes discovery, the result is nil until
// the pods have been listed for the first time.
func (w *Watcher) Current() *Map {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.current
}

// Changed returns a channel that is closed the next time that the result of Current changes. To miss no change, call
// Changed before Current.
func (w *Watcher) Changed() <-chan struct{} {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.changed
}

// DiscoversEngineEvents reports whether an entry of the file's kubernetes section sets vllm_events_port, so that
// discovered pods have a Pod.VLLM endpoint. It must be called before Serve.
func (w *Watcher) DiscoversEngineEvents() bool {
	return slices.ContainsFunc(w.fileMap.discovery, func(c discoveryConfig) bool { return c.vllmEventsPort != 0 })
}

// Serve runs Kubernetes discovery, and rebuilds the map once per second from the file, the discovered pods and the
// registered instances. It returns nil when ctx ends.
func (w *Watcher) Serve(ctx context.Context) error {
	stopDiscovery := w.startDiscovery(ctx)
	defer func() { stopDiscovery() }()
	ticker := time.NewTicker(pollInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
		running := w.discoverers
		w.reloadFile()
		if !slices.Equal(running, w.discoverers) {
			stopDiscovery()
			stopDiscovery = w.startDiscovery(ctx)
		}
		w.rebuildMap()
	}
}

// startDiscovery runs the pod caches of all current discoverers in the background. The returned function stops the
// caches and waits for their goroutines.
func (w *Watcher) startDiscovery(ctx context.Context) (stop func()) {
	var wg panics.Group
	ctx = wg.Attach(ctx)
	for _, d := range w.discoverers {
		wg.Go(func() { d.engines.run(ctx) })
		wg.Go(func() { d.servers.run(ctx) })
	}
	return wg.Stop
}

// reloadFile polls the file. If there is a new valid version, reloadFile adopts it and clears the last reload error.
func (w *Watcher) reloadFile() {
	fileMap := w.file.Get()
	if fileMap == w.fileMap {
		return
	}
	w.setFileMap(fileMap)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.fileError = ""
}

// setFileMap adopts a valid version of the file, and passes its multi-node engines to Options.OnMultiNode.
func (w *Watcher) setFileMap(fileMap *Map) {
	var previous map[string][]string
	if w.fileMap != nil {
		previous = w.fileMap.multiNode
	}
	// Log new multi-node engines, because a pod that was listed twice by mistake looks the same.
	for _, address := range slices.Sorted(maps.Keys(fileMap.multiNode)) {
		if servers := fileMap.multiNode[address]; !slices.Equal(servers, previous[address]) {
			w.opts.Logger.Info("pod map file assigns several MP servers to one pod; "+
				"treating the pod as a multi-node engine",
				"pod", address, "servers", servers)
		}
	}
	w.fileMap = fileMap
	if w.opts.OnMultiNode != nil {
		w.opts.OnMultiNode(fileMap.MultiNodeEngines())
	}
}

// handleReloadError logs the reason why a new version of the file was rejected, and records the reason for Status.
func (w *Watcher) handleReloadError(err error) {
	w.opts.Logger.Error("cannot reload the pod map file; keeping the previous version", "error", err)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.fileError = err.Error()
}

// loadFile parses the content of the file. If the kubernetes section has changed, loadFile also replaces the
// discoverers, so that an unusable section rejects the whole version. Serve starts the new discoverers.
func (w *Watcher) loadFile(content []byte) (*Map, error) {
	m, err := Parse(content)
	if err != nil || slices.Equal(m.discovery, w.discoveryConfigs) {
		return m, err
	}
	discoverers, err := newDiscoverers(m.discovery, w.opts)
	if err != nil {
		return nil, err
	}
	w.discoveryConfigs = m.discovery
	w.mu.Lock()
	defer w.mu.Unlock()
	w.discoverers = discoverers
	return m, nil
}

// rebuildMap merges the file and the discovered pods, and makes the result the current map if it differs. While any
// discoverer has not completed its first lists, the previous map stays in use.
func (w *Watcher) rebuildMap() {
	var discovered []discoveredPods
	for _, d := range w.discoverers {
		pods, isListed := d.snapshot()
		if !isListed {
			return
		}
		discovered = append(discovered, pods)
	}
	var instances []Instance
	if len(w.discoverers) > 0 && w.opts.Servers != nil {
		instances = w.opts.Servers()
	}
	m, problems, unassigned := assignPods(w.fileMap, discovered, instances)

	w.mu.Lock()
	defer w.mu.Unlock()
	if len(problems) > 0 && !slices.Equal(problems, w.problems) {
		w.opts.Logger.Warn("cannot assign a KV event port to some pods", "problems", problems)
	}
	w.problems = problems
	w.unassigned = unassigned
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
