package podmap

import "github.com/kvctrl/kvctrl/internal/routers"

// Map is an immutable snapshot of the pod map: the content of the file, plus the pods that were discovered in
// Kubernetes. Use Parse or WithServers to build a Map, because they compute its indexes.
type Map struct {
	// BlockSize is the number of tokens per block in the KV events that are published to routers.
	BlockSize int
	// Arrays is true if KV events are encoded as MessagePack arrays instead of maps. Routers from before June 2026 need
	// arrays.
	Arrays bool
	// EngineHash is the hash profile (see lmcache.ParseProfile) with which the engines compute their block hashes. If
	// it is set, published blocks get the same hashes. If it is empty, their hashes are derived from the chunk hash.
	EngineHash string
	// Servers holds the settings and pods of each instance, by instance ID.
	Servers map[string]Server

	// defaults holds the file's top-level models and tiers. They apply to the servers that do not set their own, and to
	// the servers that the map does not list.
	defaults Server
	// discovery holds the entries of the file's kubernetes section.
	discovery []discoveryConfig
	// displaced lists the servers that got no discovered pods because another server on their node got them.
	displaced []displacement

	// WithServers computes the following indexes.
	storedNames map[string][]StoredName // name in requests -> result of StoredNames, only for renamed models
	podServers  map[string][]string     // pod address -> sorted server IDs
	multiNode   map[string][]string     // pod address -> sorted server IDs, only for pods that span several servers
	described   map[string]Pod          // by address, only the pods with a Model or a WorldSize
	worldSizes  []int                   // result of WorldSizes
}

// Server holds the pods and the settings of one instance, which is an MP server or an in-process engine.
type Server struct {
	// Models maps the name by which vLLM loads a model to its name in inference requests. The key of a LoRA adapter is
	// the result of routers.JoinLoRATag. A model that is not listed has the same name in both.
	Models map[string]string
	// Pods lists the engines that the instance serves. The pod of a multi-node engine is listed, with equal fields,
	// under each of its servers.
	Pods []Pod
	// Tiers is the set of the instance's tiers whose contents are published to routers. The value 0 means all tiers.
	Tiers routers.Tiers
}

// withDefaults returns s with the Models and Tiers of defaults where s does not set its own.
func (s Server) withDefaults(defaults Server) Server {
	if s.Models == nil {
		s.Models = defaults.Models
	}
	if s.Tiers == 0 {
		s.Tiers = defaults.Tiers
	}
	return s
}

// Pod describes one engine: its address, and the ZeroMQ endpoints of its KV events.
type Pod struct {
	// Address is the HOST:PORT by which routers identify the engine.
	Address string
	// Model is the name of the engine's model in requests, or "" if the file does not say.
	Model string
	// WorldSize is the number of ranks under which LMCache stores the engine's chunks, or 0 if the file does not say.
	WorldSize int

	// Events is the endpoint at which kvctrl listens for routers that open one connection per pod, such as Dynamo and
	// vllm-router. Its form is tcp://HOST:PORT, where the host * means all interfaces. If Events is empty, kvctrl opens
	// no port for the pod.
	Events string
	// Replay is the endpoint at which kvctrl listens for the replay requests of those routers, or "" for none.
	Replay string
	// Topic is the ZeroMQ topic of the messages that kvctrl publishes at Events.
	Topic string

	// VLLM is the endpoint at which the engine publishes its own KV events. Only Kubernetes discovery sets it; for
	// other pods, the endpoint comes from the --vllm-events file.
	VLLM string
	// VLLMReplay is the endpoint of the engine's own replay socket. Like VLLM, it is set only by discovery.
	VLLMReplay string
}

// WithServers returns a copy of the map that has the given servers instead of m.Servers, with its indexes rebuilt.
//
// Ownership: the result retains servers, so the caller must not modify it afterwards.
func (m Map) WithServers(servers map[string]Server) *Map {
	m.Servers = servers
	m.storedNames = indexStoredNames(m.defaults, servers)
	m.podServers = serversByPod(servers)
	m.multiNode = multiNodePods(m.podServers)
	m.described, m.worldSizes = indexDescribedPods(servers)
	return &m
}
