package httpapi

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
	"github.com/kvctrl/kvctrl/registry"
)

func TestRead_ConsistencyParameters(t *testing.T) {
	for _, tt := range []struct {
		name  string
		query string
		want  cluster.Read
		wait  time.Duration // the context's timeout, or 0 for none
	}{
		{"default", "", cluster.Read{}, 0},
		{"stale", "?consistency=stale&timeout=1s", cluster.Read{}, 0},
		{"linearizable", "?consistency=linearizable", cluster.Read{Consistency: cluster.Linearizable},
			10 * time.Second},
		{"bounded", "?consistency=bounded&max_staleness=250ms",
			cluster.Read{Consistency: cluster.Bounded, MaxStaleness: 250 * time.Millisecond}, 10 * time.Second},
		{"max_staleness implies bounded", "?max_staleness=0.5",
			cluster.Read{Consistency: cluster.Bounded, MaxStaleness: 500 * time.Millisecond},
			10 * time.Second},
		{"min_index", "?min_index=42&timeout=2s", cluster.Read{MinIndex: 42}, 2 * time.Second},
		{"last min_index wins", "?min_index=1&min_index=43", cluster.Read{MinIndex: 43}, 10 * time.Second},
	} {
		for _, path := range []string{
			"/lookup", "/check_finish", "/query_worker_info", "/controller/workers", "/controller/key-stats",
			"/instances", "/events", "/admin/digest",
		} {
			t.Run(tt.name+path, func(t *testing.T) {
				r := newRig(t)
				called, start := false, time.Now()
				r.node.read = func(ctx context.Context, read cluster.Read) (cluster.Freshness, error) {
					deadline, hasDeadline := ctx.Deadline()
					isDeadlineRight := !hasDeadline
					if tt.wait > 0 {
						endsAfterWait := deadline.Sub(start) >= tt.wait && time.Until(deadline) <= tt.wait
						isDeadlineRight = hasDeadline && endsAfterWait
					}
					if read == tt.want && isDeadlineRight {
						called = true
					}
					return cluster.Freshness{Index: 99, Staleness: 0}, nil
				}
				body := readBodies[path]
				method := "GET"
				if body != "" {
					method = "POST"
				}
				w := r.send(method, path+tt.query, body)
				wantResponse(t, w, 200)
				if !called {
					t.Errorf("got no matching call of Read, want %+v with the timeout %v", tt.want, tt.wait)
				}
				if path != "/admin/digest" { // The digest has its own index.
					wantHeader(t, w, rest.HeaderIndex, "99")
				}
				wantHeader(t, w, rest.HeaderStaleness, "0")
			})
		}
	}
}

// readBodies has a valid body for every read that uses POST.
var readBodies = map[string]string{
	"/lookup":            `{"tokens":[1]}`,
	"/diagnose":          `{"tokens":[1]}`,
	"/query":             `{"model_name":"m","token_ids":[1]}`,
	"/health":            `{"instance_id":"a"}`,
	"/check_finish":      `{"event_id":"e"}`,
	"/query_instance":    `{"event_id":"e","ip":"10.0.0.1"}`,
	"/query_worker_info": `{"instance_id":"a"}`,
}

// withoutPins serves GET /pins for engines that have no pins.
func withoutPins(o *Options) {
	o.Pins = func(context.Context, string, time.Duration) ([]executor.Pin, error) { return nil, nil }
}

func TestRead_EveryRouteWaitsForConsistency(t *testing.T) {
	r := newRig(t, withoutPins)
	r.node.read = func(_ context.Context, read cluster.Read) (cluster.Freshness, error) {
		if read != (cluster.Read{}) {
			return cluster.Freshness{}, cluster.ErrStale
		}
		return cluster.Freshness{}, nil
	}
	doc := apidoc.Read(t, r.get("/openapi.json").Body.Bytes())
	doc.CheckReads(t, func(operation, query string) *httptest.ResponseRecorder {
		method, path := apidoc.Request(operation)
		return r.send(method, path+"?instance_id=a&"+query, readBodies[path])
	})
}

func TestRead_BadQuery(t *testing.T) {
	r := newRig(t)
	for _, tt := range []struct{ query, wantBody string }{
		{"consistency=strong", `{"type":"literal_error","loc":["query","consistency"],"msg":"Input should be ` +
			`'stale', 'bounded' or 'linearizable'","input":"strong","ctx":{"expected":"'stale', 'bounded' or ` +
			`'linearizable'"}}`},
		{"consistency=bounded",
			`{"type":"missing","loc":["query","max_staleness"],"msg":"Field required","input":null}`},
		{"consistency=linearizable&max_staleness=1s", `"value_error","loc":["query","max_staleness"]`},
		{"max_staleness=soon", `"time_delta_parsing","loc":["query","max_staleness"]`},
		{"max_staleness=-1s", `"time_delta_parsing","loc":["query","max_staleness"]`},
		{"min_index=x", `{"type":"int_parsing","loc":["query","min_index"],"msg":"Input should be a valid integer, ` +
			`unable to parse string as an integer","input":"x"}`},
		{"min_index=-1", `"greater_than_equal","loc":["query","min_index"]`},
		{"min_index=99999999999999999999", `"int_parsing","loc":["query","min_index"]`},
		{"timeout=1h", `"time_delta_parsing","loc":["query","timeout"]`},
		{"min_index=x&timeout=y&consistency=z", `"literal_error"`},
	} {
		for _, target := range []string{"/controller/key-stats", "/events", "/instances"} {
			t.Run(tt.query+target, func(t *testing.T) { wantResponse(t, r.get(target+"?"+tt.query), 422, tt.wantBody) })
		}
	}
	w := r.get("/events?min_index=x&timeout=y&consistency=z&limit=0")
	var e struct{ Detail []rest.Fault }
	mustDecode(t, w, 422, &e)
	wantEqual(t, "validation errors", len(e.Detail), 4)
}

func TestRead_NotFreshEnough(t *testing.T) {
	for _, tt := range []struct {
		name               string
		err                error
		wantCode, wantBody string
	}{
		{"behind", fmt.Errorf("%w: applied index 3, requested 9: %w", cluster.ErrStale, context.DeadlineExceeded),
			"stale", "requested 9"},
		{"timeout", context.DeadlineExceeded, "stale", ""},
		{"no leader", cluster.ErrNoLeader, "no_leader", ""},
		{"deposed", &cluster.NotLeaderError{Leader: cluster.Leader{NodeID: "n2", URL: "http://n2"}}, "not_leader", ""},
		{"stopped", cluster.ErrStopped, "stopping", ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := newRig(t)
			r.node.read = func(_ context.Context, read cluster.Read) (cluster.Freshness, error) {
				if read == (cluster.Read{}) {
					return cluster.Freshness{Index: 3, Staleness: cluster.StalenessUnknown}, nil
				}
				return cluster.Freshness{}, tt.err
			}
			w := r.get("/instances?consistency=linearizable")
			wantResponse(t, w, 503, `"code":"`+tt.wantCode+`"`, tt.wantBody)
			wantHeader(t, w, "Retry-After", "1")
			// The headers still contain what is known.
			wantHeader(t, w, rest.HeaderIndex, "3")
			wantEmptyHeader(t, w, rest.HeaderStaleness)
		})
	}
}

func TestHeaders_OnEveryResponse(t *testing.T) {
	r := newRig(t)
	for _, tt := range []struct{ method, target, body string }{
		{"GET", "/healthz", ""}, {"GET", "/nothing", ""}, {"GET", "/lookup", ""}, {"POST", "/lookup", "{"},
		{"POST", "/lookup/", ""},
		{"POST", "/clear", `{"instance_id":"a","location":"l"}`}, {"GET", "/metrics", ""}, {"GET", "/", ""},
		{"HEAD", "/readyz", ""},
	} {
		t.Run(tt.method+" "+tt.target, func(t *testing.T) {
			w := r.send(tt.method, tt.target, tt.body)
			wantHeader(t, w, rest.HeaderNode, "n1")
			wantHeader(t, w, rest.HeaderRole, "leader")
			wantHeader(t, w, rest.HeaderLeader, "http://n1:9000")
			wantHeader(t, w, rest.HeaderIndex, "7")
			wantHeader(t, w, rest.HeaderStaleness, "2")
		})
	}
	r.node.follows = true
	t.Run("no leader", func(t *testing.T) {
		w := r.get("/healthz")
		wantHeader(t, w, rest.HeaderRole, "candidate")
		wantEmptyHeader(t, w, rest.HeaderLeader)
	})
	t.Run("follower", func(t *testing.T) {
		r.node.leader = cluster.Leader{NodeID: "n2", URL: "http://n2:9000"}
		w := r.get("/healthz")
		wantHeader(t, w, rest.HeaderRole, "follower")
		wantHeader(t, w, rest.HeaderLeader, "http://n2:9000")
	})
}

func TestEvent_IDMayContainAnyCharacter(t *testing.T) {
	r := newRig(t)
	for _, id := range []string{
		"org/model", "/a", "a/", "a//b", "..", "../a", "a b", "a+b", "100%", "a%2Fb", "é", "a?b#c", "a;b=1",
		"\"a\"", "{id}",
	} {
		t.Run(id, func(t *testing.T) {
			r.state.Registry().CreateEvent(registry.EventCreate{ID: id, Kind: registry.CommandClear,
				Source: registry.Target{Instance: id, Location: "L"}, At: 10})
			w := r.get("/events/" + url.PathEscape(id))
			var got struct {
				ID string `json:"event_id"`
			}
			mustDecode(t, w, 200, &got)
			wantEqual(t, "event ID", got.ID, id)
		})
	}
}

// TestEvent_NotYetApplied tests that a replica catches up with the leader before it reports an event as missing. If it
// cannot catch up, it says that it does not know.
func TestEvent_NotYetApplied(t *testing.T) {
	r := newRig(t)
	var err error
	r.node.read = func(_ context.Context, read cluster.Read) (cluster.Freshness, error) {
		if read.Consistency == cluster.Linearizable && err == nil {
			r.state.Registry().CreateEvent(registry.EventCreate{ID: "new", Kind: registry.CommandClear, At: 10})
		} else if read.Consistency == cluster.Linearizable {
			return cluster.Freshness{}, err
		}
		return cluster.Freshness{}, nil
	}
	wantResponse(t, r.get("/events/new"), 200, `"event_id":"new"`)
	want(t, r.post("/check_finish", `{"event_id":"new"}`), 200, `{"status":"pending"}`)
	wantResponse(t, r.get("/events/other"), 404)
	err = cluster.ErrNoLeader
	wantResponse(t, r.get("/events/other"), 503)
	want(t, r.post("/check_finish", `{"event_id":"other"}`), 200, `{"status":"unknown"}`)
}

func TestEvents(t *testing.T) {
	r := newRig(t)
	reg := r.state.Registry()
	ref := registry.WorkerRef{Instance: "a", Worker: 1}
	reg.CreateEvent(registry.EventCreate{ID: "Clear/1", Kind: registry.CommandClear,
		Source: registry.Target{Instance: "a", Location: "L"}, At: 10})
	testutil.Must(t, reg.RunEvent(registry.EventRun{ID: "Clear/1", Workers: []registry.WorkerRef{ref}, At: 11}))
	testutil.Must(t, reg.FinishEvent(registry.EventFinish{ID: "Clear/1", State: registry.EventDone, NumTokens: 5,
		At: 12, Workers: []registry.WorkerOutcome{{WorkerRef: ref, State: registry.EventDone, NumTokens: 5}}}))
	reg.CreateEvent(registry.EventCreate{ID: "Move2", Kind: registry.CommandMove,
		Source: registry.Target{Instance: "a", Location: "L"}, Dest: registry.Target{Instance: "b", Location: "M"},
		At: 20})

	const first = `{"event_id":"Clear/1","kind":"clear","status":"done","source":{"instance_id":"a","location":"L"},` +
		`"num_tokens":5,"detail":"","created_us":10,"finished_us":12,` +
		`"workers":[{"instance_id":"a","worker_id":1,"status":"done","num_tokens":5,"error":""}]}`
	const second = `{"event_id":"Move2","kind":"move","status":"pending","source":{"instance_id":"a","location":"L"},` +
		`"destination":{"instance_id":"b","location":"M"},` +
		`"num_tokens":0,"detail":"","created_us":20,"finished_us":0,"workers":[]}`
	want(t, r.get("/events"), 200, `{"events":[`+second+`,`+first+`]}`)
	want(t, r.get("/events?limit=1"), 200, `{"events":[`+second+`],"more":true}`)
	want(t, r.get("/events?limit=1&offset=1"), 200, `{"events":[`+first+`]}`)
	want(t, r.get("/events?offset=2147483647"), 200, `{"events":[]}`)
	wantResponse(t, r.get("/events?limit=1001"), 422)
	want(t, r.get("/events?kind=clear"), 200, `{"events":[`+first+`]}`)
	want(t, r.get("/events?kind=move&status=pending"), 200, `{"events":[`+second+`]}`)
	want(t, r.get("/events?status=failed"), 200, `{"events":[]}`)
	wantResponse(t, r.get("/events?kind=explode&status="), 422)
	want(t, r.get("/events/Clear%2F1"), 200, first)
	want(t, r.get("/events/Clear/1"), 200, first)
	testutil.Must(t, reg.FinishEvent(registry.EventFinish{ID: "Move2", State: registry.EventDone, NumTokens: 8, At: 30,
		Confirm: &registry.Confirmation{Key: 4, Ranks: []int64{0}}}))
	wantResponse(t, r.get("/events/Move2"), 200, `"num_tokens":8,"confirmed":"awaited","detail":""`)
	reg.ApplyLivenessReport(registry.LivenessReport{At: 30 + 31_000_000})
	wantResponse(t, r.get("/events/Move2"), 200,
		`"confirmed":"unconfirmed","detail":"instance \"b\" has not reported the moved chunks`)
	wantResponse(t, r.get("/events/nope"), 404, `"code":"unknown_event"`)
	want(t, r.post("/check_finish", `{"event_id":"Clear/1"}`), 200, `{"status":"done"}`)
	want(t, r.post("/check_finish", `{"event_id":"Move2"}`), 200, `{"status":"done"}`)
	want(t, r.post("/check_finish", `{"event_id":""}`), 200, `{"status":"unknown"}`)
}

func TestInstances(t *testing.T) {
	r := newRig(t)
	want(t, r.get("/instances"), 200, `{"instances":[]}`)
	r.register("a", 1)
	r.register("a", 0)
	r.admit("a", 1, "LocalCPUBackend", 1, 2)
	want(t, r.get("/instances"), 200, `{"instances":[{"instance_id":"a","key_count":2,"workers":[`+
		`{"worker_id":1,"ip":"127.0.0.1","port":8001,"peer_init_url":"127.0.0.1:7000","liveness":"alive",`+
		`"sync_state":"none","sync_failures":0,"registration_time":1700000000.25,"last_heartbeat_time":1700000000.25,`+
		`"key_count":2,"locations":[{"location":"LocalCPUBackend","key_count":2,"gaps":0,"lossy":false,`+
		`"numbered":false}]},`+
		`{"worker_id":0,"ip":"127.0.0.1","port":8000,"peer_init_url":"127.0.0.1:7000","liveness":"alive",`+
		`"sync_state":"none","sync_failures":0,"registration_time":1700000000.25,"last_heartbeat_time":1700000000.25,`+
		`"key_count":0,"locations":[]}]}]}`)
}

func TestQueryWorkerInfo_Order(t *testing.T) {
	r := newRig(t)
	for _, w := range []struct {
		instance string
		worker   int64
	}{{"b", 1}, {"b", 0}, {"a", 7}, {"a", 3}} {
		r.register(w.instance, w.worker)
	}
	for _, tt := range []struct{ name, body, want string }{
		{"one instance by rank", `{"instance_id":"b"}`, "b0 b1"},
		{"empty list of workers", `{"instance_id":"b","worker_ids":[]}`, "b0 b1"},
		{"requested order", `{"instance_id":"b","worker_ids":[1,0,1,9]}`, "b1 b0 b1"},
		{"all in order of registration", `{"instance_id":"all"}`, "b1 b0 a7 a3"},
		{"all with a filter", `{"instance_id":"all","worker_ids":[3,1]}`, "b1 a3"},
		{"empty instance ID", `{"instance_id":""}`, ""},
		{"unknown instance", `{"instance_id":"c","worker_ids":null}`, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := r.post("/query_worker_info", tt.body)
			var a struct {
				Infos []struct {
					Instance string `json:"instance_id"`
					Worker   int64  `json:"worker_id"`
				} `json:"worker_infos"`
			}
			mustDecode(t, w, 200, &a)
			var got []string
			for _, i := range a.Infos {
				got = append(got, fmt.Sprint(i.Instance, i.Worker))
			}
			wantEqual(t, "workers", strings.Join(got, " "), tt.want)
		})
	}
	wantResponse(t, r.post("/query_worker_info", `{"instance_id":"b","worker_ids":[18446744073709551616]}`), 400)
}

func TestSeconds_AlwaysAFraction(t *testing.T) {
	for us, want := range map[rest.Seconds]string{
		0: "0.0", 1_700_000_000_000_000: "1700000000.0", 1_700_000_000_123_456: "1700000000.123456",
	} {
		b, err := json.Marshal(us)
		if err != nil || string(b) != want {
			t.Errorf("%d microseconds: got %s, want %s", us, b, want)
		}
	}
}

func TestAdmin_Status(t *testing.T) {
	r := newRig(t)
	r.register("a", 0)
	r.admit("a", 0, "L", 1, 2, 3)
	r.node.status = cluster.Status{
		NodeID: "n1", Role: "leader", Term: 2, Leader: cluster.Leader{NodeID: "n1", URL: "http://n1:9000"},
		CommitIndex: 8, AppliedIndex: 7, LastSnapshotIndex: 5, LogBytes: 4096, FormatLevel: 2,
		Nodes: []cluster.NodeStatus{{
			NodeID: "n1", PeerAddr: "127.0.0.1:9400", URL: "http://n1:9000", Voter: true, Role: "leader",
			Reachable: new(true), LastContactMS: new(int64(0)), AppliedIndex: new(uint64(7)), Lag: new(uint64(1)),
			Version: "1.2", FormatLevel: 99,
		}},
	}
	r.node.identity = cluster.Identity{NodeID: "n1", ClusterID: "c1", PeerAddr: "10.0.0.1:9400", URL: "http://n1:9000"}
	want(t, r.get("/admin/status"), 200, `{"node_id":"n1","role":"leader","term":2,"leader":{"node_id":"n1",`+
		`"url":"http://n1:9000"},"commit_index":8,"applied_index":7,"last_snapshot_index":5,"log_bytes":4096,`+
		`"format_level":2,`+
		`"nodes":[{"node_id":"n1","peer_addr":"127.0.0.1:9400","url":"http://n1:9000","voter":true,"role":"leader",`+
		`"reachable":true,"last_contact_ms":0,"applied_index":7,"lag":1,"version":"1.2","format_level":99}],`+
		`"workers":1,"keys":3,"servers":0,"chunk_size":0,"cluster_id":"c1","peer_addr":"10.0.0.1:9400",`+
		`"url":"http://n1:9000",`+
		`"plane":"engines","ports":{"engines":0,"mp_servers":0},"hash":{"mode":"fixed","chunk_size":256,`+
		`"chunk_sizes":[256],"candidates":1,"profiles":[{"name":"builtin@0","chunk_size":256,"in_use":true,"hits":0,`+
		`"last_hit_us":0,"instances":[],"instance_count":0}]},"problems":[{"code":"few_replicas","detail":`+
		`"no fault tolerance: every write needs 1 of 1 replicas",`+
		`"advice":"run three replicas to tolerate the loss of one: docs/operating.md",`+
		`"urgent":false},{"code":"plugin_missing","detail":"engine a: the engine plugin is not active, so vLLM can `+
		`give wrong answers","advice":"install kvctrl-lmcache in vLLM's environment on every node of the engine, and `+
		`restart it. If VLLM_PLUGINS is set, it must include kvctrl_lmcache","urgent":false}]}`)
}

func TestAdmin_Snapshot(t *testing.T) {
	r := newRig(t)
	r.node.status.LastSnapshotIndex = 5
	want(t, r.post("/admin/snapshot", ""), 200, `{"last_snapshot_index":5}`)
	want(t, r.post("/admin/snapshot", "{}"), 200, `{"last_snapshot_index":5}`)
	r.node.snapshot = func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() }
	w := r.post("/admin/snapshot?timeout=1ms", "")
	wantResponse(t, w, 503)
	r.node.snapshot = func(context.Context) error { return cluster.ErrStopped }
	wantResponse(t, r.post("/admin/snapshot", ""), 503)
}

// TestAdmin_Digest tests that the response has the digest's index, which can be later than the applied index at the
// start of the request.
func TestAdmin_Digest(t *testing.T) {
	r := newRig(t)
	r.register("a", 0)
	r.admit("a", 0, "L", 1, 2, 3)
	w := r.get("/admin/digest")
	want(t, w, 200, `{"index":8,"digest":"`+r.state.Registry().Digest().String()+`"}`)
	wantHeader(t, w, rest.HeaderIndex, "8")
}

func TestHealthChecks(t *testing.T) {
	r := newRig(t)
	want(t, r.get("/healthz"), 200, `{"status":"alive"}`)
	want(t, r.get("/readyz"), 200, `{"status":"ready"}`)
	r.node.ready = errors.New("catching up")
	w := r.get("/readyz")
	want(t, w, 503, `{"detail":"catching up","code":"not_ready"}`)
	wantHeader(t, w, "Retry-After", "1")
}
