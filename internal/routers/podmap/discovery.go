package podmap

import (
	"math"
	"strings"

	"github.com/kvctrl/kvctrl/internal/encoding/yamlfile"
)

const (
	// defaultEnginePort is the default port of vLLM's HTTP server.
	defaultEnginePort = 8000
	// defaultServerSelector matches the MP server pods that LMCache's operator creates.
	defaultServerSelector = "app.kubernetes.io/name=lmcache"
)

// discoveryConfig is one entry of the file's kubernetes section. It selects a group of engine pods and the pods of
// their MP servers.
type discoveryConfig struct {
	engineSelector string // label selector of the engine pods
	serverSelector string // label selector of the MP server pods
	namespace      string // "" means kvctrld's own namespace, and "*" means all namespaces
	enginePort     int    // HTTP port of the engines, which is part of Pod.Address
	model          string // Pod.Model of the engines
	worldSize      int    // Pod.WorldSize of the engines

	// eventsBasePort and replayBasePort are the ports at which kvctrl listens for routers on behalf of pod 0 of a
	// StatefulSet, or 0 for none. Pod n uses the base port plus n, so a port refers to the same pod on every replica
	// and at all times.
	eventsBasePort int
	replayBasePort int
	topic          string // Pod.Topic of the pods that get such ports

	// vllmEventsPort and vllmReplayPort are the ports of each engine's own event and replay sockets, or 0 for none.
	vllmEventsPort int
	vllmReplayPort int

	// If apiServerURL is empty, the following settings default to those of the cluster in which kvctrld runs.
	apiServerURL string
	tokenFile    string // file with the bearer token
	caFile       string // file with the PEM certificates that the API server's certificate must chain to
}

// parseDiscoveryConfig parses one entry of the kubernetes section, and reports invalid values through entry.Fault.
func parseDiscoveryConfig(entry yamlfile.Value) discoveryConfig {
	config := discoveryConfig{enginePort: defaultEnginePort, serverSelector: defaultServerSelector}
	port := func(into *int) func(yamlfile.Value) { return yamlfile.Whole(into, 1, math.MaxUint16) }
	entry.Keys(yamlfile.Keys{
		"selector":         func(v yamlfile.Value) { config.engineSelector = parseSelector(v) },
		"servers":          func(v yamlfile.Value) { config.serverSelector = parseSelector(v) },
		"namespace":        yamlfile.Text(&config.namespace),
		"port":             port(&config.enginePort),
		"model":            yamlfile.Text(&config.model),
		"world_size":       yamlfile.Whole(&config.worldSize, 1, maxWorldSize),
		"events_port":      port(&config.eventsBasePort),
		"replay_port":      port(&config.replayBasePort),
		"topic":            yamlfile.Text(&config.topic),
		"vllm_events_port": port(&config.vllmEventsPort),
		"vllm_replay_port": port(&config.vllmReplayPort),
		"api_server":       yamlfile.Text(&config.apiServerURL),
		"token_file":       yamlfile.Text(&config.tokenFile),
		"ca_file":          yamlfile.Text(&config.caFile),
	})
	// For a scalar entry, Keys has already reported an error.
	if config.engineSelector == "" && !entry.IsText() {
		entry.Fault("kubernetes has no selector for the engines' pods, such as app=vllm")
	}
	return config
}

// parseSelector returns a label selector in the syntax of the Kubernetes API, such as "app=vllm,tier=prod". The YAML
// value is either such a string, or a mapping of labels, optionally nested under matchLabels.
func parseSelector(v yamlfile.Value) string {
	if v.IsText() {
		return v.Text()
	}
	var requirements []string
	v.Each(func(label yamlfile.Value) {
		if label.Name == "matchLabels" && !label.IsText() { // a selector copied from a Kubernetes object
			requirements = append(requirements, parseSelector(label))
		} else {
			requirements = append(requirements, label.Name+"="+label.Text())
		}
	})
	return strings.Join(requirements, ",")
}

// discoverer caches the engine pods and the MP server pods that one entry of the kubernetes section selects.
type discoverer struct {
	config  discoveryConfig
	engines *podCache
	servers *podCache
}

// newDiscoverers returns one discoverer per entry. Their caches stay empty until podCache.run is called.
func newDiscoverers(configs []discoveryConfig, o Options) ([]*discoverer, error) {
	var discoverers []*discoverer
	for _, config := range configs {
		client, err := newAPIClient(config, o)
		if err != nil {
			return nil, err
		}
		discoverers = append(discoverers, &discoverer{
			config:  config,
			engines: &podCache{client: client, selector: config.engineSelector, log: o.Logger},
			servers: &podCache{client: client, selector: config.serverSelector, log: o.Logger},
		})
	}
	return discoverers, nil
}

// discoveredPods is a snapshot of the pods that one entry of the kubernetes section selects.
type discoveredPods struct {
	config  discoveryConfig
	engines []kubePod // sorted by name
	servers []kubePod // sorted by name
}

// snapshot returns the cached pods. It returns false until both the engines and the servers have been listed.
func (d *discoverer) snapshot() (discoveredPods, bool) {
	pods := discoveredPods{config: d.config, engines: d.engines.snapshot(), servers: d.servers.snapshot()}
	return pods, pods.engines != nil && pods.servers != nil
}
