package podmap

import (
	"cmp"
	"encoding/hex"
	"maps"
	"net"
	"strconv"
	"strings"

	"golang.org/x/crypto/blake2b"

	"github.com/kvctrl/kvctrl/internal/encoding/yamlfile"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/routers"
)

// defaultBlockSize is that of vLLM and of the routers' examples.
const defaultBlockSize = 16

// Parse reads the file of --kv-events-map. Its error has a line for each fault.
func Parse(b []byte) (*Map, error) {
	p := parser{
		m:     &Map{BlockSize: defaultBlockSize, Servers: map[string]Server{}},
		pods:  map[string]*listedPod{},
		ports: map[string]portUse{},
	}
	if err := yamlfile.Read(b, p.file); err != nil {
		return nil, err
	}
	for id, s := range p.m.Servers {
		for i := range s.Pods {
			s.Pods[i] = p.pods[s.Pods[i].Address].Pod
		}
		p.m.Servers[id] = p.named(p.m.rest.filled(s))
	}
	p.m.rest = p.named(p.m.rest)
	return p.m.With(p.m.Servers), nil
}

// parser fills a map.
type parser struct {
	m        *Map
	pods     map[string]*listedPod // by address
	ports    map[string]portUse    // by port number
	repeated []podEntry            // entries of pods that an earlier server lists too, in file order
	adapters map[string]string     // as models
}

// listedPod is a pod with the merged settings of all its entries.
type listedPod struct {
	Pod
	entries []podEntry // in file order
}

// podEntry is one item in a server's list of pods.
type podEntry struct {
	server, address string
	value           yamlfile.Value
}

// portUse is the first use of a listen port.
type portUse struct {
	podEntry
	key string // "events" or "replay"
}

func (p *parser) file(v yamlfile.Value) {
	v.Keys(yamlfile.Keys{
		"block_size": yamlfile.Whole(&p.m.BlockSize, 1, 1<<16),
		"form":       func(v yamlfile.Value) { p.m.Arrays = v.Choice("maps", "arrays") == 1 },
		"vllm_hash":  func(v yamlfile.Value) { p.m.EngineHash = engineHash(v) },
		"kubernetes": func(v yamlfile.Value) {
			for _, item := range v.List() {
				p.m.kubernetes = append(p.m.kubernetes, kubernetesOf(item))
			}
		},
		"adapters": func(v yamlfile.Value) { p.adapters = adapters(v) },
		"models":   models(&p.m.rest),
		"tiers":    tiers(&p.m.rest),
		"servers":  func(v yamlfile.Value) { v.Each(p.server) },
	})
	p.checkMultiNodeServers()
	if profile, err := lmcache.ParseProfile(p.m.EngineHash); err == nil {
		if err := profile.Validate(p.m.BlockSize); err != nil {
			v.Fault("vllm_hash: %v", err)
		}
	}
}

func (p *parser) server(v yamlfile.Value) {
	id, pods := v.Name, false
	var s Server
	if !v.Empty() {
		v.Keys(yamlfile.Keys{"models": models(&s), "tiers": tiers(&s), "pods": func(v yamlfile.Value) {
			pods = true
			for _, item := range v.List() {
				s.Pods = append(s.Pods, p.pod(id, item))
			}
		}})
	}
	if !pods {
		v.Fault("%s has no pods; for an empty list, write pods: []", id)
	}
	p.m.Servers[id] = s
}

func (p *parser) pod(server string, v yamlfile.Value) Pod {
	var pod Pod
	var events, replay yamlfile.Value
	named := v.IsText()
	if named {
		pod.Address = address(v)
	} else {
		v.Keys(yamlfile.Keys{
			"address": func(v yamlfile.Value) { pod.Address, named = address(v), true },
			"events":  func(v yamlfile.Value) { pod.Events, events = endpoint(v), v },
			"replay":  func(v yamlfile.Value) { pod.Replay, replay = endpoint(v), v },
			"topic":   yamlfile.Text(&pod.Topic),
		})
		if !named {
			v.Fault("a pod of %s has no address", server)
		}
	}
	if pod.Address != "" {
		p.addEntry(pod, podEntry{server: server, address: pod.Address, value: v})
	}
	p.usePort(pod.Events, "events", podEntry{server: server, address: pod.Address, value: events})
	p.usePort(pod.Replay, "replay", podEntry{server: server, address: pod.Address, value: replay})
	return pod
}

// addEntry records an entry of a pod. A pod that several servers list is a multi-node engine. Its settings may be
// in any of its entries, and must be equal where they are repeated.
func (p *parser) addEntry(pod Pod, entry podEntry) {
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
	p.repeated = append(p.repeated, entry)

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
}

// usePort reports a fault if the port of an endpoint already has another use. Only the entries of a multi-node
// engine may repeat a port.
func (p *parser) usePort(endpoint, key string, entry podEntry) {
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

// checkMultiNodeServers reports a fault if the servers of a multi-node engine disagree on what routers get for it.
func (p *parser) checkMultiNodeServers() {
	for _, entry := range p.repeated {
		firstID := p.pods[entry.address].entries[0].server
		first := p.m.rest.filled(p.m.Servers[firstID])
		other := p.m.rest.filled(p.m.Servers[entry.server])
		const allTiers = routers.CPU | routers.Disk
		if !maps.Equal(first.Models, other.Models) || cmp.Or(first.Tiers, allTiers) != cmp.Or(other.Tiers, allTiers) {
			entry.value.Fault("%s spans %s and %s, so both servers need the same models and tiers",
				entry.address, firstID, entry.server)
		}
	}
}

// engineHash reads --prefix-caching-hash-algo of vLLM, and @seed= with PYTHONHASHSEED. Since 0.28,
// engines without one begin with a text of their own.
func engineHash(v yamlfile.Value) string {
	algorithm, root, _ := strings.Cut(v.Text(), "@")
	profile, err := lmcache.ParseProfile(algorithm + "-bytes-none@" + cmp.Or(root, "seed=vllm-none-hash"))
	if err != nil || algorithm == "builtin" {
		v.Fault("vllm_hash is %q, want sha256, sha256_cbor, xxhash or xxhash_cbor, and @seed=N if the engines have "+
			"PYTHONHASHSEED=N", v.Text())
		return ""
	}
	return profile.String()
}

// models reads LMCache's names with those in requests.
func models(s *Server) func(yamlfile.Value) {
	return func(v yamlfile.Value) {
		s.Models = map[string]string{}
		v.Each(func(v yamlfile.Value) {
			if s.Models[v.Name] = v.Text(); s.Models[v.Name] == "" {
				v.Fault("%s has no name in requests", v.Name)
			}
		})
	}
}

// tiers reads LMCache's names for them.
func tiers(s *Server) func(yamlfile.Value) {
	return func(v yamlfile.Value) {
		for _, item := range v.List() {
			s.Tiers |= [...]routers.Tiers{0, routers.CPU, routers.Disk}[1+item.Choice("l1", "l2")]
		}
		if len(v.List()) == 0 {
			v.Fault("tiers is empty; to publish nothing for a server, write pods: []")
		}
	}
}

// adapters are the names under which LMCache has them, with those in requests.
func adapters(v yamlfile.Value) map[string]string {
	names := map[string]string{}
	v.Each(func(v yamlfile.Value) {
		var model, path string
		v.Keys(yamlfile.Keys{"model": yamlfile.Text(&model), "path": yamlfile.Text(&path)})
		if model == "" || path == "" {
			v.Fault("%s needs a model (LMCache's model name) and a path (as in vLLM's --lora-modules)", v.Name)
		}
		names[routers.Adapter(model, loraTag(v.Name, path))] = v.Name
	})
	return names
}

// loraTag returns what vLLM's connector has LMCache store as the tag of an adapter's chunks.
func loraTag(name, path string) string {
	h, err := blake2b.New(16, nil)
	if err != nil {
		panic("bug: " + err.Error())
	}
	_, _ = h.Write([]byte(name + "\x00" + path))
	return hex.EncodeToString(h.Sum(nil))
}

// named adds the adapters to a server's models.
func (p *parser) named(s Server) Server {
	if len(p.adapters) > 0 {
		models := maps.Clone(p.adapters)
		maps.Copy(models, s.Models)
		s.Models = models
	}
	return s
}

// address returns host:port. A URL is taken, too, since that is what some routers are given.
func address(v yamlfile.Value) string {
	text := v.Text()
	short := routers.PodAddress(text)
	host, port, err := net.SplitHostPort(short)
	if err != nil || host == "" || !isPort(port) || strings.ContainsAny(short, "/@ ") {
		if v.IsText() {
			v.Fault("%q is not a pod address, want HOST:PORT", text)
		}
		return ""
	}
	return short
}

// endpoint returns where to listen, as tcp://HOST:PORT.
func endpoint(v yamlfile.Value) string {
	text := v.Text()
	host, port, err := net.SplitHostPort(strings.TrimPrefix(text, "tcp://"))
	if err != nil || !isPort(port) || strings.ContainsAny(host, "/@ ") {
		if v.IsText() {
			v.Fault("%s is %q, want an address to listen on such as tcp://*:5601", v.Name, text)
		}
		return ""
	}
	if host == "" {
		host = "*"
	}
	return "tcp://" + net.JoinHostPort(host, port)
}

func isPort(text string) bool {
	n, err := strconv.ParseUint(text, 10, 16)
	return err == nil && n > 0
}
