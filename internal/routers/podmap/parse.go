package podmap

import (
	"cmp"
	"maps"

	"github.com/kvctrl/kvctrl/internal/encoding/yamlfile"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/routers"
)

const (
	// defaultBlockSize is the default block size of vLLM and of the routers' examples, in tokens.
	defaultBlockSize = 16
	// maxBlockSize is the largest block_size that the file may set.
	maxBlockSize = 1 << 16
	// maxWorldSize is the largest world_size that the file may set. LMCache's keys have 8 bits for it.
	maxWorldSize = 255
)

// Parse parses and validates the content of a pod map file (--kv-events-map). It does not contact Kubernetes, so the
// result has only the pods that the file lists. The error has one line per invalid value.
func Parse(content []byte) (*Map, error) {
	m := &Map{BlockSize: defaultBlockSize, Servers: map[string]Server{}}
	p := parser{result: m, pods: map[string]*listedPod{}, ports: map[string]portUse{}}
	if err := yamlfile.Read(content, p.parseRoot); err != nil {
		return nil, err
	}
	// The keys of the file can be in any order, so merged settings and defaults are applied only at the end.
	for id, server := range m.Servers {
		for i, pod := range server.Pods {
			server.Pods[i] = p.pods[pod.Address].Pod
		}
		m.Servers[id] = p.withAdapters(server.withDefaults(m.defaults))
	}
	m.defaults = p.withAdapters(m.defaults)
	return m.WithServers(m.Servers), nil
}

// parser holds the state of one call to Parse. Its methods report invalid values through yamlfile.Value.Fault.
type parser struct {
	result       *Map                  // the map under construction
	pods         map[string]*listedPod // all pods so far, by address
	ports        map[string]portUse    // the first use of each listen port, by port number
	repeatedPods []podEntry            // entries of pods that an earlier server also lists, in file order
	adapters     map[string]string     // the adapters section, in the form of Server.Models
}

// listedPod is a pod with the merged settings of all its entries. A multi-node engine has one entry per server.
type listedPod struct {
	Pod
	entries []podEntry // in file order
}

// podEntry is one item in a server's list of pods.
type podEntry struct {
	server  string         // ID of the server that lists the pod
	address string         // the pod's address
	value   yamlfile.Value // the place in the file, for error messages
}

// portUse records which setting of which pod uses a listen port.
type portUse struct {
	podEntry
	key string // "events" or "replay"
}

// parseRoot parses the top-level mapping of the file, and runs the checks that span several keys.
func (p *parser) parseRoot(root yamlfile.Value) {
	m := p.result
	root.Keys(yamlfile.Keys{
		"block_size": yamlfile.Whole(&m.BlockSize, 1, maxBlockSize),
		"form":       func(v yamlfile.Value) { m.Arrays = v.Choice("maps", "arrays") == 1 },
		"vllm_hash":  func(v yamlfile.Value) { m.EngineHash = parseEngineHash(v) },
		"kubernetes": func(v yamlfile.Value) {
			for _, entry := range v.List() {
				m.discovery = append(m.discovery, parseDiscoveryConfig(entry))
			}
		},
		"adapters": func(v yamlfile.Value) { p.adapters = parseAdapters(v) },
		"models":   func(v yamlfile.Value) { m.defaults.Models = parseModels(v) },
		"tiers":    func(v yamlfile.Value) { m.defaults.Tiers |= parseTiers(v) },
		"servers":  func(v yamlfile.Value) { v.Each(p.parseServer) },
	})
	p.checkMultiNodeServers()
	if profile, err := lmcache.ParseProfile(m.EngineHash); err == nil {
		if err := profile.Validate(m.BlockSize); err != nil {
			root.Fault("vllm_hash: %v", err)
		}
	}
}

// parseServer parses one entry of the servers mapping, whose key is the server's ID, and adds the server to the result.
func (p *parser) parseServer(entry yamlfile.Value) {
	id := entry.Name
	var server Server
	hasPodsKey := false
	if !entry.Empty() {
		entry.Keys(yamlfile.Keys{
			"models": func(v yamlfile.Value) { server.Models = parseModels(v) },
			"tiers":  func(v yamlfile.Value) { server.Tiers |= parseTiers(v) },
			"pods": func(v yamlfile.Value) {
				hasPodsKey = true
				for _, item := range v.List() {
					server.Pods = append(server.Pods, p.parsePod(id, item))
				}
			},
		})
	}
	if !hasPodsKey {
		entry.Fault("%s has no pods; for an empty list, write pods: []", id)
	}
	p.result.Servers[id] = server
}

// parsePod parses one item of a server's pods list, which is either an address or a mapping with an address and
// endpoints. It also checks the item against the pods and ports that precede it in the file.
func (p *parser) parsePod(server string, item yamlfile.Value) Pod {
	var pod Pod
	var eventsValue, replayValue yamlfile.Value
	if item.IsText() {
		pod.Address = parsePodAddress(item)
	} else {
		hasAddressKey := false
		item.Keys(yamlfile.Keys{
			"address": func(v yamlfile.Value) {
				hasAddressKey = true
				pod.Address = parsePodAddress(v)
			},
			"events": func(v yamlfile.Value) {
				eventsValue = v
				pod.Events = parseListenEndpoint(v)
			},
			"replay": func(v yamlfile.Value) {
				replayValue = v
				pod.Replay = parseListenEndpoint(v)
			},
			"topic":      yamlfile.Text(&pod.Topic),
			"model":      yamlfile.Text(&pod.Model),
			"world_size": yamlfile.Whole(&pod.WorldSize, 1, maxWorldSize),
		})
		if !hasAddressKey {
			item.Fault("a pod of %s has no address", server)
		}
	}
	if pod.Address != "" {
		p.addPodEntry(pod, podEntry{server: server, address: pod.Address, value: item})
	}
	p.reservePort(pod.Events, "events", podEntry{server: server, address: pod.Address, value: eventsValue})
	p.reservePort(pod.Replay, "replay", podEntry{server: server, address: pod.Address, value: replayValue})
	return pod
}

// addPodEntry records an entry of a pod. A pod that several servers list is a multi-node engine. Its settings may
// be in any of its entries, and must be equal where they are repeated.
func (p *parser) addPodEntry(pod Pod, entry podEntry) {
	listed := p.pods[pod.Address]
	if listed == nil {
		p.pods[pod.Address] = &listedPod{Pod: pod, entries: []podEntry{entry}}
		return
	}
	if last := listed.entries[len(listed.entries)-1]; last.server == entry.server {
		entry.value.Fault("%s is already used on line %d, for %s", pod.Address, last.value.Line, last.server)
		return
	}
	listed.entries = append(listed.entries, entry)
	p.repeatedPods = append(p.repeatedPods, entry)

	merge := func(key string, merged *string, value string) {
		if *merged == "" {
			*merged = value
		} else if value != "" && value != *merged {
			entry.value.Fault("%s has %s %q here and %q under another server; "+
				"a pod that spans several servers has one %s setting", pod.Address, key, value, *merged, key)
		}
	}
	merge("events", &listed.Events, pod.Events)
	merge("replay", &listed.Replay, pod.Replay)
	merge("topic", &listed.Topic, pod.Topic)
	merge("model", &listed.Model, pod.Model)
	listed.WorldSize = cmp.Or(listed.WorldSize, pod.WorldSize)
	if pod.WorldSize != 0 && pod.WorldSize != listed.WorldSize {
		entry.value.Fault("%s has world_size %d here and %d under another server", pod.Address, pod.WorldSize,
			listed.WorldSize)
	}
}

// reservePort records that a pod's events or replay setting uses the port of endpoint, and reports an error if the port
// already has another use. Only the entries of a multi-node engine may repeat a port.
func (p *parser) reservePort(endpoint, key string, entry podEntry) {
	if endpoint == "" {
		return
	}
	port := portOf(endpoint)
	first, used := p.ports[port]
	if !used {
		p.ports[port] = portUse{podEntry: entry, key: key}
	} else if first.address != entry.address || first.key != key {
		entry.value.Fault("port %s is already used on line %d, for %s", port, first.value.Line, first.server)
	}
}

// checkMultiNodeServers reports an error if the servers of a multi-node engine have different models or tiers.
func (p *parser) checkMultiNodeServers() {
	for _, entry := range p.repeatedPods {
		firstID := p.pods[entry.address].entries[0].server
		first := p.result.Servers[firstID].withDefaults(p.result.defaults)
		other := p.result.Servers[entry.server].withDefaults(p.result.defaults)
		const allTiers = routers.CPU | routers.Disk
		if !maps.Equal(first.Models, other.Models) || cmp.Or(first.Tiers, allTiers) != cmp.Or(other.Tiers, allTiers) {
			entry.value.Fault("%s spans %s and %s, so both servers need the same models and tiers",
				entry.address, firstID, entry.server)
		}
	}
}

// withAdapters returns s with the file's LoRA adapters added to its models.
func (p *parser) withAdapters(s Server) Server {
	if len(p.adapters) > 0 {
		models := maps.Clone(p.adapters)
		maps.Copy(models, s.Models)
		s.Models = models
	}
	return s
}
