package engines

import (
	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/osutil/reload"
)

// DefaultMemory is the default of Options.Memory, in bytes.
const DefaultMemory = 512 << 20

// Options configures New. All fields are optional.
type Options struct {
	// File is the path of a YAML file that lists engines (--vllm-events); see Load. The file is reloaded when it
	// changes.
	File string
	// Pods returns the engines that service discovery has found, by address. Serve calls Pods once per second. An entry
	// in File overrides a discovered engine with the same address.
	Pods func() map[string]Pod
	// Memory is the approximate size limit of the index in bytes. Above the limit, the least recently stored blocks are
	// evicted. The default is DefaultMemory.
	Memory int64
	// Tokens receives the token IDs of the LMCache chunks that the engines compute. If Tokens is nil, the index does
	// not track chunks.
	Tokens PrefixStore
	// Changed is called with a pod's address when routers need a resync of the pod: the engine has restarted, cleared
	// its cache or been removed, or has started to publish a tier other than the GPU. Changed must not block.
	Changed func(pod string)
	// ModelLearned is called when the model of a pod has become known to ModelOf. It must not block either.
	ModelLearned func()
	// Log receives connection errors and warnings about events. The default discards them.
	Log hclog.Logger
}

// withDefaults returns the options with the default value in each unset field.
func (o Options) withDefaults() Options {
	if o.Memory == 0 {
		o.Memory = DefaultMemory
	}
	if o.Pods == nil {
		o.Pods = func() map[string]Pod { return nil }
	}
	if o.ModelLearned == nil {
		o.ModelLearned = func() {}
	}
	if o.Changed == nil {
		o.Changed = func(string) {}
	}
	if o.Log == nil {
		o.Log = hclog.NewNullLogger()
	}
	return o
}

// Engines subscribes to the KV events of a changing set of vLLM engines, and answers prefix lookups from the events.
// It implements routers.EngineIndex.
//
// Concurrency: all methods may be called from any goroutine. Serve must be called only once.
type Engines struct {
	file          *reload.Value[map[string]Pod] // the engines in Options.File, by address; nil without a file
	discover      func() map[string]Pod         // Options.Pods
	transport     transport
	log           hclog.Logger
	requestResync func(pod string) // Options.Changed
	modelLearned  func()           // Options.ModelLearned
	index         *index

	// index.mu guards the following fields.
	pods      map[string]*pod // the engines that have subscriptions, by address
	departing map[string]bool // addresses of the pods that are no longer discovered; see Source.Departing
}

// New returns an Engines that is idle until Serve is called. It returns an error if Options.File is set and cannot be
// loaded.
func New(o Options) (*Engines, error) { return newWithTransport(o, zmqTransport{}) }

// newWithTransport is like New, but lets tests replace the ZeroMQ sockets.
func newWithTransport(o Options, t transport) (*Engines, error) {
	o = o.withDefaults()
	e := &Engines{
		discover:      o.Pods,
		transport:     t,
		log:           o.Log,
		requestResync: o.Changed,
		modelLearned:  o.ModelLearned,
		index:         newIndex(o.Memory, o.Tokens),
		pods:          map[string]*pod{},
	}
	if o.File == "" {
		return e, nil
	}
	var err error
	e.file, err = reload.File(o.File, parseFile, func(err error) {
		e.log.Error("cannot reload the --vllm-events file; keeping the previous version", "error", err)
	})
	return e, err
}

// ModelOf returns the model name of a pod, from its configuration or its event topic, or "" if that is unknown.
func (e *Engines) ModelOf(pod string) string {
	e.index.mu.RLock()
	defer e.index.mu.RUnlock()
	if p := e.pods[pod]; p != nil {
		return p.model
	}
	return ""
}

// Knows implements routers.Finder. It reports whether an engine that may run the model has published any blocks. An
// engine whose model name is unknown may run any model.
func (e *Engines) Knows(model string) bool {
	e.index.mu.RLock()
	defer e.index.mu.RUnlock()
	for _, p := range e.pods {
		if p.publishedTiers != 0 && p.mayRunModel(model) {
			return true
		}
	}
	return false
}
