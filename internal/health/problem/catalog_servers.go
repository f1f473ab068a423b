package problem

// The problems with the settings of MP servers. Each remedy names the flag of lmcache server, and the field of the
// LMCacheEngine resource of LMCache's Kubernetes operator.
var (
	PortUnreachable = ServerSettings.define(Type{
		Code: "http_port_unreachable", Severity: Urgent, NormalTime: electionTime,
		Cause: "The server's HTTP port does not respond, or a proxy responds in its place. Quotas, prefetches, " +
			"moves and drains fail",
		Remedy: "start the server with --http-host 0.0.0.0 (LMCache operator: add --http-host=0.0.0.0 to " +
			"spec.extraArgs), and allow only the replicas to reach the port in the firewall or NetworkPolicy",
		Alerts: []string{"KvctrlMPServerUnreachable"},
	})
	UnreachableAddress = ServerSettings.define(Type{
		Code: "unreachable_address", Severity: Urgent,
		Cause:  "A remote server registered a loopback address, so kvctrl sends it no requests",
		Remedy: "start the server with --coordinator-advertise-ip (LMCache operator: spec.coordinator.advertiseIP)",
	})
	APIKeyRejected = ServerSettings.define(Type{
		Code: "api_key_rejected", Severity: Urgent,
		Cause: "The server rejects kvctrl's [API key](../mp/security.md#api-keys)",
		Remedy: "give the replicas and the server the same key with --api-key-file (LMCache operator: " +
			"LMCACHE_API_KEY in spec.env)",
		Alerts: []string{"KvctrlMPServerMisconfigured"},
	})
	ServerUnhealthy = ServerSettings.define(Type{
		Code: "server_unhealthy", Severity: Urgent,
		Cause: "The server fails its health check or reports `is_healthy: false`, for example because an L2 " +
			"adapter has stopped",
		Remedy: "check the server's log and its GET /status. If its storage is working, drain and restart it",
		Alerts: []string{"KvctrlMPServerUnhealthy"},
	})
	HashMismatch = ServerSettings.define(Type{
		Code: "hash_mismatch", Severity: Urgent,
		Cause: "Either kvctrl or the server hashes chunks with `blake3`, but not both, so lookups find nothing",
		Remedy: "restart the replicas with the server's --hash-algorithm, or change the server's (LMCache " +
			"operator: spec.server.hashAlgorithm): docs/mp/servers.md#hash-algorithm",
		Alerts: []string{"KvctrlMPServerMisconfigured"},
	})
	AdapterEvicts = ServerSettings.define(Type{
		Code: "adapter_evicts", Severity: Urgent,
		NoticeIf: "nothing is pinned",
		Cause: "An L2 adapter has LMCache's [own eviction](../mp/storage.md#let-only-kvctrl-evict), which ignores " +
			"pins",
		Remedy: `start all replicas with --l2-limit, and then remove the "eviction" block from the server's ` +
			"--l2-adapter",
	})
	NamesTooLong = ServerSettings.define(Type{
		Code: "names_too_long", Severity: Urgent,
		NoticeIf: "that affects less than a tenth of its L1",
		Cause: "The server's disk cannot store some chunks, because their [model and tenant]" +
			"(../mp/vllm.md#model-names) do not fit in a file name",
		Remedy: "serve the model from a shorter path, such as a symbolic link, use shorter salts, or upgrade the " +
			"server to LMCache 0.6.0",
	})
	NoEvents = ServerSettings.define(Type{
		Code: "no_events", Severity: Urgent, NormalTime: electionTime,
		NoticeIf: "it holds no chunks",
		Cause:    "The server has sent no cache events",
		Remedy: "start the server with --coordinator-event-reporting (LMCache operator: " +
			"spec.coordinator.l2EventReporting: true, which covers L1 too)",
		Alerts: []string{"KvctrlMPServerMisconfigured"},
	})
	NoTokenIDs = ServerSettings.define(Type{
		Code: "no_token_ids", Severity: Urgent, NormalTime: electionTime,
		NoticeIf: "no router depends on token IDs",
		Cause: "An engine uses the transfer mode `engine_driven`, or kvctrl runs with `--token-memory 0`. Drains " +
			"and KV events skip the chunks whose [token IDs are " +
			"missing](../mp/reference/prefix-store.md#missing-token-ids)",
		Remedy: `set "lmcache.mp.mp_transfer_mode":"lmcache_driven" in the engines' kv_connector_extra_config; ` +
			"the server's --supported-transfer-mode must be lmcache_driven or auto",
		Alerts: []string{"KvctrlMPServerMisconfigured"},
	})
	NoEngines = ServerSettings.define(Type{
		Code: "no_engines", Severity: Notice, NormalTime: rolloutTime,
		Cause: "No engine is connected to the server",
		Remedy: "no action needed if no engine runs on that node; otherwise check lmcache.mp.host and " +
			"lmcache.mp.port in the engines' --kv-transfer-config (LMCache operator: the pod label " +
			`lmcache.ai/lmcache-inject: "true")`,
	})
	LMCacheVersion = ServerSettings.define(Type{
		Code: "lmcache_version", Severity: Notice,
		Cause:  "The server's [version](../overview.md#supported-versions) is untested or critically vulnerable",
		Remedy: "use a tested version, or check that lookups, limits and purges work with this one",
	})
	RandomInstanceID = ServerSettings.define(Type{
		Code: "random_instance_id", Severity: Notice,
		Cause: "The server gets a new ID at each restart, so at a new IP address its local L2 chunks stay under " +
			"the old ID until a [scan](../mp/reference/scan.md#disks-and-server-ids) runs",
		Remedy: "at the next restart, give each server a stable --instance-id (LMCache operator: add " +
			"--instance-id=$(KVCTRL_INSTANCE_ID) to spec.extraArgs, and set KVCTRL_INSTANCE_ID from spec.nodeName in " +
			"spec.env)",
	})
	NoP2P = ServerSettings.define(Type{
		Code: "no_p2p", Severity: Notice, NormalTime: electionTime,
		Cause: "The server has neither P2P nor a shared L2, so moves, drains and warm-ups cannot copy chunks",
		Remedy: "to use these operations, start the servers with --host 0.0.0.0 and --p2p-advertise-url " +
			"HOST:PORT, on a private network (LMCache operator: add " +
			"--p2p-advertise-url=$(LMCACHE_COORDINATOR_ADVERTISE_IP):8500 to spec.extraArgs)",
	})
	P2PPortUnreachable = ServerSettings.define(Type{
		Code: "p2p_port_unreachable", Severity: Urgent,
		Cause: "One of the server's [P2P ports](../mp/reference/p2p.md#ports) refuses connections while its HTTP " +
			"port responds, or it advertises a local address to other machines. Its peers cannot read from it",
		Remedy: "start the server with --host set to the address that it registers, or to 0.0.0.0. That also " +
			"exposes its engine port, so admit only the fleet and the replicas in the firewall",
	})
	MixedP2PTransports = ServerSettings.define(Type{
		Code: "mixed_p2p_transports", Severity: Urgent,
		Cause: "Some P2P servers use ZeroMQ and others gRPC, so they [cannot read from each " +
			"other](../mp/reference/p2p.md#transports)",
		Remedy: "give all servers the same --transport (LMCache 0.5.8 always uses grpc for P2P), or remove " +
			"--p2p-advertise-url until all have been upgraded",
	})
)

// The problems of running and departed MP servers.
var (
	Silent = ServerHealth.define(Type{
		Code: "silent", Severity: Urgent,
		Cause:  "The server has sent no heartbeat for 20 s",
		Remedy: "check that the server is running; if it is permanently gone, run kvctrld forget NAME",
	})
	ServerTimeouts = ServerHealth.define(Type{
		Code: "server_commands_time_out", Severity: Urgent,
		NoticeIf: "the command ended within a second",
		Cause:    "The server's latest delete or prefetch timed out, within the last ten minutes",
		Remedy:   "check the server's log, and restart it if it hangs; this report ends when it responds to a command",
	})
	ServerCommandsFail = ServerHealth.define(Type{
		Code: "server_commands_fail", Severity: Urgent,
		Cause: "The server's deletes and prefetches keep getting `busy`, or fail: most of them for 15 s, or five " +
			"in a row over 30 s or more",
		Remedy: "see kvctrld events for the errors, and check the server's log",
	})
	UnsupportedDeletes = ServerHealth.define(Type{
		Code: "unsupported_deletes", Severity: Urgent,
		Cause: "The server has an [unsupported version](../overview.md#supported-versions) of LMCache, and its " +
			"response to a delete has not said what it deleted. Deletes, purges, moves and drains fail",
		Remedy: "install a supported version of LMCache on the server, and restart it (LMCache operator: set " +
			"spec.image.tag, whose default is latest)",
	})
	Vanished = ServerHealth.define(Type{
		Code: "vanished", Severity: Urgent,
		Cause: "The server has [expired without being drained](../mp/servers.md#vanished-servers)",
		Remedy: "check whether the server has crashed or lost its network, and restart or replace it; if it is " +
			"permanently gone, run kvctrld forget NAME",
		Alerts: []string{"KvctrlMPServerVanished"},
	})
	SameID = ServerHealth.define(Type{
		Code: "same_id", Severity: Urgent,
		Cause: "Two servers use the same ID. Also reported, for ten minutes, if one server reappears at a new " +
			"address before it has missed two heartbeats",
		Remedy: "if two servers are running, give each its own --instance-id; until then, lookups miss the chunks " +
			"of one of them",
	})
	LimitReached = ServerHealth.define(Type{
		Code: "limit_reached", Severity: Urgent,
		Cause: "In the last ten minutes, kvctrl has dropped events of the server that exceeded a " +
			"[limit](limits.md)",
		Remedy: "correct the server's configuration, or split the fleet between two clusters",
		Alerts: []string{"KvctrlLimitNearlyReached"},
	})
	L1StoresFailing = ServerHealth.define(Type{
		Code: "l1_stores_failing", Severity: Urgent,
		Cause: "The server [keeps dropping](../mp/monitoring.md#failures) computed or loaded chunks, because L1 has " +
			"no room for them",
		Remedy: "LMCache evicts only above --eviction-trigger-watermark, so the rest of L1 must hold the longest " +
			"prompts: lower that watermark, or raise --l1-size-gb",
	})
	L1ReadsFailing = ServerHealth.define(Type{
		Code: "l1_reads_failing", Severity: Urgent,
		Cause: "Chunks [keep disappearing](../mp/monitoring.md#failures) from L1 before an engine or L2 has read them",
		Remedy: "check the server's log; if requests wait longer than --l1-read-ttl-seconds for their engine, raise " +
			"it, and otherwise raise --l1-size-gb",
	})
	L2LoadsFailing = ServerHealth.define(Type{
		Code: "l2_loads_failing", Severity: Urgent,
		Cause: "The server finds chunks in L2 or at a peer, but [keeps failing](../mp/monitoring.md#failures) to " +
			"load them",
		Remedy: "check the server's log, that its storage and peers are readable, and that all servers of a shared " +
			"store use the same serde and key",
	})
	AgentBacklog = ServerHealth.define(Type{
		Code: "agent_backlog", Severity: Urgent, NormalTime: restartTime,
		Cause: "Cache events have waited at the server's [agent](../mp/reference/agent.md#monitoring) for more than " +
			"30 s. Lookups are out of date, and drains and purges cannot be verified",
		Remedy: "see the agent's log for the replicas' error, and check the network and the replicas' load",
	})
	KafkaUnreadable = ServerHealth.define(Type{
		Code: "kafka_unreadable", Severity: Urgent, NormalTime: restartTime,
		Cause: "The leader cannot read some or all partitions of the [Kafka](../mp/reference/kafka.md) topic. " +
			"Lookups are out of date, and drains and purges cannot be verified",
		Remedy: "check the brokers, and the replicas' --kafka-bootstrap-servers",
	})
	AgentRejectsEvents = ServerHealth.define(Type{
		Code: "agent_rejects_events", Severity: Urgent,
		Cause: "In the last minute, the agent has dropped cache events, because its queue was full or kvctrl " +
			"refused them",
		Remedy: "see the agent's log for the cause; if the events are invalid, check that kvctrl supports the " +
			"server's version of LMCache",
	})
	ScanFails = ServerHealth.define(Type{
		Code: "scan_fails", Severity: Urgent,
		Cause: "The agent's scans of the server's disk have failed or hung for a minute. Limits miss the files " +
			"that are not indexed, and purges cannot be verified",
		Remedy: "check that the disk responds, and that the agent can list it (Kubernetes: mount the volume at the " +
			"same path in the agent's container); if the layout is not recognized, upgrade the agent",
	})
	Incomplete = ServerHealth.define(Type{
		Code: "incomplete", Severity: Notice,
		Cause: "The index of a server may lack chunks, because [events were lost](../mp/servers.md#lost-events) " +
			"or its bucket has not been listed for an hour",
		Remedy: "no action needed for L1 or a bucket, whose index is repaired automatically; scan a disk",
	})
	PoolIncomplete = ServerHealth.define(Type{
		Code: "pool_incomplete", Severity: Notice,
		Cause:  "The same, for a shared pool",
		Remedy: "no action needed for a bucket; scan a shared file system",
	})
	Drained = ServerHealth.define(Type{
		Code: "drained", Severity: Notice,
		Cause:  "The server is drained, and receives no copies",
		Remedy: "restart it, or return it to service: kvctrld undrain NAME",
	})
	DrainFailed = ServerHealth.define(Type{
		Code: "drain_failed", Severity: Notice,
		Cause:  "The server's drain has [failed](#failure-reasons)",
		Remedy: "drain it again, or return it to service: kvctrld undrain NAME",
	})
	Gone = ServerHealth.define(Type{
		Code: "gone", Severity: Notice,
		Cause: "A server's L2 chunks are still indexed, an hour after it crashed or a day after it shut down " +
			"cleanly",
		Remedy: "if another server has the disks now, run kvctrld scan DIR --instance ID there; if they are gone, " +
			"run kvctrld forget NAME --storage, or wait until their index expires after 7 days",
	})
)
