package problem

// The problems of the path from the caches to the routers.
var (
	PodListFailed = Routing.define(Type{
		Code: "pod_list_failed", Severity: Urgent, NormalTime: electionTime,
		Cause: "kvctrl cannot list pods through the Kubernetes API",
		Remedy: "check that the API server is reachable, and that kvctrl's service account may list and watch pods " +
			"in the namespace that the pod map names",
		Alerts: []string{"KvctrlRoutingConfigStale"},
	})
	PodMapInvalid = Routing.define(Type{
		Code: "pod_map_invalid", Severity: Urgent,
		Cause:  "The changed `--kv-events-map` file is invalid, so the previous version stays in use",
		Remedy: "correct the file; no restart is needed",
		Alerts: []string{"KvctrlRoutingConfigStale"},
	})
	EngineFileInvalid = Routing.define(Type{
		Code: "engine_file_invalid", Severity: Urgent,
		Cause:  "The same, for the `--vllm-events` file",
		Remedy: "correct the file; no restart is needed",
		Alerts: []string{"KvctrlRoutingConfigStale"},
	})
	NoEnginePods = Routing.define(Type{
		Code: "no_engine_pods", Severity: Notice, NormalTime: restartTime,
		Cause: "The pod map's selector matches no pod",
		Remedy: "no action needed if no engine is deployed yet; otherwise correct selector or namespace in the pod " +
			"map",
	})
	ServerWithoutPods = Routing.define(Type{
		Code: "server_without_pods", Severity: Urgent, NormalTime: restartTime, NoticeTime: rolloutTime,
		NoticeIf: "the server is idle, or its pods have just left",
		Cause:    "The pod map has no ready engine pod for an MP server",
		Remedy: "list the server's engines under servers in the pod map (--kv-events-map), with its current " +
			"instance ID",
		Alerts: []string{"KvctrlCacheNotRoutable"},
	})
	EngineDetached = Routing.define(Type{
		Code: "engine_detached", Severity: Urgent, NormalTime: settlingTime,
		Cause: "An MP server has ready engine pods, but no engine is connected to it",
		Remedy: "if the server has restarted or dropped an idle engine, restart the engine; otherwise check the " +
			"engines' --kv-transfer-config",
		Alerts: []string{"KvctrlCacheNotRoutable"},
	})
	ModelNameMismatch = Routing.define(Type{
		Code: "model_name_mismatch", Severity: Urgent, NormalTime: electionTime, NoticeTime: rolloutTime,
		NoticeIf: "it is neither reversed nor close to a name in use",
		Cause:    "An entry under `models` in the pod map matches nothing",
		Remedy: "each entry under models in the pod map maps LMCache's name to the name in requests; GET " +
			"/directory/models lists the stored names",
		Alerts: []string{"KvctrlCacheNotRoutable"},
	})
	EngineEventsUnreadable = Routing.define(Type{
		Code: "engine_events_unreadable", Severity: Urgent, NormalTime: restartTime, NoticeTime: rolloutTime,
		NoticeIf: "the engine is not connected to its MP server either",
		Cause:    "kvctrl cannot connect to a vLLM engine's KV event port, or cannot decode its events",
		Remedy: "check the address, and that vLLM runs with --kv-events-config " +
			`'{"enable_kv_cache_events":true,"endpoint":"tcp://*:PORT"}'`,
		Alerts: []string{"KvctrlEngineEventsUnreadable"},
	})
	EventPortFailed = Routing.define(Type{
		Code: "event_port_failed", Severity: Urgent, NormalTime: electionTime,
		Cause:  "kvctrl cannot assign or open a pod's KV event port for routers",
		Remedy: "change the pod's events or replay address in the pod map, or stop the process that uses the port",
		Alerts: []string{"KvctrlCacheNotRoutable"},
	})
	BlockSizeMismatch = Routing.define(Type{
		Code: "block_size_mismatch", Severity: Urgent,
		Cause:  "The chunk size is not a multiple of the pod map's `block_size`",
		Remedy: "set block_size in the pod map to the block size of the engines and routers",
		Alerts: []string{"KvctrlCacheNotRoutable"},
	})
	HitRateDropped = Routing.define(Type{
		Code: "hit_rate_dropped", Severity: Notice,
		Cause: "The [served hit rate](../monitoring.md#cache-hit-rate) is at least 10 points lower than it was " +
			"within the last hour",
		Remedy: "depends on the likely reason, which the status names: routing, evictions, clears, restarts or new " +
			"prompts",
	})
	RouterUnreachable = Routing.define(Type{
		Code: "router_unreachable", Severity: Urgent, NormalTime: restartTime,
		Cause:  "The leader has no connection to an endpoint of `--kv-events-connect`",
		Remedy: "check that the router is running, and that --kv-events-connect names its KV event port",
		Alerts: []string{"KvctrlRouterDisconnected"},
	})
	NoRouter = Routing.define(Type{
		Code: "no_router", Severity: Urgent, NormalTime: restartTime,
		NoticeIf: "a replica does not respond",
		Cause:    "The pod map has `events` ports, but no router is connected to any replica",
		Remedy: "check that the router is running, and that its KV event sources are the events addresses of the " +
			"pod map (vllm-router: --kv-event-source)",
		Alerts: []string{"KvctrlRouterDisconnected"},
	})
)
