package routehealth

import (
	"cmp"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/routers/engines"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// observation is the state of the routing path at one moment. Its methods are pure.
type observation struct {
	podStatus *podmap.Status // nil without a pod map
	podMap    *podmap.Map    // nil until Kubernetes has listed the pods
	servers   []Server
	departed  map[string]bool // IDs of the servers whose engines have left

	storedModels  []string // sorted
	unknownModels []string

	routers          routerState
	peers            peerRouters
	listenErrors     map[string]string // pod address -> error
	misalignedChunks int

	sources         []engines.Source
	engineFileError error
	engineBlocks    int
}

func (o *observation) summary() replica.Routing {
	var summary replica.Routing
	if o.podStatus != nil {
		summary.PodMap = &replica.PodMapSummary{Servers: o.podStatus.Servers, Pods: o.podStatus.Pods}
	}
	if o.routers.Publishes {
		connections := o.routers.Inbound + o.routers.Outbound + o.peers.inbound + o.peers.outbound
		summary.KVEvents = &replica.KVEventsSummary{RouterConnections: connections}
	}
	if all := o.vllmEngines(); len(all) > 0 {
		summary.Engines = &replica.EnginesSummary{Total: len(all), Blocks: o.engineBlocks}
		for _, engine := range all {
			if engine.Connected {
				summary.Engines.Connected++
			}
		}
	}
	return summary
}

func (o *observation) vllmEngines() []replica.VLLMEngine {
	var all []replica.VLLMEngine
	for _, source := range o.sources {
		if source.Departing {
			continue
		}
		all = append(all, replica.VLLMEngine{
			Pod: source.Address, Endpoint: source.Events, Model: source.Model, Server: source.Server,
			Connected: source.Connected, Error: source.Error,
		})
	}
	return all
}

func (o *observation) findings() []problem.Finding {
	return slices.Concat(o.checkPodMap(), o.checkModels(), o.checkServers(), o.checkEngines(), o.checkRouters())
}

func (o *observation) checkPodMap() (all []problem.Finding) {
	status := o.podStatus
	if status == nil {
		return nil
	}
	if status.Fault != "" {
		all = append(all, problem.PodMapInvalid.New(
			"the pod map (--kv-events-map) cannot be reloaded, so its previous version is in use: "+status.Fault))
	}
	if status.Kubernetes != "" {
		effect := "the pod map may be stale"
		if o.podMap == nil {
			effect = "routers get no cache hits for any engine"
		}
		all = append(all,
			problem.PodListFailed.Newf("pods cannot be listed from Kubernetes, so %s: %s", effect, status.Kubernetes))
	}
	for _, selector := range status.EmptySelectors {
		all = append(all, problem.NoEnginePods.Newf("the pod map's selector %q matches no pod in Kubernetes", selector))
	}
	if len(status.Problems) > 0 {
		all = append(all, problem.EventPortFailed.
			New("some pods have no KV event port for routers: "+replica.List(status.Problems)).
			WithAdvice("correct events_port or selector in the pod map"))
	}
	return all
}

// checkServers finds the MP servers whose chunks no router can attribute to an engine.
func (o *observation) checkServers() (all []problem.Finding) {
	// A map without any pods only renames models. POST /query then returns server IDs by design.
	if o.podMap == nil || o.podStatus.Pods == 0 && !o.podStatus.UsesKubernetes {
		return nil
	}
	advice := problem.ServerWithoutPods.Remedy
	if o.podStatus.UsesKubernetes {
		advice = "if the server's node runs a ready engine, check selector, servers and namespace in the pod map, " +
			"and that the server registers its pod's or node's IP address (--coordinator-advertise-ip; LMCache " +
			"operator: spec.coordinator.advertiseIP). If the node runs several MP servers, give each kubernetes " +
			"entry its own servers selector"
	}
	for _, server := range o.servers {
		hasPods := len(o.podMap.Servers[server.ID].Pods) > 0
		var f problem.Finding
		switch {
		case hasPods && server.NoEngines && o.podStatus.UsesKubernetes:
			// The file also lists engines that are stopped or starting, but discovery finds only ready ones.
			f = problem.EngineDetached.New(
				"its engine pods are ready, but none is connected to it, so they cannot use its cache")
		case hasPods:
			continue
		case o.departed[server.ID]:
			f = problem.ServerWithoutPods.New("its engine pods have left the pod map").NoticeIf(true).
				WithAdvice("no action needed after a scale-in; otherwise " + advice)
		case !server.InUse: // A DaemonSet also runs on nodes without engines.
			f = problem.ServerWithoutPods.New("no engine pod in the pod map").NoticeIf(true).
				WithAdvice("no action needed if no engine uses the server yet; otherwise " + advice)
		default:
			f = problem.ServerWithoutPods.
				New("no engine pod in the pod map, so routers get no cache hits for the chunks cached there").
				WithAdvice(advice)
		}
		all = append(all, f.Of(problem.Server, server.ID))
	}
	return all
}

func (o *observation) checkEngines() (all []problem.Finding) {
	if o.engineFileError != nil {
		all = append(all, problem.EngineFileInvalid.Newf(
			"the --vllm-events file cannot be reloaded, so its previous version is in use: %v", o.engineFileError))
	}
	awaitsEngine := map[string]bool{} // An engine connects to its server and opens its port after loading its model.
	for _, server := range o.servers {
		awaitsEngine[server.ID] = server.NoEngines
	}
	for _, engine := range o.vllmEngines() {
		if engine.Connected && engine.Error == "" {
			continue
		}
		f := problem.EngineEventsUnreadable.Newf("KV events cannot be read from %s, so lookups miss the GPU cache (%s)",
			engine.Endpoint, cmp.Or(engine.Error, "connecting"))
		isStarting := !engine.Connected && awaitsEngine[engine.Server]
		all = append(all, f.NoticeIf(isStarting).Of(problem.VLLMEngine, engine.Pod))
	}
	return all
}

func (o *observation) checkRouters() (all []problem.Finding) {
	for _, pod := range slices.Sorted(maps.Keys(o.listenErrors)) {
		all = append(all, problem.EventPortFailed.
			New("the KV event port for routers cannot be opened: "+o.listenErrors[pod]).Of(problem.Pod, pod))
	}
	if o.misalignedChunks > 0 && o.podMap != nil {
		all = append(all, problem.BlockSizeMismatch.Newf("chunks are not published to routers, because the chunk size "+
			"is not a multiple of the pod map's block_size, %d", o.podMap.BlockSize))
	}

	routerErrors := map[string]string{}
	maps.Copy(routerErrors, o.peers.errors)
	maps.Copy(routerErrors, o.routers.Errors)
	for _, endpoint := range slices.Sorted(maps.Keys(routerErrors)) {
		all = append(all, problem.RouterUnreachable.
			Newf("not connected, and receives no KV events (%s)", routerErrors[endpoint]).Of(problem.Router, endpoint))
	}

	if o.routers.HasEventPorts && o.routers.Inbound+o.peers.inbound == 0 {
		// The routers may be connected to a replica that did not respond.
		all = append(all, problem.NoRouter.New("no router is connected to the KV event ports of the pod map").
			NoticeIf(!o.peers.complete))
	}
	return all
}
