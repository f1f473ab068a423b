package cli

// This file has the examples of the REST reference. They run in order against one replica, so each can rely on the
// effects of the earlier ones. The names are those of make run.

// example is a request in the REST reference.
type example struct {
	route  string // the method and the path in the OpenAPI document
	target string // the path and query to request, if they differ from the route's path
	body   string // JSON
	see    string // a Markdown link to the page that explains the route

	// until is a regular expression. When the response is recorded, the request is repeated until it matches.
	until string
	// capture is a variable for later requests, which gets the value of the response's field with the same name.
	capture string
	// grep selects the lines of a text response that start with it.
	grep string
	// fields is a Markdown link to another page's section that has the request's fields.
	fields string
	// returns describes a response that the page does not show, usually because it has a similar one.
	returns string
	// before prepares the cluster for the request.
	before func(*exampleCluster)
}

const (
	promptBody = `"model_name": "sim", "world_size": 1, "token_ids": [$TOKENS]`
	engineBody = `"instance_id": "sim-0", "location": "LocalCPUBackend"`

	seeLookups = "[Lookups](../mp/reference/lookups.md)"
	seePins    = "[Pins](../mp/reference/pins.md)"
	seeMoves   = "[Moves, prefetches and deletes](../mp/prompts.md#moving-prefetching-and-deleting)"
	seeDrains  = "[Drains and warm-ups](../mp/reference/drains.md)"
	seePurges  = "[Purges](../mp/reference/purges.md)"
	seeStorage = "[Storage](../mp/storage.md)"
	seeBackups = "[Backups](../backup.md)"
	seeStatus  = "[Status codes](codes.md#status-codes)"
	seeMisses  = "[Cache miss codes](codes.md#cache-miss-codes)"
	seeProbes  = "[Health checks](../operating.md#health-checks)"

	purgeStatus = "the [purge's status](#get-cachepurgespurge_id)"
)

// itemOf describes a response that is one item of the list that another route on the same page returns.
func itemOf(route string) string {
	return "one item of [" + route + "](#" + anchorOf(route) + ")"
}

// serverExamples are the examples of port 9300.
var serverExamples = []example{
	{route: "POST /query", body: `{"model_name": "sim", "token_ids": [$TOKENS]}`, see: seeLookups,
		fields: "[port 9000](rest-engines.md#post-query)"},
	{route: "POST /directory/match", body: `{"model_name": "sim", "token_ids": [$TOKENS]}`, see: seeLookups},
	{route: "POST /directory/lookup", body: "{" + promptBody + "}", see: seeLookups},
	{route: "POST /directory/blend-lookup", body: `{"model_name": "sim", "token_ids": [7, 8, $TOKENS]}`,
		see: "[CacheBlend](../mp/reference/cacheblend.md)"},
	{route: "POST /directory/diagnose", body: `{"instance_id": "mp-1", "token_ids": [$TOKENS]}`,
		see: "[Cache miss codes](../mp/reference/codes.md#cache-miss-codes)"},
	{route: "GET /directory/keys", target: "/directory/keys?tier=l1&limit=1"},
	{route: "GET /directory/models"},
	{route: "GET /directory/stats",
		returns: "the [counters and histograms](../mp/reference/openapi.json) of LMCache's coordinator"},

	{route: "GET /instances"},
	{route: "GET /instances/usage"},
	{route: "GET /instances/{instance_id}/usage", target: "/instances/mp-0/usage",
		returns: itemOf("GET /instances/usage")},
	{route: "GET /instances/worth", see: seeDrains},
	{route: "GET /instances/{instance_id}/worth", target: "/instances/mp-0/worth", see: seeDrains,
		returns: itemOf("GET /instances/worth")},
	{route: "GET /fleet/servers", until: `"hit_rate":0\.`},
	{route: "GET /fleet/totals"},
	{route: "GET /fleet/engines", see: "[Pod map](pod-map.md)"},
	{route: "GET /storage", see: seeStorage},

	{route: "POST /cache/pins", body: `{"pin_id": "system-prompt", "ttl_seconds": 3600, ` + promptBody + "}",
		see: seePins},
	{route: "GET /cache/pin-objects"},
	{route: "GET /cache/pins", target: "/cache/pins?limit=1"},
	{route: "GET /cache/pins/{pin_id}", target: "/cache/pins/system-prompt", returns: itemOf("GET /cache/pin-objects")},
	{route: "DELETE /cache/pins/{pin_id}", target: "/cache/pins/system-prompt"},
	{route: "DELETE /cache/pins", body: "{" + promptBody + "}", see: seePins,
		before: func(c *exampleCluster) { c.mustSend("POST", "/cache/pins", "{"+promptBody+"}") }},

	{route: "PUT /quota/config", body: `{"default_limit_gb": 100}`, see: seeStorage},
	{route: "GET /quota/config"},
	{route: "PUT /quota/{cache_salt}", target: "/quota/team-a", body: `{"limit_gb": 500}`, see: seeStorage},
	{route: "GET /quota/{cache_salt}", target: "/quota/team-a"},
	{route: "GET /quota"},
	{route: "DELETE /quota/{cache_salt}", target: "/quota/team-a"},

	{route: "POST /instances/{instance_id}/drain", target: "/instances/mp-0/drain", body: `{"event_id": "drain-1"}`,
		see: seeDrains},
	{route: "GET /events/{id}", target: "/events/drain-1", until: `"can_stop"`},
	{route: "DELETE /instances/{instance_id}/drain", target: "/instances/mp-0/drain"},
	{route: "POST /cache/moves", see: seeMoves, body: `{"event_id": "move-1", "source_instance_id": "mp-0", ` +
		`"target_instance_id": "mp-1", "keep_source": true, ` + promptBody + "}"},
	{route: "GET /cache/moves/{move_id}", target: "/cache/moves/move-1", until: `"completed"`},
	{route: "POST /cache/prefetches", body: `{"instance_id": "mp-0", ` + promptBody + "}", capture: "REQUEST_ID",
		see: seeMoves},
	{route: "GET /cache/prefetches/{instance_id}/{request_id}", target: "/cache/prefetches/mp-0/$REQUEST_ID",
		until: `"completed"`},
	{route: "POST /cache/delete", body: `{"instance_id": "mp-1", "tier": "l1", ` + promptBody + "}", see: seeMoves},
	{route: "POST /instances/{instance_id}/warm", target: "/instances/mp-1/warm",
		body: `{"max_bytes_per_second": 10000000}`, see: seeDrains},
	{route: "DELETE /instances/{instance_id}/warm", target: "/instances/mp-1/warm"},

	{route: "GET /status", see: "[Status codes](../mp/reference/codes.md#status-codes)",
		returns: "the status of LMCache's coordinator, with [additional sections](../mp/reference/openapi.json)"},

	{route: "POST /cache/purge-preview", body: `{"cache_salt": "team-a"}`, see: seePurges},
	{route: "POST /cache/purges", body: `{"event_id": "purge-1", "cache_salt": "team-a"}`, see: seePurges,
		returns: purgeStatus},
	{route: "GET /cache/purges/{purge_id}", target: "/cache/purges/purge-1", until: `"completed"`},
	{route: "DELETE /cache/purges/{purge_id}", target: "/cache/purges/purge-2", returns: purgeStatus,
		before: func(c *exampleCluster) {
			c.mustSend("POST", "/cache/purges", `{"event_id": "purge-2", "cache_salt": "team-b"}`)
		}},

	{route: "POST /admin/forget", body: `{"instance_id": "mp-2", "storage": true}`},
	{route: "GET /admin/chunk-size"},
	{route: "POST /admin/chunk-size", body: `{"chunk_size": 512}`,
		before: func(c *exampleCluster) { c.stopServers() }},
}

// clusterExamples work on both ports, and are shown for port 9000.
var clusterExamples = []example{
	{route: "GET /admin/status", capture: "CLUSTER_ID", see: seeStatus},
	{route: "GET /healthz", see: seeProbes},
	{route: "GET /readyz", see: seeProbes},
	{route: "GET /servingz", see: seeProbes},
	{route: "GET /metrics", grep: "kvctrl_raft_has_leader", see: "[Metrics](metrics.md)"},
	{route: "GET /admin/history", until: `"time_ms":\[\d`},
	{route: "GET /loglevel"},
	{route: "GET /events", target: "/events?kind=pin"},
	{route: "GET /events/{id}", target: "/events/pin-1", returns: itemOf("GET /events")},
	{route: "POST /tokenize", body: `{text: "Hello, world", tokenizer: .}`},
	{route: "GET /admin/digest"},
	{route: "POST /admin/snapshot"},
	{route: "GET /admin/backup", see: seeBackups},
}

// disruptiveExamples are the cluster's examples that replace the state or change the leader, so they run last.
var disruptiveExamples = []example{
	{route: "POST /admin/restore", target: "/admin/restore?replace=$CLUSTER_ID", see: seeBackups},
	{route: "POST /admin/join", body: `{"node_id": "n2", "peer_addr": "127.0.0.1:9401"}`,
		before: (*exampleCluster).startSecondReplica},
	{route: "POST /admin/transfer", body: `{"node_id": "n2"}`},
	{route: "POST /admin/leave", body: `{"node_id": "n2"}`},
}

// engineExamples are the examples of port 9000.
var engineExamples = []example{
	{route: "POST /lookup", body: `{"tokens": [$TOKENS]}`, see: "[Lookups](../engines.md#lookups)"},
	{route: "POST /query", body: `{"model_name": "sim", "token_ids": [$TOKENS]}`,
		see: "[Custom routers](../routing.md#custom-routers)"},
	{route: "POST /diagnose", body: `{"instance_id": "sim-1", "tokens": [$TOKENS]}`, see: seeMisses},
	{route: "GET /controller/key-stats"},
	{route: "GET /controller/workers"},
	{route: "GET /instances"},
	{route: "POST /query_instance", body: `{"event_id": "1", "ip": "127.0.0.1"}`},
	{route: "POST /query_worker_info", body: `{"instance_id": "sim-0"}`},
	{route: "POST /health", body: `{"instance_id": "sim-0"}`},
	{route: "POST /pin", body: `{"event_id": "pin-1", ` + engineBody + `, "ttl_seconds": 3600, "tokens": [$TOKENS]}`},
	{route: "POST /check_finish", body: `{"event_id": "pin-1"}`},
	{route: "GET /pins", target: "/pins?instance_id=sim-0"},
	{route: "POST /unpin", body: "{" + engineBody + `, "tokens": [$TOKENS]}`},
	{route: "POST /move", body: `{"old_position": ["sim-0", "LocalCPUBackend"], ` +
		`"new_position": ["sim-1", "LocalCPUBackend"], "should_copy": true, "tokens": [$TOKENS]}`},
	{route: "POST /compress", body: "{" + engineBody + `, "method": "cachegen", "tokens": [$TOKENS]}`},
	{route: "POST /decompress", body: "{" + engineBody + `, "method": "cachegen", "tokens": [$TOKENS]}`,
		fields: "[POST /compress](#post-compress)"},
	{route: "POST /clear", body: `{"instance_id": "sim-1", "location": "LocalCPUBackend"}`},
	{route: "POST /admin/forget", body: `{"instance_id": "sim-1"}`},
}

// clusterRoutesWithoutExample are those on the cluster's page that need no example.
var clusterRoutesWithoutExample = []string{"GET /", "GET /openapi.json", "GET /admin/members"}

// routesWithoutExample are those that users do not call by hand.
var routesWithoutExample = []string{
	// MP servers call these.
	"POST /instances", "DELETE /instances/{instance_id}", "PUT /instances/{instance_id}/heartbeat", "POST /events",
	"PUT /config/chunk-size",
	// The agent and kvctrld scan call these.
	"PUT /instances/{instance_id}/agent",
	"GET /cache/purge-scans", "POST /cache/purge-scans", "GET /storage/scan", "POST /storage/scan",
	// These exist for compatibility with LMCache's debugging tools.
	"GET /env", "GET /threads", "POST /metrics/reset", "GET /periodic-threads", "GET /periodic-threads-health",
	"GET /periodic-threads/{thread}",
}
