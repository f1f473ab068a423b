package cli

import (
	"strings"
	"testing"
)

// twoStoredModels is a response of GET /directory/models with two models of different tenants.
const twoStoredModels = `{"models":[{"model_name":"m","cache_salt":"","world_size":2},` +
	`{"model_name":"n","cache_salt":"s","world_size":1}]}`

func TestMPCommands_SendTheRequestAndPrintTheResponse(t *testing.T) {
	const (
		oneModel = `{"models":[{"model_name":"m","cache_salt":"","world_size":2,"keys":8}]}`
		match    = `{"chunk_size":256,"num_tokens":3,"instances":[{"instance_id":"a","ip":"h","http_port":1,` +
			`"tokens":2,"tiers":{"l1":1,"l2":2}}],"shared":[{"backend":"s3","tokens":3}]}`
		fleet = `{"ingest":{"streams":{"a":{},"b":{}}},"registry":{"seconds_since_heartbeat":{"a":1.04,"b":2,"c":3}},` +
			`"healing":{"incomplete":[{"instance_id":"b","tier":"l1","backend":null,"why":"w",` +
			`"repaired_by":"restart"},{"instance_id":null,"tier":"l2","backend":"s3","missing_batches":1,` +
			`"repaired_by":"listing"},{"instance_id":"a","tier":"l2","backend":"fs","repaired_by":"nothing"}]},` +
			`"attention":[{"instance_id":"d","code":"gone","detail":"is gone","advice":"forget it"}]}`
	)
	for _, tt := range []struct {
		name        string
		args        []string
		responses   map[string]string
		wantRequest string
		wantStdout  []string
	}{
		{
			name: "lookup",
			args: []string{"lookup", "--prompt", "0..2"},
			responses: map[string]string{
				"GET /directory/models": oneModel,
				"POST /directory/match": match,
			},
			wantRequest: `{"cache_salt":"","model_name":"m","token_ids":[0,1,2],"world_size":2}`,
			wantStdout: []string{"(shared pool)  " +
				"s3       3       0      3      m      2      -\na              h:1      2       1      2      " +
				"m      2      -\n"},
		},
		{
			name: "lookup for one model",
			args: []string{"lookup", "--tokens", "1", "--model", "x", "--ranks", "4", "--instance", "a",
				"--max-staleness", "1s"},
			responses: map[string]string{"POST /directory/match": match},
			wantRequest: `POST /directory/match?max_staleness=1s {"cache_salt":"","instance_ids":["a"],` +
				`"model_name":"x","token_ids":[1],"world_size":4}`,
		},
		{
			name:        "lookup without a hit",
			args:        []string{"lookup", "--tokens", "1"},
			responses:   map[string]string{"GET /directory/models": `{"models":[]}`},
			wantRequest: "GET /directory/models",
			wantStdout:  []string{"no MP server holds", "kvctrld diagnose"},
		},
		{
			name: "diagnose",
			args: []string{"diagnose", "--tokens", "1", "--salt", "", "--instance", "a"},
			responses: map[string]string{
				"POST /directory/diagnose": `{"reasons":[{"code":"held","detail":"d","advice":"why"}],` +
					`"holders":[{"instance_id":"a","model_name":"m","world_size":2,"tokens":9}]}`,
			},
			wantRequest: `{"cache_salt":"","instance_id":"a","token_ids":[1]}`,
			wantStdout:  []string{"1. held: d\n   why", "a          9       m      2      -"},
		},
		{
			name: "instances",
			args: []string{"instances"},
			responses: map[string]string{
				"GET /instances": `{"instances":[{"instance_id":"a",` +
					`"ip":"h","http_port":1},{"instance_id":"b","ip":"h","http_port":2},{"instance_id":"c","ip":"h",` +
					`"http_port":3}]}`,
				"GET /status": fleet,
				"GET /instances/usage": `{"instances":[{"instance_id":"a","modules":[{"tier":"l1",` +
					`"used_bytes":1073741824,"capacity_bytes":4294967296}]}]}`,
				"GET /instances/worth": `{"instances":[{"instance_id":"a","only_here_bytes":536870912}]}`,
				"GET /fleet/servers":   `{"servers":[{"instance_id":"a","lmcache_version":"0.5.8"}]}`,
			},
			wantRequest: "GET /instances/worth",
			wantStdout: []string{"a          h:1      1s ago     1.0 of 4.0  -         0.5 GiB  complete        0.5.8",
				"some lost (l1)  -", "c          h:3      3s ago     -           -         -        none"},
		},
		{
			name: "events",
			args: []string{"events", "--kind", "drain"},
			responses: map[string]string{
				"GET /events": `{"events":[{"event_id":"1` +
					`","kind":"drain","source":{"instance_id":"a"},"status":"partial","num_tokens":2048,` +
					`"detail":"{\"copied_bytes\":2048,\"left_bytes\":0,\"unsaved\":[{\"reason\":\"no_room\",` +
					`\"bytes\":1024}]}"}]}`,
			},
			wantRequest: "kind=drain",
			wantStdout:  []string{"copied 2.0 KiB, 1.0 KiB not copied (no room: 1.0 KiB)"},
		},
		{
			name: "instances with drains and warm-ups",
			args: []string{"instances"},
			responses: map[string]string{
				"GET /instances": `{"instances":[{"instance_id":"a","ip":"h","http_port":1,` +
					`"draining":true,"drained":true},{"instance_id":"b","ip":"h","http_port":2,"warming":true},` +
					`{"instance_id":"c","ip":"h","http_port":3,"draining":true,"drain_failed":true}]}`,
				"GET /status":          fleet,
				"GET /instances/usage": `{}`,
			},
			wantStdout: []string{"EVENTS          STATE", "complete        drained\n", "some lost (l1)  being warmed\n",
				"none            could not be drained\n"},
		},
		{
			name: "status",
			args: []string{"status"},
			responses: map[string]string{
				"GET /admin/status": `{"node_id":"n1","leader":{"node_id":"n1"},"servers":3,"chunk_size":256,` +
					`"problems":[]}`,
			},
			wantRequest: "GET /admin/status",
			wantStdout:  []string{"All is well", "MP servers: 3, chunk size 256"},
		},
		{
			name: "pin",
			args: []string{"pin", "--tokens", "1"},
			responses: map[string]string{
				"GET /directory/models": oneModel,
				"POST /cache/pins":      `{"requested":2,"affected":4,"status":"pinned"}`,
				"POST /directory/match": match,
			},
			wantRequest: `"model_name":"m"`,
			wantStdout:  []string{"pinned 2 chunks on all MP servers\n"},
		},
		{
			name: "pin of an uncached prompt",
			args: []string{"pin", "--tokens", "1", "--model", "m", "--ranks", "1"},
			responses: map[string]string{
				"POST /cache/pins": `{"requested":2,"affected":4,"status":"pinned","stored":0}`,
			},
			wantRequest: `"model_name":"m"`,
			wantStdout:  []string{"pinned 2 chunks", "no server has stored them yet"},
		},
		{
			name: "pin with a TTL",
			args: []string{"pin", "--tokens", "1", "--for", "90s", "--renew", "--prefetch-to", "a", "--model",
				"m", "--ranks", "1"},
			responses: map[string]string{
				"POST /cache/pins":      `{"requested":2,"affected":4,"status":"pinned","expires_at":1798000000.0}`,
				"POST /directory/match": match,
			},
			wantRequest: `"prefetch_to":"a","renew":true,"token_ids":[1],"ttl_seconds":90,`,
			wantStdout:  []string{"pinned 2 chunks on all MP servers until 2026-12-2"},
		},
		{
			name: "move",
			args: []string{"move", "a", "b", "--tokens", "1", "--copy", "--event-id", "e", "--deadline", "5s"},
			responses: map[string]string{
				"GET /directory/models": oneModel,
				"GET /status":           fleet,
				"POST /cache/moves":     `{"move_id":"e","requested":2,"status":"submitted"}`,
				"GET /cache/moves/e":    `{"move_id":"e","requested":2,"status":"completed"}`,
			},
			wantRequest: `"event_id":"e","keep_source":true,"model_name":"m","source_instance_id":"a",` +
				`"target_instance_id":"b","timeout_seconds":5,"token_ids":[1],`,
			wantStdout: []string{"copied 2 chunks: b has them in L1"},
		},
		{
			name: "pin with an ID",
			args: strings.Fields("pin --tokens 1 --id a:1 --ttl 90s --model m --ranks 1"),
			responses: map[string]string{
				"POST /directory/match": match,
				"POST /cache/pins":      `{"requested":2,"status":"pinned","pin_id":"a:1","expires_at":1798000000.0}`,
			},
			wantRequest: `"pin_id":"a:1"`,
			wantStdout:  []string{"until 2026-12-2", "(pin a:1)"},
		},
		{
			name: "unpin by ID",
			args: []string{"unpin", "--id", "a:1"},
			responses: map[string]string{
				"DELETE /cache/pins/a:1": `{"requested":2,"status":"unpinned","pin_id":"a:1"}`,
			},
			wantRequest: "DELETE /cache/pins/a:1?event_id=",
			wantStdout:  []string{"released pin a:1 of 2 chunks"},
		},
		{
			name: "pins",
			args: []string{"pins", "--salt", "t", "--limit", "1"},
			responses: map[string]string{
				"GET /cache/pin-objects": `{"total":3,"pins":[{"pin_id":"a:1","kind":"named",` +
					`"model_name":"m","world_size":2,"tags":{"lora":"x"},"chunks":7,"expires_at":1798000000.0,` +
					`"renew_seconds":60,"created_at":1797000000.0}]}`,
			},
			wantRequest: "cache_salt=t",
			wantStdout: []string{"a:1", "CREATED", formatExpiry(1797000000), "(renews for 1m0s)", "lora=x",
				"2 more; continue with --offset 1"},
		},
		{
			name: "chunk-size with pins",
			args: []string{"chunk-size", "512"},
			responses: map[string]string{
				"GET /admin/chunk-size":  `{"chunk_size":0}`,
				"POST /admin/chunk-size": `{"chunk_size":512,"pins_released":3}`,
			},
			wantRequest: `"chunk_size":512`,
			wantStdout:  []string{"released all pins and leases (3)"},
		},
		{
			name: "unpin",
			args: []string{"unpin", "--tokens", "1"},
			responses: map[string]string{
				"GET /directory/models": oneModel,
				"DELETE /cache/pins":    `{"requested":2,"affected":4,"status":"unpinned"}`,
			},
			wantRequest: `DELETE /cache/pins?must_be_pinned=true {`,
			wantStdout:  []string{"unpinned 2 chunks"},
		},
		{
			name: "delete",
			args: []string{"delete", "a", "--tokens", "1", "--tier", "L1", "--model", "n"},
			responses: map[string]string{
				"GET /directory/models": twoStoredModels,
				"POST /cache/delete":    `{"requested":1,"affected":1,"skipped":3}`,
			},
			wantRequest: `"force":false,"instance_id":"a","model_name":"n","tier":"l1","token_ids":[1],"world_size":1`,
			wantStdout:  []string{"deleted 1 key ", "skipped 3"},
		},
		{
			name: "prefetch",
			args: []string{"prefetch", "a/b", "--tokens", "1"},
			responses: map[string]string{
				"GET /directory/models":       oneModel,
				"POST /cache/prefetches":      `{"request_id":"r","chunks":1}`,
				"GET /cache/prefetches/a/b/r": `{"status":"completed","found_keys":1,"total_keys":2}`,
			},
			wantRequest: "GET /cache/prefetches/a%2Fb/r",
			wantStdout:  []string{"1 of the prompt's 2 keys are in L1"},
		},
		{
			name: "quotas",
			args: []string{"quota"},
			responses: map[string]string{
				"GET /quota": `{"by_cache_salt":[{"cache_salt":"",` +
					`"usage_gb":1.5},{"cache_salt":"t","quota_exists":true,"quota_limit_gb":2}]}`,
				"GET /quota/config": `{"default_limit_gb":null}`,
			},
			wantRequest: "GET /quota",
			wantStdout:  []string{"_default  1.5          -\nt         0.0          2.0\n_others                none"},
		},
		{
			name: "quota",
			args: []string{"quota", "t", "2.5"},
			responses: map[string]string{
				"PUT /quota/t":      `{}`,
				"GET /quota":        `{"by_cache_salt":[]}`,
				"GET /quota/config": `{}`,
			},
			wantRequest: `{"limit_gb":2.5}`,
			wantStdout:  []string{"the quota of t is 2.5 GiB"},
		},
		{
			name: "no quota",
			args: []string{"quota", "t", "none"},
			responses: map[string]string{
				"DELETE /quota/t":   `{}`,
				"GET /quota":        `{"by_cache_salt":[]}`,
				"GET /quota/config": `{}`,
			},
			wantRequest: "DELETE /quota/t",
			wantStdout:  []string{"t has no quota"},
		},
		{
			name: "default quota",
			args: []string{"quota", "_others", "none"},
			responses: map[string]string{
				"PUT /quota/config": `{}`,
				"GET /quota":        `{"by_cache_salt":[]}`,
				"GET /quota/config": `{}`,
			},
			wantRequest: `{"default_limit_gb":null}`,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			url, requests := startFakeCoordinator(t, tt.responses)
			code, stdout, stderr := kvctrld(append(tt.args, "--addr", url)...)
			if code != 0 || !strings.Contains(requests(), tt.wantRequest) {
				t.Errorf("got exit code %d, stderr %q and requests\n%s\nwant 0 and a request with %s",
					code, stderr, requests(), tt.wantRequest)
			}
			for _, s := range tt.wantStdout {
				if !strings.Contains(stdout, s) {
					t.Errorf("got output\n%s\nwant it to contain %q", stdout, s)
				}
			}
		})
	}
}

func TestMPCommands_RejectInvalidArguments(t *testing.T) {
	url, _ := startFakeCoordinator(t, map[string]string{"GET /directory/models": twoStoredModels})
	for _, tt := range []struct {
		args       []string
		code       int
		wantStderr string
	}{
		{args: []string{"delete", "a", "--tokens", "1"}, code: 2, wantStderr: "--model n --ranks 1 --salt s"},
		{
			args:       []string{"delete", "a", "--tokens", "1", "--model", "x"},
			code:       2,
			wantStderr: "no chunks are stored for model \"x\"",
		},
		{args: []string{"quota", "t", "inf"}, code: 2, wantStderr: "want a number of GiB"},
		{args: []string{"quota", "t", "much"}, code: 2, wantStderr: "want a number of GiB"},
		{args: []string{"clear", "a"}, code: 1, wantStderr: "serves MP servers only"},
		{args: []string{"pin", "a", "--tokens", "1", "--renew"}, code: 2, wantStderr: "for MP servers"},
		{args: []string{"unpin", "a", "--id", "x"}, code: 2, wantStderr: "for MP servers"},
		{args: []string{"pin", "a", "--tokens", "1", "--id", "x"}, code: 2, wantStderr: "for MP servers"},
		{args: []string{"pin", "--tokens", "1", "--id", ""}, code: 2, wantStderr: "--id is empty"},
		{
			args:       []string{"pin", "--tokens", "1", "--ttl", "1m", "--for", "2m"},
			code:       2,
			wantStderr: "only one of them",
		},
		{args: []string{"unpin"}, code: 2, wantStderr: "either --id or --tokens"},
		{args: []string{"unpin", "--id", "x", "--tokens", "1"}, code: 2, wantStderr: "either --id or --tokens"},
		{args: []string{"pin", "--tokens", "1", "--renew"}, code: 2, wantStderr: "--for has to be a time"},
		{
			args:       []string{"pin", "--tokens", "1", "--for", "1m", "--model", "n", "--ranks", "1", "--salt", "s"},
			code:       1,
			wantStderr: "Not Found",
		},
	} {
		checkExit(t, tt.code, tt.wantStderr, append(tt.args, "--addr", url)...)
	}
}
