package api

// This file lists the deliberate differences from LMCache's coordinator, for the replay in recorded_test.go.

// deviations maps the name of a recorded row to the expected result, where LMCache's response is a defect or kvctrl
// differs on purpose.
var deviations = map[string]struct {
	status int
	body   string
	nodes  string // expected requests to MP servers, in the format of node_requests
}{
	"surface: HEAD": {status: 200, body: `null`}, // for load balancers
	// The docs page would load third-party scripts. /openapi.json is served.
	"surface: docs page": {status: 404, body: `null`},
	// A missing content type is accepted, as in FastAPI until late 2026.
	"membership: body without a content type":   {status: 200, body: `{"instance_id":"i6","re_registered":false}`},
	"membership: heartbeat, id percent-encoded": {status: 200, body: `{"instance_id":"a b/ü?#%"}`},
	// The list also has i6 and the server whose ID contains a slash.
	"membership: list: last to register comes last": {status: 200, body: `{}`},

	// Container names and bracketed addresses are valid hosts.
	"hosts: refused: [::1]":     {status: 200, body: `{"instance_id":"i","re_registered":true}`},
	"hosts: refused: mp_server": {status: 200, body: `{"instance_id":"i","re_registered":true}`},
	"hosts: list":               {status: 200, body: `{"instances":[{"instance_id":"i","ip":"mp_server"}]}`},

	// The chunk size has no minimum unless one is configured.
	"chunk_size_default: bind 128": {status: 200, body: `{"chunk_size":128}`},
	// The chunk size can change while no server is registered.
	"chunk_size_restart: bind 256": {status: 200, body: `{"chunk_size":256}`},
	"chunk_size: another one":      {status: 200, body: `{"chunk_size":256}`},
	"chunk_size: after: keys of 600 tokens": {status: 200, body: `{"results":[{"key":{"chunk_hash_hex":"084547b6c40ed` +
		`5b05ba8cd0305db5bf74d5617673948d9ed193ab7d6cbc484d4"}},{}]}`},

	// The responses for lost batches equal LMCache's, but the state records which batches are missing.
	"gate: the missing one arrives late":          {status: 200, body: `{"applied":0,"duplicates":1,"stale":0}`},
	"gate: the clock stepped back over a restart": {status: 200, body: `{"applied":0,"duplicates":0,"stale":1}`},

	// Values that cannot be part of a key are rejected.
	"events_refused: hash empty, hash of 8 bytes, hash of 100 bytes": {status: 422,
		body: `{"detail":[{"type":"value_error","loc":["body","batches"]}]}`},
	"events_refused: rank beyond 64 bits": {status: 422,
		body: `{"detail":[{"type":"less_than_equal","loc":["body","batches",0,"entries",0,"key","kv_rank"]}]}`},
	"events_refused: what is listed": {status: 200,
		body: `{"total":1,"keys":[{"key":{"chunk_hash_hex":"ab"}}]}`},
	"checkpoint_poisoned: one key with a rank beyond 64 bits": {status: 422,
		body: `{"detail":[{"type":"less_than_equal","loc":["body","batches",0,"entries",0,"key","kv_rank"]}]}`},
	"checkpoint_poisoned: status: every checkpoint fails": {status: 200,
		body: `{"ingest":{"batches_applied":0,"streams":{}}}`},
	"lookup: negative token": {status: 422,
		body: `{"detail":[{"type":"greater_than_equal","loc":["body","token_ids",0]}]}`},
	"lookup: token of 33 bits": {status: 422,
		body: `{"detail":[{"type":"less_than_equal","loc":["body","token_ids",0]}]}`},

	// A deregistered server keeps no L1 placements and no capacity.
	"departure: status: its stream is tracked again": {status: 200, body: `{"ingest":{"batches_applied":4,` +
		`"batches_stale":3,"streams":{"i1":{"incarnation":100,"last_seq":7,"gap_detected":false}}}}`},
	"departure: late capacity, l2": {status: 200, body: `{"applied":0,"duplicates":0,"stale":1}`},
	"departure: usage of the departed": {status: 200, body: `{"instance_id":"i1","registered":false,` +
		`"declared_capacity":false,"modules":[{"tier":"l2","backend":"fs","used_bytes":20,"capacity_bytes":0,` +
		`"usage_ratio":null}]}`},
	"departure_first_flush: its first flush comes now": {status: 200, body: `{"applied":0,"duplicates":0,"stale":1}`},
	"departure_first_flush: the ghost": {status: 200,
		body: `{"chunks":1,"results":[{"placements":[]}]}`},

	// An expired server gets all its placements back when it reports again. Server i2 never registers and stays silent.
	"expiry: l1 of the expired is gone": {status: 200, body: `{"chunks":1,` +
		`"results":[{"key":{"chunk_hash_hex":"0101010101010101010101010101010101010101010101010101010101010101"},` +
		`"placements":[{"instance_id":"i1","incarnation":100,"tier":"l2","backend":"fs"}]}]}`},
	"expiry: usage": {status: 200, body: `{"instances":[{"instance_id":"i1",` +
		`"registered":false,"declared_capacity":false,"modules":[{"tier":"l2","used_bytes":10}]}],` +
		`"shared_modules":[]}`},
	"expiry: it lives: l1 store before it registers again": {status: 200,
		body: `{"applied":1,"duplicates":0,"stale":0}`},
	"expiry: what is known of it": {status: 200, body: `{"chunks":3,` +
		`"results":[{"key":{"chunk_hash_hex":"0101010101010101010101010101010101010101010101010101010101010101"},` +
		`"placements":[{"instance_id":"i1","incarnation":100,"tier":"l1","backend":"dram"},{"instance_id":"i1",` +
		`"incarnation":100,"tier":"l2","backend":"fs"}]},{"key":{"chunk_hash_hex":"0202020202020202020202020202020202` +
		`020202020202020202020202020202"},"placements":[{"instance_id":"i1","incarnation":100,"tier":"l1",` +
		`"backend":"dram"}]},{"key":{"chunk_hash_hex":"03030303030303030303030303030303030303030303030303030303030303` +
		`03"},"placements":[{"instance_id":"i1","incarnation":100,"tier":"l1","backend":"dram"}]}]}`},
	"expiry: status: a gap without missing batches": {status: 200,
		body: `{"ingest":{"batches_applied":6,"batches_stale":0,"streams":{"i1":{"last_seq":5,` +
			`"gap_detected":false}}}}`},

	// A restart loses no state.
	"restart: membership is lost": {status: 200,
		body: `{"instances":[{"instance_id":"i1"},{"instance_id":"i2"}]}`},
	"restart: heartbeat after a restart": {status: 200, body: `{"instance_id":"i1"}`},
	"restart: i1 registers again":        {status: 200, body: `{"instance_id":"i1","re_registered":true}`},
	"restart_cold: members after it":     {status: 200, body: `{"instances":[{"instance_id":"i1"}]}`},
	"restart_cold: placements after it": {status: 200,
		body: `{"chunks":1,"results":[{"placements":[{"instance_id":"i1","tier":"l1"}]}]}`},

	// Tags may take up to 8 KiB.
	"tags_refused: an empty value, names with odd characters, a long value": {status: 200, body: `{"applied":1}`},

	// Quotas and commands.
	"quota: a salt named config": {status: 200, body: `{"cache_salt":"config","limit_gb":1.0,"status":"ok"}`},
	"quota: beyond a double in bytes": {status: 422,
		body: `{"detail":[{"type":"less_than_equal","loc":["body","limit_gb"]}]}`},
	"quota: salt that no key can carry": {status: 400, body: `{}`},
	"quota: list at the end": {status: 200, body: `{"total_gb":0.0,"by_cache_salt":[{"cache_salt":"",
		"quota_limit_gb":2.0,"quota_exists":true},{"cache_salt":"a ü"},{"cache_salt":"config"},
		{"cache_salt":"t2"},{"cache_salt":"t3"}]}`},
	"pins: negative token": {status: 422,
		body: `{"detail":[{"type":"greater_than_equal","loc":["body","token_ids",0]}]}`},
	"prefetch: node's 202 is no JSON": {status: 502, body: `{}`},
	"prefetch: poll: id with a question mark": {status: 200, body: `{}`,
		nodes: `[{"node":"n1","method":"GET","path":"/cache/prefetches/job-1%3Fa=b","headers":{}}]`},
	// This request was not recorded with LMCache 0.5.8, which writes tags in every key.
	"delete: node says 400": {status: 502, body: `{}`, nodes: `[{"node":"n1","method":"DELETE","path":"/cache/objects",
		"headers":{"content-type":"application/json"},"body":{"keys":[
		{"chunk_hash_hex":"98efc76eafb06cfe774c31ff151f300b61a614c27982a211bb8cdbd83a8c0e19","model_name":"m",
		"kv_rank":16777472,"object_group_id":0,"cache_salt":"","tags":{}},
		{"chunk_hash_hex":"98efc76eafb06cfe774c31ff151f300b61a614c27982a211bb8cdbd83a8c0e19","model_name":"m",
		"kv_rank":16777472,"object_group_id":3,"cache_salt":"","tags":{}}],"tier":"all","force":false}}]`},
	"delete: node failed with 200": {status: 502,
		body: `{"detail":"delete to 'n1' failed: the server deleted 0 keys and then failed: adapter timed out"}`},
	"delete: node's answer is no JSON":      {status: 502, body: `{}`},
	"events_refused: GET is no method here": {status: 200, body: `{"events":[]}`}, // GET /events lists operations.
	"restart_cold: quota after it": {status: 200,
		body: `{"cache_salt":"t","quota_limit_gb":1.0,"quota_exists":true}`},
	// A delete that is in flight is not sent again, and no server is asked to delete another server's chunks.
	"eviction: later sweeps send the same again":           {nodes: `[]`},
	"eviction_aim: n1 is asked to delete what only n2 has": {nodes: `[]`},

	// kvctrl has no metadata file, so writing one cannot fail.
	"metadata_unwritable: quota not saved": {status: 200, body: `{"cache_salt":"t","limit_gb":2.0,"status":"ok"}`},
	"metadata_unwritable: and undone": {status: 200,
		body: `{"cache_salt":"t","quota_limit_gb":2.0,"quota_exists":true}`},
	"metadata_unwritable: pin not saved":  {status: 200, body: `{"requested":1,"affected":1,"status":"pinned"}`},
	"metadata_unwritable: and undone too": {status: 200, body: `{"total":1}`},

	"no_metrics: metrics": {status: 200, body: `null`}, // Metrics are always enabled.
}

// ignoredMetricPrefixes lists the recorded metrics that are not compared. They exist only for batches with a send time,
// or have labels of the machine that made the recording.
var ignoredMetricPrefixes = []string{
	"lmcache_coordinator_ingest_server_event_delivery_delay_seconds",
	"lmcache_coordinator_ingest_server_seconds_since_last_event{", "target_info{",
	// kvctrl never writes a checkpoint.
	"lmcache_coordinator_checkpoint_file_last_write_timestamp_seconds",
	"lmcache_coordinator_checkpoint_file_size_bytes", `lmcache_coordinator_checkpoint_file_writes_total{result="ok"}`,
	`lmcache_coordinator_background_loop_interval_seconds{loop="checkpoint"}`,
	`lmcache_coordinator_background_loop_last_success_timestamp_seconds{loop="checkpoint"}`,
	`lmcache_coordinator_background_loop_passes_total{loop="checkpoint"`,
}
