package cli

import (
	"strings"
	"testing"
)

func TestClientCommands_SendTheRequestAndPrintTheResponse(t *testing.T) {
	const finished = `{"event_id":"E1","num_tokens":512}`
	for _, tt := range []struct {
		name        string
		args        []string
		path        string
		response    string
		wantRequest string   // substring of the only recorded request
		wantStdout  []string // substrings of the output
	}{
		{
			name:        "lookup keeps the order",
			args:        []string{"lookup", "--tokens", "0..2"},
			path:        "/lookup",
			response:    `{"event_id":"x","layout_info":{"zz":["LocalCPUBackend",512],"aa":["LocalDiskBackend",256]}}`,
			wantRequest: `{"tokens":[0,1,2]}`,
			wantStdout:  []string{"zz        LocalCPUBackend   512\naa        LocalDiskBackend  256"},
		},
		{
			name:        "lookup without a hit",
			args:        []string{"lookup", "--tokens", "1"},
			path:        "/lookup",
			response:    `{"event_id":"x","layout_info":{}}`,
			wantRequest: `[1]`,
			wantStdout:  []string{"no engine holds"},
		},
		{
			name:        "lookup of one instance",
			args:        []string{"lookup", "--tokens", "1", "--instance", "i"},
			path:        "/lookup",
			response:    `{"layout_info":{"other":["L",256]}}`,
			wantRequest: `"instance_id":"i"`,
			wantStdout:  []string{`engine "i" does not hold`},
		},
		{
			name:        "lookup as JSON",
			args:        []string{"lookup", "--tokens", "1", "--json"},
			path:        "/lookup",
			response:    `{"layout_info":{}}`,
			wantRequest: `[1]`,
			wantStdout:  []string{`{"layout_info":{}}`},
		},
		{
			name:        "clear",
			args:        []string{"clear", "i"},
			path:        "/clear",
			response:    finished,
			wantRequest: `"location":"LocalCPUBackend"`,
			wantStdout:  []string{"cleared 512 tokens (operation E1)"},
		},
		{
			name:        "clear with a location",
			args:        []string{"clear", "i/LocalDiskBackend"},
			path:        "/clear",
			response:    finished,
			wantRequest: `"instance_id":"i","location":"LocalDiskBackend"`,
		},
		{
			name:        "pin",
			args:        []string{"pin", "i", "--tokens", "5"},
			path:        "/pin",
			response:    finished,
			wantRequest: `"tokens":[5]`,
			wantStdout:  []string{"pinned 512"},
		},
		{
			name:        "compress",
			args:        []string{"compress", "i", "--tokens", "5"},
			path:        "/compress",
			response:    finished,
			wantRequest: `"method":"cachegen"`,
			wantStdout:  []string{"compressed 512"},
		},
		{
			name:        "decompress",
			args:        []string{"decompress", "i", "--tokens", "5", "--method", "m"},
			path:        "/decompress",
			response:    finished,
			wantRequest: `"method":"m"`,
			wantStdout:  []string{"decompressed 512"},
		},
		{
			name:     "move",
			args:     []string{"move", "a", "b/LocalDiskBackend", "--tokens", "5", "--copy"},
			path:     "/move",
			response: finished,
			wantRequest: `"new_position":["b","LocalDiskBackend"],"old_position":["a","LocalCPUBackend"],` +
				`"should_copy":true,"tokens":[5]`,
			wantStdout: []string{"copied 512"},
		},
		{
			name:        "explicit operation ID",
			args:        []string{"clear", "i", "--event-id", "mine"},
			path:        "/clear",
			response:    finished,
			wantRequest: `"event_id":"mine"`,
		},
		{
			name:        "without waiting",
			args:        []string{"clear", "i", "--wait=false"},
			path:        "/clear",
			response:    `{"event_id":"E1"}`,
			wantRequest: `/clear?wait=false `,
			wantStdout:  []string{"operation E1 is in progress"},
		},
		{
			name:        "deadline",
			args:        []string{"clear", "i", "--deadline", "90s"},
			path:        "/clear",
			response:    finished,
			wantRequest: `/clear?timeout=1m30s `,
			wantStdout:  []string{"cleared 512"},
		},
		{
			name:        "lookup with maximum staleness",
			args:        []string{"lookup", "--tokens", "1", "--max-staleness", "250ms"},
			path:        "/lookup",
			response:    `{"layout_info":{}}`,
			wantRequest: `/lookup?max_staleness=250ms `,
		},
		{
			name:        "linearizable lookup",
			args:        []string{"lookup", "--tokens", "1", "--consistency", "linearizable"},
			path:        "/lookup",
			response:    `{"layout_info":{}}`,
			wantRequest: `/lookup?consistency=linearizable `,
		},
		{
			name:        "health",
			args:        []string{"health", "i"},
			path:        "/health",
			response:    `{"error_codes":{"0":0,"1":-1001}}`,
			wantRequest: `"instance_id":"i"`,
			wantStdout:  []string{"1       -1001"},
		},
		{
			name:        "health by rank",
			args:        []string{"health", "i"},
			path:        "/health",
			response:    `{"error_codes":{"10":0,"2":0}}`,
			wantRequest: `"i"`,
			wantStdout:  []string{"2       0 (ok)\n10      0 (ok)"},
		},
		{
			name:        "check-finish",
			args:        []string{"check-finish", "E1"},
			path:        "/check_finish",
			response:    `{"status":"done"}`,
			wantRequest: `"event_id":"E1"`,
			wantStdout:  []string{"done"},
		},
		{
			name: "workers",
			args: []string{"workers", "a b"},
			path: "/controller/workers",
			response: `{"workers":[{"instance_id":"a b",` +
				`"worker_id":1,"ip":"1.2.3.4","port":5,"peer_init_url":null,"registration_time":0.5,"key_count":7}]}`,
			wantRequest: "instance_id=a+b",
			wantStdout:  []string{"a b", "1.2.3.4:5", "1970-01-01T00:00:00.500Z", "7"},
		},
		{
			name: "instances",
			args: []string{"instances"},
			path: "/instances",
			response: `{"instances":[{"instance_id":"i",` +
				`"workers":[{"worker_id":0,"ip":"fd00::1","port":8500,` +
				`"liveness":"alive","sync_state":"none","locations":[{"location":"L",` +
				`"key_count":3,"gaps":1,"lossy":true}]},{"worker_id":1,"liveness":"suspect",` +
				`"sync_state":"unrepaired","sync_failures":2}]}]}`,
			wantRequest: "GET",
			wantStdout:  []string{"alive", "yes", "suspect", "unrepaired (2 failed)", "[fd00::1]:8500"},
		},
		{
			name: "duplicate and unregistered workers",
			args: []string{"instances"},
			path: "/instances",
			response: `{"instances":[{"instance_id":"i",` +
				`"workers":[{"worker_id":0,"liveness":"alive","rival":"h:2"},{"worker_id":1,"liveness":"alive",` +
				`"unregistered":true}]}]}`,
			wantRequest: "GET",
			wantStdout:  []string{"alive (duplicate ID at h:2)", "alive (not registered)"},
		},
		{
			name:        "a worker that is not registered",
			args:        []string{"workers"},
			path:        "/controller/workers",
			response:    `{"workers":[{"instance_id":"i","ip":"","port":0,"unregistered":true}]}`,
			wantRequest: "GET",
			wantStdout:  []string{"- (not registered)"},
		},
		{
			name: "events",
			args: []string{"events"},
			path: "/events",
			response: `{"events":[{"event_id":"E1","kind":"clear","status":"done",` +
				`"num_tokens":5,"created_us":1000,"finished_us":31000,"source":{"instance_id":"i","location":"L"}}]}`,
			wantRequest: "GET",
			wantStdout:  []string{"E1", "clear", "i/L ", "done", "1970-01-01T00:00:00.001Z", " 30ms"},
		},
		{
			name:        "evictions are summarized",
			args:        []string{"events", "--limit", "5"},
			path:        "/events",
			response:    `{"events":[],"evictions":{"rounds":40,"failed_rounds":2,"keys":900,"first_us":1000}}`,
			wantRequest: "/events?evictions=summary&limit=5 ",
			wantStdout:  []string{"evicted 900 keys since 1970-01-01T00:00:00.001Z, in 40 rounds, of which 2 failed"},
		},
		{
			name:        "JSON lists evictions",
			args:        []string{"events", "--limit", "5", "--json"},
			path:        "/events",
			response:    `{"events":[]}`,
			wantRequest: "/events?limit=5 ",
		},
		{
			name: "confirmed move",
			args: []string{"events", "E1"},
			path: "/events/E1",
			response: `{"event_id":"E1","kind":"move",` +
				`"status":"done","confirmed":"confirmed","source":{"instance_id":"a","location":"L"},` +
				`"destination":{"instance_id":"b","location":"M"}}`,
			wantRequest: "GET",
			wantStdout:  []string{"E1: move on a/L -> b/M: done", "instance b has reported the chunks"},
		},
		{
			name:        "filters ignore case",
			args:        []string{"events", "--kind", "MOVE", "--status", "Timed-Out", "--limit", "'5'"},
			path:        "/events",
			response:    `{"events":[]}`,
			wantRequest: "/events?kind=move&limit=5&status=timed_out ",
		},
		{
			name:        "consistency ignores case",
			args:        []string{"lookup", "--tokens", "1", "--consistency", "Linearizable"},
			path:        "/lookup",
			response:    `{"layout_info":{}}`,
			wantRequest: `/lookup?consistency=linearizable `,
		},
		{
			name:        "durations in plain seconds",
			args:        []string{"clear", "i", "--deadline", "90", "--timeout", "200"},
			path:        "/clear",
			response:    finished,
			wantRequest: `/clear?timeout=1m30s `,
		},
		{
			name:        "boolean flag as a word",
			args:        []string{"clear", "i", "--wait=No"},
			path:        "/clear",
			response:    `{"event_id":"E1"}`,
			wantRequest: `/clear?wait=false `,
		},
		{
			name:        "events of a kind",
			args:        []string{"events", "--kind", "move", "--status", "failed", "--limit", "5"},
			path:        "/events",
			response:    `{"events":[]}`,
			wantRequest: "/events?kind=move&limit=5&status=failed ",
			wantStdout:  []string{"CREATED"},
		},
		{
			name: "a move",
			args: []string{"events"},
			path: "/events",
			response: `{"events":[{"event_id":"E1","kind":"move","confirmed":"awaited",` +
				`"source":{"instance_id":"a","location":"L"},"destination":{"instance_id":"b","location":"M"}}]}`,
			wantRequest: "GET",
			wantStdout:  []string{"a/L -> b/M", " awaited "},
		},
		{
			name:        "control characters are escaped",
			args:        []string{"events"},
			path:        "/events",
			response:    `{"events":[{"event_id":"a\nb\tc\u001b[31m \"d\" é"}]}`,
			wantRequest: "GET",
			wantStdout:  []string{`a\nb\tc\x1b[31m "d" é `},
		},
		{
			name: "one event",
			args: []string{"events", "E1"},
			path: "/events/E1",
			response: `{"event_id":"E1","kind":"clear","status":"partial",` +
				`"detail":"words","workers":[{"instance_id":"i","worker_id":0,"status":"failed","error":"why"}]}`,
			wantRequest: "GET",
			wantStdout:  []string{"partial", "words", "why"},
		},
		{
			name:        "join",
			args:        []string{"join", "n3", "--peer-addr", "h3:9400", "--url", "h3:9000/"},
			path:        "/admin/join",
			response:    `{"node_id":"n3","voter":false,"changed":true}`,
			wantRequest: `{"node_id":"n3","peer_addr":"h3:9400","url":"http://h3:9000","voter":true}`,
			wantStdout:  []string{`node "n3" joined the cluster and becomes a voter once it has caught up`},
		},
		{
			name: "join as a non-voter",
			args: []string{"join", "--node-id", "n3", "--peer-addr", "h3:9400", "--url", "http://h3:9000",
				"--no-vote"},
			path:        "/admin/join",
			response:    `{"node_id":"n3","voter":false,"changed":true}`,
			wantRequest: `"voter":false`,
			wantStdout:  []string{"node \"n3\" joined the cluster\n"},
		},
		{
			name:        "join without a URL",
			args:        []string{"join", "--node-id", "n3", "--peer-addr", "h3:9400"},
			path:        "/admin/join",
			response:    `{"node_id":"n3","voter":true,"changed":true}`,
			wantRequest: `{"node_id":"n3","peer_addr":"h3:9400","voter":true}`,
		},
		{
			name:        "join again",
			args:        []string{"join", "--node-id", "n3", "--peer-addr", "h3:9400", "--url", "http://h3:9000"},
			path:        "/admin/join",
			response:    `{"node_id":"n3","voter":true,"changed":false}`,
			wantRequest: "n3",
			wantStdout:  []string{"nothing changed"},
		},
		{
			name:        "forget",
			args:        []string{"forget", "i"},
			path:        "/admin/forget",
			response:    `{"instance_id":"i","workers":[0,1]}`,
			wantRequest: `{"instance_id":"i"}`,
			wantStdout:  []string{`removed instance "i": worker 0, 1`},
		},
		{
			name:        "leave",
			args:        []string{"leave", "n3"},
			path:        "/admin/leave",
			response:    `{"node_id":"n3"}`,
			wantRequest: `{"force":false,"node_id":"n3"}`,
			wantStdout:  []string{`node "n3" has left`},
		},
		{
			name:        "forced leave",
			args:        []string{"leave", "n3", "--force"},
			path:        "/admin/leave",
			response:    `{"node_id":"n3"}`,
			wantRequest: `"force":true`,
		},
		{
			name:        "transfer",
			args:        []string{"transfer"},
			path:        "/admin/transfer",
			response:    `{"leader":{"node_id":"n2"}}`,
			wantRequest: `{}`,
			wantStdout:  []string{`node "n2" is the leader`},
		},
		{
			name:        "transfer to a named node",
			args:        []string{"transfer", "n2"},
			path:        "/admin/transfer",
			response:    `{"leader":{"node_id":"","url":""}}`,
			wantRequest: `"node_id":"n2"`,
			wantStdout:  []string{"not known yet"},
		},
		{
			name:        "snapshot",
			args:        []string{"snapshot"},
			path:        "/admin/snapshot",
			response:    `{"last_snapshot_index":9}`,
			wantRequest: "POST",
			wantStdout:  []string{"index 9"},
		},
		{
			name: "status",
			args: []string{"status"},
			path: "/admin/status",
			response: `{"node_id":"n1","cluster_id":"c9","term":2,` +
				`"commit_index":10,"leader":{"node_id":"n1"},"nodes":[{"node_id":"n1","voter":true,"role":"leader",` +
				`"reachable":true,"applied_index":8},{"node_id":"n2","role":"follower","reachable":false,` +
				`"last_contact_ms":70},{"node_id":"n3"},{"node_id":"n4","role":"follower","joining":true,` +
				`"applied_index":1,"lag":7}],"workers":3,"keys":4,"problems":[{"detail":"it hangs",` +
				`"advice":"restart it","urgent":true},{"detail":"later","advice":"wait"}]}`,
			wantRequest: "GET",
			wantStdout: []string{"leader", "follower (non-voting)", "unreachable for 70ms", "unknown",
				"follower (catching up)",
				" 7 ", "Cluster: c9, leader n1",
				"1 problem\n! it hangs\n    restart it\n" +
					"1 notice\n- later\n    wait\n", "3 workers, 4 chunks"},
		},
		{
			name: "status in an upgrade",
			args: []string{"status", "--verbose"},
			path: "/admin/status",
			response: `{"node_id":"n1","leader":{"node_id":"n1"},` +
				`"format_level":1,"nodes":[{"node_id":"n1","version":"0.2.0","format_level":2},{"node_id":"n2",` +
				`"format_level":1}]}`,
			wantRequest: "GET",
			wantStdout: []string{"0.2.0", "0.2.0    2  ", "-        1  ",
				"Format level: 1 (held back by n2)"},
		},
		{
			name: "status after an upgrade",
			args: []string{"status", "--verbose"},
			path: "/admin/status",
			response: `{"node_id":"n1","leader":{"node_id":"n1"},"format_level":2,"nodes":[{"node_id":"n1",` +
				`"format_level":2}]}`,
			wantRequest: "GET",
			wantStdout:  []string{"Format level: 2\n"},
		},
		{
			name: "status with hash profiles",
			args: []string{"status", "--verbose"},
			path: "/admin/status",
			response: `{"node_id":"n1","leader":{"node_id":"n1"},"hash":{"mode":"auto","chunk_size":256,"profiles":[` +
				`{"name":"builtin@seed=0","chunk_size":256,"in_use":true,"hits":12,"last_hit_us":1700000000000000,` +
				`"instances":["a","b","c","d","e","f","g","h","i"],"instance_count":11},` +
				`{"name":"xxhash@seed=0","chunk_size":64,"in_use":false,"hits":1,"last_hit_us":1600000000000000,` +
				`"instances":[],"instance_count":0}]}}`,
			wantRequest: "GET",
			wantStdout: []string{"Hash profile: auto; lookups on n1 have had hits with these profiles:",
				"builtin@seed=0",
				"  12 ", "a, b, c, d, e, f, g, h and 3 more", "xxhash@seed=0 (inactive)"},
		},
		{
			name: "status before the first hit",
			args: []string{"status", "--verbose"},
			path: "/admin/status",
			response: `{"node_id":"n1","leader":{"node_id":"n1"},"hash":{"mode":"auto","chunk_size":256,` +
				`"profiles":[]}}`,
			wantRequest: "GET",
			wantStdout:  []string{"auto, chunk size 256; no lookup on n1 has had a hit yet"},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			replica := startFakeReplica(t, 200, map[string]string{tt.path: tt.response})
			code, stdout, stderr := kvctrld(append(tt.args, "--addr", replica.URL)...)
			if code != 0 {
				t.Fatalf("got exit code %d and stderr %q, want 0", code, stderr)
			}
			if len(replica.requests) != 1 || !strings.Contains(replica.requests[0], tt.wantRequest) {
				t.Errorf("got requests %q, want one that contains %q", replica.requests, tt.wantRequest)
			}
			for _, want := range tt.wantStdout {
				if !strings.Contains(stdout, want) {
					t.Errorf("got output\n%s\nwant it to contain %q", stdout, want)
				}
			}
		})
	}
}
