package problem

import (
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
)

// The problems of in-process engines.
var (
	WorkerSuspect = Workers.define(Type{
		Code: "worker_suspect", Severity: Urgent,
		Cause: "A worker has sent no heartbeat or event for too long",
		Remedy: "check that the engine is running and can reach a replica through its load balancer; if it is " +
			"permanently gone, run kvctrld forget NAME",
		Alerts: []string{"KvctrlWorkersSuspect"},
	})
	EngineTimeouts = Workers.define(Type{
		Code: "engine_commands_time_out", Severity: Urgent,
		NoticeIf: "the command ended within a second",
		Cause:    "An engine's latest command timed out, within the last ten minutes",
		Remedy:   "check the engine's log, and restart it if it hangs; this report ends when it responds to a command",
	})
	EngineCommandsFail = Workers.define(Type{
		Code: "engine_commands_fail", Severity: Urgent,
		Cause: "An engine's commands keep getting `busy`, or its commands or the moves to it fail through its " +
			"fault: most of them for 15 s, or five in a row over 30 s or more",
		Remedy: "see kvctrld events for the errors, and check the engine's log",
	})
	WorkerExpired = Workers.define(Type{
		Code: "worker_expired", Severity: Urgent,
		NoticeIf: "a new engine may have replaced it",
		Cause:    "A worker has expired within the last hour",
		Remedy:   "check its log and restart it; if it is permanently gone, run kvctrld forget NAME, or wait an hour",
		Alerts:   []string{"KvctrlWorkersExpired"},
	})
	WorkerUnregistered = Workers.define(Type{
		Code: "worker_unregistered", Severity: Urgent,
		Cause:  "An engine is running, but its registration and earlier chunks are lost",
		Remedy: "restart the engine; set lmcache_worker_heartbeat_time so that it registers again automatically",
	})
	EventsMissing = Workers.define(Type{
		Code: "events_missing", Severity: Urgent,
		NoticeIf: "only its last events before it became idle are missing",
		Cause:    "An engine's heartbeats arrive, but its cache events have not for a minute",
		Remedy: "check that its controller_pull_url leads to the replicas' port for cache events, 8300 by default, " +
			"and that firewalls and the load balancer pass that port",
	})
	KeysUnknown = Workers.define(Type{
		Code: "keys_unknown", Severity: Urgent,
		Cause: "An engine has a [hash profile](../engines.md#hash-profiles) or a chunk size that lookups do not try",
		Remedy: "restart it with PYTHONHASHSEED=0 and the same pre_caching_hash_algorithm as the other engines, or " +
			"add its seed to the replicas' --hash-seeds",
	})
	DiskWritesFail = Workers.define(Type{
		Code: "disk_writes_fail", Severity: Urgent,
		Cause: "No write to an engine's disk cache has succeeded for a minute, so only its memory takes new chunks",
		Remedy: "check that the volume of its local_disk is mounted and writable. If it is full, free some room, and " +
			"lower max_local_disk_size, which applies to each rank",
	})
	RanksMissing = Workers.define(Type{
		Code: "engine_lacks_ranks", Severity: Urgent, NormalTime: time.Minute,
		Cause: "An engine that serves, or that started two minutes ago, has ranks that are not registered with it",
		Remedy: "give all its ranks the same lmcache_instance_id, or none, and restart it. If they have that, check " +
			"that the missing ranks can reach the replicas",
	})
	SameInstanceID = Workers.define(Type{
		Code: "same_instance_id", Severity: Urgent,
		Cause:  "Two engines share an instance ID and overwrite each other's entries",
		Remedy: "give each engine its own lmcache_instance_id, and restart them",
	})
	AddressShared = Workers.define(Type{
		Code: "address_shared", Severity: Urgent,
		NoticeIf: "no command has been refused in the last ten minutes",
		Cause:    "Two engines have registered the same address, so commands for them are refused",
		Remedy: "give each engine its own address, and restart it: run its container on the host's network, or " +
			"publish its lmcache_worker_ports and set KVCTRL_ENGINE_HOST to the host's IP address, which needs the " +
			"engine plugin. If one of the engines has stopped, remove it with kvctrld forget",
	})
	AddressUnreachable = Workers.define(Type{
		Code: "address_unreachable", Severity: Urgent,
		NoticeIf: "no command has failed in the last ten minutes",
		Cause:    "A replica cannot connect to the address that a running engine has registered",
		Remedy: "commands need this address, but lookups do not. If it is on the wrong network, set " +
			"KVCTRL_ENGINE_HOST to one that the replicas can reach, which needs the engine plugin, and restart the " +
			"engine. Otherwise, publish its lmcache_worker_ports or open them in the firewall",
	})
	NoIPv4Address = Workers.define(Type{
		Code: "no_ipv4_address", Severity: Urgent,
		NoticeIf: "no command has been refused in the last ten minutes",
		Cause:    "Engines have registered 127.0.0.1 for lack of an IPv4 route, so commands cannot reach them",
		Remedy: "commands need IPv4, because LMCache does not listen on IPv6, but lookups do not. Give the engine " +
			"an IPv4 address that the replicas can reach, add a default route or set KVCTRL_ENGINE_HOST, which " +
			"needs the engine plugin, and restart it",
	})
	PeerPortClosed = Workers.define(Type{
		Code: "engine_p2p_unreachable", Severity: Urgent,
		NoticeIf: "no move to it has failed in the last ten minutes", NoticeTime: settlingTime,
		Cause: "A replica cannot connect to the P2P port of a running engine, so moves to it fail",
		Remedy: "set p2p_host to the engine's IP address and restart it, because a host name may resolve to " +
			"127.0.1.1 on its own machine. Otherwise, publish its p2p_init_ports or open them in the firewall",
	})
	WrongP2PAddress = Workers.define(Type{
		Code: "wrong_p2p_address", Severity: Urgent,
		NoticeIf: "no move has been refused in the last ten minutes",
		Cause:    "An engine's P2P address may lead to another engine, so moves to it are refused",
		Remedy: "set p2p_host to the address of the engine's own machine, give engines on one machine different " +
			"p2p_init_ports, and restart the engine",
	})
	CacheNotStarted = Workers.define(Type{
		Code: "cache_not_started", Severity: Urgent,
		Cause: "An engine's health check shows that LMCache has not started its cache, or has " +
			"[paused it](engine-plugin.md#starting), 45 s or more after it registered",
		Remedy: "if remote_url is set, check that URL and its store. Otherwise, unless the engine is still starting, " +
			"search its log for 'degraded mode', fix the cause and restart it; enable_p2p needs the package nixl",
	})
	PluginMissing = Workers.define(Type{
		Code: "plugin_missing", Severity: Urgent,
		NoticeIf: "`require-engine-plugin` is not set",
		Cause: "An engine or one of its ranks runs without the [plugin](engine-plugin.md). For an engine on an MP " +
			"server, the status names the server, and cannot tell vLLM from SGLang or TensorRT-LLM, which have no " +
			"plugin",
		Remedy: "install kvctrl-lmcache in vLLM's environment on every node of the engine, and restart it. If " +
			"VLLM_PLUGINS is set, it must include kvctrl_lmcache",
		NormalTime: announcementTime,
	})
	PluginOutdated = Workers.define(Type{
		Code: "plugin_outdated", Severity: Urgent,
		NoticeIf: "`require-engine-plugin` is not set",
		Cause:    "An engine or one of its ranks runs an outdated [plugin](engine-plugin.md)",
		Remedy:   pluginwire.OutdatedAdvice,
	})
	AsyncLoading = Workers.define(Type{
		Code: "async_loading", Severity: Urgent,
		Cause: "An engine has `enable_async_loading`, and no [plugin](engine-plugin.md) has replaced it, so " +
			"vLLM can [give wrong answers](without-plugin.md#in-process-mode)",
		Remedy: "install or upgrade kvctrl-lmcache in vLLM's environment, or remove enable_async_loading from its " +
			"LMCache settings. Then restart it",
	})
	CompressedPrompts = Workers.define(Type{
		Code: "compressed_prompts", Severity: Urgent,
		Cause: "An engine without the [plugin](engine-plugin.md) holds compressed chunks, and crashes if a " +
			"request loads one",
		Remedy: "keep those prompts away from it until you run kvctrld decompress NAME with the same tokens, or " +
			"clear or restart it; the engine plugin kvctrl-lmcache prevents the crash",
	})
	FilledByMoves = Workers.define(Type{
		Code: "filled_by_moves", Severity: Urgent,
		NoticeIf: "the size of the cache is unknown",
		Cause:    "Moves to or from an engine without the [plugin](engine-plugin.md) have taken most of its CPU cache",
		Remedy: "restart the engine, because it stops caching when it runs out, or hangs if it has a disk; moves " +
			"cost both engines memory, unless they have the engine plugin kvctrl-lmcache",
	})
	FilledByPins = Workers.define(Type{
		Code: "filled_by_pins", Severity: Urgent,
		NoticeIf: "the size of the cache is unknown",
		Cause:    "Pins have taken most of the CPU cache of an engine that cannot release them",
		Remedy: "from LMCache 0.5.7, where pins never expire, restart the engine, because it stops caching when it " +
			"runs out, or hangs if it has a disk; with the current engine plugin kvctrl-lmcache, pins can end",
	})
	Syncing = Workers.define(Type{
		Code: "syncing", Severity: Urgent,
		NoticeIf: "no sync has failed",
		Cause:    "Cache events were lost, and the engine has yet to resend its keys in a full sync",
		Remedy:   "see the engine's log for the cause; the sync is retried automatically",
		Alerts:   []string{"KvctrlSyncsFail", "KvctrlSyncsNotStarted", "KvctrlStreamsLossy"},
	})
	SyncOverdue = Workers.define(Type{
		Code: "sync_overdue", Severity: Urgent, NormalTime: repairTime,
		Cause: "The index of an engine's CPU cache stays incomplete, because the engine does not start its full " +
			"sync, keeps losing events, or waits behind many others",
		Remedy: "check the engine's log and its connection to the replicas; if many engines are waiting, raise " +
			"--max-syncs",
		Alerts: []string{"KvctrlStreamsLossy", "KvctrlSyncsNotStarted", "KvctrlEventsLostOnTheWay"},
	})
	Unrepaired = Workers.define(Type{
		Code: "unrepaired", Severity: Urgent,
		Cause: "Events were lost, and the engine sends no heartbeats, so kvctrl cannot ask it for a full sync",
		Remedy: "set lmcache_worker_heartbeat_time on the engine and restart it; if it is set, check that the " +
			"engine can reach the heartbeat port at the replicas' --advertise-host",
		Alerts: []string{"KvctrlWorkersUnrepaired"},
	})
	StreamLossy = Workers.define(Type{
		Code: "stream_lossy", Severity: Notice,
		Cause: "The index of a disk, or of another location that a full sync does not cover, is incomplete, because " +
			"events were lost or the engine was removed while it was running",
		Remedy: "no action needed: the engine still uses those chunks, and its new ones are indexed. The report ends " +
			"when it has evicted everything in that location, or restarts. If this recurs, check its connection to " +
			"the replicas, and raise --lmcache-worker-timeout to outlast such outages",
	})
	EventBacklog = Workers.define(Type{
		Code: "event_backlog", Severity: Urgent, NormalTime: overloadTime,
		Cause: "A replica's queue of cache events is more than half full, so lookups are out of date",
		Remedy: "if no other problem explains it, give the replicas faster disks or more CPUs, or split the fleet " +
			"between two clusters: docs/sizing.md",
		Alerts: []string{"KvctrlQueueFills", "KvctrlEventsWait"},
	})
	InvalidMessages = Workers.define(Type{
		Code: "invalid_messages", Severity: Urgent, NormalTime: settlingTime,
		Cause: "A replica keeps receiving messages on a worker port that it cannot decode",
		Remedy: "check that the sender is an engine with a supported version of LMCache; the replica's log has the " +
			"details",
		Alerts: []string{"KvctrlBadFrames"},
	})
)
