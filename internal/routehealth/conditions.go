package routehealth

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/routers/engines"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// The codes of the conditions. They appear in /admin/status and in metrics, so they must not change.
const (
	codePodMapInvalid     = "pod_map_invalid"
	codePodListFailed     = "pod_list_failed"
	codeNoEnginePods      = "no_engine_pods"
	codeServerWithoutPods = "server_without_pods"
	codeEventPortFailed   = "event_port_failed"
	codeBlockSizeMismatch = "block_size_mismatch"
	codeRouterUnreachable = "router_unreachable"
	codeNoRouter          = "no_router"
	codeEngineFileInvalid = "engine_file_invalid"
	codeEventsUnreadable  = "engine_events_unreadable"
	codeModelMismatch     = "model_name_mismatch"
	codeEngineDetached    = "engine_detached"
)

// problemCodes lists the codes that can be problems.
var problemCodes = []string{
	codePodMapInvalid, codePodListFailed, codeServerWithoutPods, codeEventPortFailed, codeBlockSizeMismatch,
	codeRouterUnreachable, codeNoRouter, codeEngineFileInvalid, codeEventsUnreadable, codeModelMismatch,
	codeEngineDetached,
}

type severity uint8

const (
	notice severity = iota
	// problemIfLasting is a notice during the gracePeriod, and a problem afterwards.
	problemIfLasting
	problem
)

// condition is something that is wrong with the routing path at one moment.
type condition struct {
	replica.Reason
	severity   severity
	grace      time.Duration // for problemIfLasting; 0 means gracePeriod
	kind, name string        // the subject; empty if there is no single one
}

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

func (o *observation) conditions() []condition {
	return slices.Concat(o.podMapConditions(), o.modelConditions(), o.serverConditions(), o.engineConditions(),
		o.routerConditions())
}

func (o *observation) podMapConditions() []condition {
	status := o.podStatus
	if status == nil {
		return nil
	}
	var all []condition
	if status.Fault != "" {
		all = append(all, condition{severity: problem, Reason: replica.Reason{
			Code: codePodMapInvalid,
			Detail: "the pod map (--kv-events-map) cannot be reloaded, so its previous version is in use: " +
				status.Fault,
			Advice: "correct the file; no restart is needed",
		}})
	}
	if status.Kubernetes != "" {
		level, effect := problemIfLasting, "the pod map may be stale"
		if o.podMap == nil {
			level, effect = problem, "routers get no cache hits for any engine"
		}
		all = append(all, condition{severity: level, Reason: replica.Reason{
			Code:   codePodListFailed,
			Detail: fmt.Sprintf("pods cannot be listed from Kubernetes, so %s: %s", effect, status.Kubernetes),
			Advice: "check that the API server is reachable, and that kvctrl's service account may list and watch " +
				"pods in the namespace that the pod map names",
		}})
	}
	for _, selector := range status.EmptySelectors {
		all = append(all, condition{severity: notice, Reason: replica.Reason{
			Code:   codeNoEnginePods,
			Detail: fmt.Sprintf("the pod map's selector %q matches no pod in Kubernetes", selector),
			Advice: "no action needed if no engine is deployed yet; otherwise correct selector or namespace in the " +
				"pod map",
		}})
	}
	if len(status.Problems) > 0 {
		all = append(all, condition{severity: problem, Reason: replica.Reason{
			Code:   codeEventPortFailed,
			Detail: "some pods have no KV event port for routers: " + replica.List(status.Problems),
			Advice: "correct events_port or selector in the pod map",
		}})
	}
	return all
}

// serverConditions returns the MP servers whose chunks no router can attribute to an engine.
func (o *observation) serverConditions() []condition {
	// A map without any pods only renames models. POST /query then returns server IDs by design.
	if o.podMap == nil || o.podStatus.Pods == 0 && !o.podStatus.UsesKubernetes {
		return nil
	}
	advice := "list the server's engines under servers in the pod map (--kv-events-map), with its current instance ID"
	if o.podStatus.UsesKubernetes {
		advice = "if the server's node runs a ready engine, check selector, servers and namespace in the pod map, " +
			"and that the server registers its pod's or node's IP address (--coordinator-advertise-ip; LMCache " +
			"operator: spec.coordinator.advertiseIP). If the node runs several MP servers, give each kubernetes " +
			"entry its own servers selector"
	}
	var all []condition
	for _, server := range o.servers {
		if len(o.podMap.Servers[server.ID].Pods) > 0 {
			// The file also lists engines that are stopped or starting, but discovery finds only ready ones.
			if server.NoEngines && o.podStatus.UsesKubernetes {
				all = append(all, detachedEngines(server.ID))
			}
			continue
		}
		c := condition{severity: problemIfLasting, kind: "MP server", name: server.ID, Reason: replica.Reason{
			Code:   codeServerWithoutPods,
			Detail: "no engine pod in the pod map, so routers get no cache hits for the chunks cached there",
			Advice: advice,
		}}
		switch {
		case o.departed[server.ID]:
			c.severity = notice
			c.Detail = "its engine pods have left the pod map"
			c.Advice = "no action needed after a scale-in, or while the engines restart; otherwise " + advice
		case !server.InUse: // A DaemonSet also runs on nodes without engines.
			c.severity = notice
			c.Detail = "no engine pod in the pod map"
			c.Advice = "no action needed if no engine uses the server yet; otherwise " + advice
		}
		all = append(all, c)
	}
	return all
}

// detachedEngines returns the condition of a server that has ready engine pods, but no connected engine.
func detachedEngines(server string) condition {
	return condition{severity: problemIfLasting, grace: probeGracePeriod, kind: "MP server", name: server,
		Reason: replica.Reason{
			Code:   codeEngineDetached,
			Detail: "its engine pods are ready, but none is connected to it, so they cannot use its cache",
			Advice: "if the server has restarted or dropped an idle engine, restart the engine; otherwise check the " +
				"engines' --kv-transfer-config",
		}}
}

func (o *observation) engineConditions() []condition {
	var all []condition
	if o.engineFileError != nil {
		all = append(all, condition{severity: problem, Reason: replica.Reason{
			Code: codeEngineFileInvalid,
			Detail: "the --vllm-events file cannot be reloaded, so its previous version is in use: " +
				o.engineFileError.Error(),
			Advice: "correct the file; no restart is needed",
		}})
	}
	for _, engine := range o.vllmEngines() {
		if engine.Connected && engine.Error == "" {
			continue
		}
		all = append(all, condition{severity: problemIfLasting, kind: "vLLM engine", name: engine.Pod,
			Reason: replica.Reason{
				Code: codeEventsUnreadable,
				Detail: fmt.Sprintf("KV events cannot be read from %s, so lookups miss the GPU cache (%s)",
					engine.Endpoint, cmp.Or(engine.Error, "connecting")),
				Advice: "if the engine is starting, wait. Otherwise check the address, and that vLLM runs with " +
					`--kv-events-config '{"enable_kv_cache_events":true,"endpoint":"tcp://*:PORT"}'`,
			}})
	}
	return all
}

func (o *observation) routerConditions() []condition {
	var all []condition
	for _, pod := range slices.Sorted(maps.Keys(o.listenErrors)) {
		all = append(all, condition{severity: problemIfLasting, kind: "pod", name: pod, Reason: replica.Reason{
			Code:   codeEventPortFailed,
			Detail: "the KV event port for routers cannot be opened: " + o.listenErrors[pod],
			Advice: "change the pod's events or replay address in the pod map, or stop the process that uses the port",
		}})
	}
	if o.misalignedChunks > 0 && o.podMap != nil {
		all = append(all, condition{severity: problem, Reason: replica.Reason{
			Code: codeBlockSizeMismatch,
			Detail: fmt.Sprintf("chunks are not published to routers, because the chunk size is not a multiple of "+
				"the pod map's block_size, %d", o.podMap.BlockSize),
			Advice: "set block_size in the pod map to the block size of the engines and routers",
		}})
	}

	routerErrors := map[string]string{}
	maps.Copy(routerErrors, o.peers.errors)
	maps.Copy(routerErrors, o.routers.Errors)
	for _, endpoint := range slices.Sorted(maps.Keys(routerErrors)) {
		all = append(all, condition{severity: problemIfLasting, kind: "router", name: endpoint, Reason: replica.Reason{
			Code:   codeRouterUnreachable,
			Detail: "not connected, and receives no KV events (" + routerErrors[endpoint] + ")",
			Advice: "check that the router is running, and that --kv-events-connect names its KV event port",
		}})
	}

	if o.routers.HasEventPorts && o.routers.Inbound+o.peers.inbound == 0 {
		c := condition{severity: problemIfLasting, Reason: replica.Reason{
			Code:   codeNoRouter,
			Detail: "no router is connected to the KV event ports of the pod map",
			Advice: "check that the router is running, and that its KV event sources are the events addresses of " +
				"the pod map (vllm-router: --kv-event-source)",
		}}
		if !o.peers.complete { // The routers may be connected to a replica that did not respond.
			c.severity = notice
		}
		all = append(all, c)
	}
	return all
}
