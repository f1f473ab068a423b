package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// fakeReplica answers requests from a table of bodies by path, and records the requests.
type fakeReplica struct {
	*httptest.Server
	got    []string
	leader string // whom it names, unless there is a body for /admin/status
}

func startReplica(t *testing.T, status int, bodies map[string]string) *fakeReplica {
	t.Helper()
	r := &fakeReplica{leader: "n1"}
	r.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if _, own := bodies[req.URL.Path]; !own && req.Method == http.MethodGet {
			switch req.URL.Path {
			case "/admin/status": // what every command looks at first
				fmt.Fprintf(w, `{"node_id":"n","cluster_id":"c","leader":{"node_id":%q},"workers":1,`+
					`"plane":"engines","ports":{"engines":%s}}`, r.leader, portOf(r.URL))
				return
			case "/instances": // and those that remove something
				_, _ = io.WriteString(w, `{"instances":[]}`)
				return
			}
		}
		b, err := io.ReadAll(req.Body)
		if err != nil {
			t.Error(err)
		}
		r.got = append(r.got, req.Method+" "+req.URL.RequestURI()+" "+string(b))
		body, ok := bodies[req.URL.Path]
		if !ok {
			t.Errorf("unexpected path %s", req.URL.Path)
		}
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(status)
		_, _ = io.WriteString(w, body)
	}))
	t.Cleanup(r.Close)
	return r
}

func portOf(url string) string { return url[strings.LastIndexByte(url, ':')+1:] }

// kvctrld runs a command line and returns its exit code and what it printed.
func kvctrld(args ...string) (code int, stdout, stderr string) {
	var out, errs bytes.Buffer
	code = runWith(context.Background(), args, &out, &errs)
	return code, out.String(), errs.String()
}

// deadAddr is an address that refuses connections.
func deadAddr(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	return "http://" + l.Addr().String()
}

func TestVerbs(t *testing.T) {
	const done = `{"event_id":"E1","num_tokens":512}`
	for _, tt := range []struct {
		name  string
		args  []string
		path  string
		body  string
		asked string // what the request holds
		shown []string
	}{
		{"lookup keeps the order", []string{"lookup", "--tokens", "0..2"}, "/lookup",
			`{"event_id":"x","layout_info":{"zz":["LocalCPUBackend",512],"aa":["LocalDiskBackend",256]}}`,
			`{"tokens":[0,1,2]}`, []string{"zz        LocalCPUBackend   512\naa        LocalDiskBackend  256"}},
		{"lookup without a hit", []string{"lookup", "--tokens", "1"}, "/lookup", `{"event_id":"x","layout_info":{}}`,
			`[1]`, []string{"no engine holds"}},
		{"lookup of one instance", []string{"lookup", "--tokens", "1", "--instance", "i"}, "/lookup",
			`{"layout_info":{"other":["L",256]}}`, `"instance_id":"i"`, []string{`engine "i" does not hold`}},
		{"lookup raw", []string{"lookup", "--tokens", "1", "--json"}, "/lookup", `{"layout_info":{}}`, `[1]`,
			[]string{`{"layout_info":{}}`}},
		{"clear", []string{"clear", "i"}, "/clear", done, `"location":"LocalCPUBackend"`,
			[]string{"cleared 512 tokens (operation E1)"}},
		{"clear of a location", []string{"clear", "i/LocalDiskBackend"}, "/clear", done,
			`"instance_id":"i","location":"LocalDiskBackend"`, nil},
		{"pin", []string{"pin", "i", "--tokens", "5"}, "/pin", done, `"tokens":[5]`, []string{"pinned 512"}},
		{"compress", []string{"compress", "i", "--tokens", "5"}, "/compress", done, `"method":"cachegen"`,
			[]string{"compressed 512"}},
		{"decompress", []string{"decompress", "i", "--tokens", "5", "--method", "m"}, "/decompress", done,
			`"method":"m"`, []string{"decompressed 512"}},
		{"move", []string{"move", "a", "b/LocalDiskBackend", "--tokens", "5", "--copy"}, "/move", done,
			`"new_position":["b","LocalDiskBackend"],"old_position":["a","LocalCPUBackend"],"should_copy":true,` +
				`"tokens":[5]`, []string{"copied 512"}},
		{"own event id", []string{"clear", "i", "--event-id", "mine"}, "/clear", done, `"event_id":"mine"`, nil},
		{"not waited for", []string{"clear", "i", "--wait=false"}, "/clear", `{"event_id":"E1"}`, `/clear?wait=false `,
			[]string{"operation E1 is in progress"}},
		{"deadline", []string{"clear", "i", "--deadline", "90s"}, "/clear", done, `/clear?timeout=1m30s `,
			[]string{"cleared 512"}},
		{"lookup of an age", []string{"lookup", "--tokens", "1", "--max-staleness", "250ms"}, "/lookup",
			`{"layout_info":{}}`, `/lookup?max_staleness=250ms `, nil},
		{"lookup of what is committed", []string{"lookup", "--tokens", "1", "--consistency", "linearizable"}, "/lookup",
			`{"layout_info":{}}`, `/lookup?consistency=linearizable `, nil},
		{"health", []string{"health", "i"}, "/health", `{"error_codes":{"0":0,"1":-1001}}`, `"instance_id":"i"`,
			[]string{"1       -1001"}},
		{"health by rank", []string{"health", "i"}, "/health", `{"error_codes":{"10":0,"2":0}}`, `"i"`,
			[]string{"2       0 (ok)\n10      0 (ok)"}},
		{"check-finish", []string{"check-finish", "E1"}, "/check_finish", `{"status":"done"}`, `"event_id":"E1"`,
			[]string{"done"}},
		{"workers", []string{"workers", "a b"}, "/controller/workers", `{"workers":[{"instance_id":"a b",` +
			`"worker_id":1,"ip":"1.2.3.4","port":5,"peer_init_url":null,"registration_time":0.5,"key_count":7}]}`,
			"instance_id=a+b", []string{"a b", "1.2.3.4:5", "1970-01-01T00:00:00.500Z", "7"}},
		{"instances", []string{"instances"}, "/instances", `{"instances":[{"instance_id":"i",` +
			`"workers":[{"worker_id":0,"liveness":"alive","sync_state":"none","locations":[{"location":"L",` +
			`"key_count":3,"gaps":1,"lossy":true}]},{"worker_id":1,"liveness":"suspect","sync_state":"unrepaired",` +
			`"sync_failures":2}]}]}`,
			"GET", []string{"alive", "yes", "suspect", "unrepaired (2 failed)"}},
		{"instances that need attention", []string{"instances"}, "/instances", `{"instances":[{"instance_id":"i",` +
			`"workers":[{"worker_id":0,"liveness":"alive","rival":"h:2"},{"worker_id":1,"liveness":"alive",` +
			`"unregistered":true}]}]}`,
			"GET", []string{"alive (duplicate ID at h:2)", "alive (not registered)"}},
		{"a worker that is not registered", []string{"workers"}, "/controller/workers",
			`{"workers":[{"instance_id":"i","ip":"","port":0,"unregistered":true}]}`, "GET",
			[]string{"- (not registered)"}},
		{"events", []string{"events"}, "/events", `{"events":[{"event_id":"E1","kind":"clear","status":"done",` +
			`"num_tokens":5,"created_us":1000,"finished_us":31000,"source":{"instance_id":"i","location":"L"}}]}`,
			"GET", []string{"E1", "clear", "i/L ", "done", "1970-01-01T00:00:00.001Z", " 30ms"}},
		{"a move that has arrived", []string{"events", "E1"}, "/events/E1", `{"event_id":"E1","kind":"move",` +
			`"status":"done","confirmed":"confirmed","source":{"instance_id":"a","location":"L"},` +
			`"destination":{"instance_id":"b","location":"M"}}`,
			"GET", []string{"E1: move on a/L -> b/M: done", "instance b has reported the chunks"}},
		{"events in capitals", []string{"events", "--kind", "MOVE", "--status", "Timed-Out", "--limit", "'5'"},
			"/events", `{"events":[]}`, "/events?kind=move&limit=5&status=timed_out ", nil},
		{"consistency in capitals", []string{"lookup", "--tokens", "1", "--consistency", "Linearizable"}, "/lookup",
			`{"layout_info":{}}`, `/lookup?consistency=linearizable `, nil},
		{"seconds", []string{"clear", "i", "--deadline", "90", "--timeout", "200"}, "/clear", done,
			`/clear?timeout=1m30s `, nil},
		{"a switch in words", []string{"clear", "i", "--wait=No"}, "/clear", `{"event_id":"E1"}`,
			`/clear?wait=false `, nil},
		{"events of a kind", []string{"events", "--kind", "move", "--status", "failed", "--limit", "5"}, "/events",
			`{"events":[]}`, "/events?kind=move&limit=5&status=failed ", []string{"CREATED"}},
		{"a move", []string{"events"}, "/events", `{"events":[{"event_id":"E1","kind":"move","confirmed":"awaited",` +
			`"source":{"instance_id":"a","location":"L"},"destination":{"instance_id":"b","location":"M"}}]}`, "GET",
			[]string{"a/L -> b/M", " awaited "}},
		{"names that are commands to a terminal", []string{"events"}, "/events",
			`{"events":[{"event_id":"a\nb\tc\u001b[31m \"d\" é"}]}`, "GET", []string{`a\nb\tc\x1b[31m "d" é `}},
		{"one event", []string{"events", "E1"}, "/events/E1", `{"event_id":"E1","kind":"clear","status":"partial",` +
			`"detail":"words","workers":[{"instance_id":"i","worker_id":0,"status":"failed","error":"why"}]}`,
			"GET", []string{"partial", "words", "why"}},
		{"join", []string{"join", "--node-id", "n3", "--peer-addr", "h3:9400", "--url", "h3:9000/"}, "/admin/join",
			`{"node_id":"n3","voter":false,"changed":true}`,
			`{"node_id":"n3","peer_addr":"h3:9400","url":"http://h3:9000","voter":true}`,
			[]string{`node "n3" joined the cluster and becomes a voter once it has caught up`}},
		{"join without a vote", []string{"join", "--node-id", "n3", "--peer-addr", "h3:9400", "--url", "http://h3:9000",
			"--no-vote"}, "/admin/join", `{"node_id":"n3","voter":false,"changed":true}`,
			`"voter":false`, []string{"node \"n3\" joined the cluster\n"}},
		{"join by the replica's own URL", []string{"join", "--node-id", "n3", "--peer-addr", "h3:9400"}, "/admin/join",
			`{"node_id":"n3","voter":true,"changed":true}`,
			`{"node_id":"n3","peer_addr":"h3:9400","voter":true}`, nil},
		{"join again", []string{"join", "--node-id", "n3", "--peer-addr", "h3:9400", "--url", "http://h3:9000"},
			"/admin/join", `{"node_id":"n3","voter":true,"changed":false}`, "n3", []string{"nothing changed"}},
		{"forget", []string{"forget", "i"}, "/admin/forget", `{"instance_id":"i","workers":[0,1]}`,
			`{"instance_id":"i"}`, []string{`removed instance "i": worker 0, 1`}},
		{"leave", []string{"leave", "n3"}, "/admin/leave", `{"node_id":"n3"}`, `{"force":false,"node_id":"n3"}`,
			[]string{`node "n3" has left`}},
		{"leave by force", []string{"leave", "n3", "--force"}, "/admin/leave", `{"node_id":"n3"}`, `"force":true`, nil},
		{"transfer", []string{"transfer"}, "/admin/transfer", `{"leader":{"node_id":"n2"}}`, `{}`,
			[]string{`node "n2" is the leader`}},
		{"transfer to one", []string{"transfer", "n2"}, "/admin/transfer", `{"leader":{"node_id":"","url":""}}`,
			`"node_id":"n2"`, []string{"not known yet"}},
		{"snapshot", []string{"snapshot"}, "/admin/snapshot", `{"last_snapshot_index":9}`, "POST", []string{"index 9"}},
		{"status", []string{"status"}, "/admin/status", `{"node_id":"n1","cluster_id":"c9","term":2,` +
			`"commit_index":10,"leader":{"node_id":"n1"},"nodes":[{"node_id":"n1","voter":true,"role":"leader",` +
			`"reachable":true,"applied_index":8},{"node_id":"n2","role":"follower","reachable":false,` +
			`"last_contact_ms":70},{"node_id":"n3"},{"node_id":"n4","role":"follower","joining":true,` +
			`"applied_index":1,"lag":7}],"workers":3,"keys":4,"problems":[{"detail":"it hangs","advice":"restart it",` +
			`"urgent":true},{"detail":"later","advice":"wait"}]}`,
			"GET", []string{"leader", "follower (non-voting)", "unreachable for 70ms", "unknown",
				"follower (catching up)",
				" 7 ", "Cluster: c9, leader n1",
				"1 problem\n! it hangs\n    restart it\n" +
					"1 notice\n- later\n    wait\n", "3 workers, 4 keys"}},
		{"status in an upgrade", []string{"status"}, "/admin/status", `{"node_id":"n1","leader":{"node_id":"n1"},` +
			`"format_level":1,"nodes":[{"node_id":"n1","version":"0.2.0","format_level":2},{"node_id":"n2",` +
			`"format_level":1}]}`,
			"GET", []string{"0.2.0", "0.2.0    2\n", "-        1\n",
				"Format level: 1 (held back by n2)"}},
		{"status after it", []string{"status"}, "/admin/status",
			`{"node_id":"n1","leader":{"node_id":"n1"},"format_level":2,"nodes":[{"node_id":"n1","format_level":2}]}`,
			"GET", []string{"Format level: 2\n"}},
		{"status of a finder", []string{"status"}, "/admin/status",
			`{"node_id":"n1","leader":{"node_id":"n1"},"hash":{"mode":"auto","chunk_size":256,"profiles":[` +
				`{"name":"builtin@seed=0","chunk_size":256,"in_use":true,"hits":12,"last_hit_us":1700000000000000,` +
				`"instances":["a","b","c","d","e","f","g","h","i"],"instance_count":11},` +
				`{"name":"xxhash@seed=0","chunk_size":64,"in_use":false,"hits":1,"last_hit_us":1600000000000000,` +
				`"instances":[],"instance_count":0}]}}`,
			"GET", []string{"Hash profile: auto; lookups on n1 have had hits with these profiles:", "builtin@seed=0",
				"  12 ", "a, b, c, d, e, f, g, h and 3 more", "xxhash@seed=0 (inactive)"}},
		{"status of a finder that has found nothing", []string{"status"}, "/admin/status",
			`{"node_id":"n1","leader":{"node_id":"n1"},"hash":{"mode":"auto","chunk_size":256,"profiles":[]}}`,
			"GET", []string{"auto, chunk size 256; no lookup on n1 has had a hit yet"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := startReplica(t, 200, map[string]string{tt.path: tt.body})
			code, out, errs := kvctrld(append(tt.args, "--addr", r.URL)...)
			if code != 0 {
				t.Fatalf("exit %d: %s", code, errs)
			}
			if len(r.got) != 1 || !strings.Contains(r.got[0], tt.asked) {
				t.Errorf("asked %q, want %q in it", r.got, tt.asked)
			}
			for _, want := range tt.shown {
				if !strings.Contains(out, want) {
					t.Errorf("printed\n%s\nwant %q in it", out, want)
				}
			}
		})
	}
}

func TestStatus_OfWhoHasLeft(t *testing.T) {
	r := startReplica(t, 200,
		map[string]string{
			"/admin/status": `{"node_id":"n1","leader":{"node_id":"n1"},"nodes":[{"node_id":"n1"}],"problems":[]}`,
		})
	code, out, errs := kvctrld("status", "--addr", r.URL+","+deadAddr(t))
	if code != 0 || !strings.Contains(out, "If it has left the cluster") {
		t.Errorf("exit %d: %s%s", code, out, errs)
	}
}

// TestStatus_LagOfWhoIsLost: older replicas go on telling the lag of its last report.
func TestStatus_LagOfWhoIsLost(t *testing.T) {
	r := startReplica(t, 200, map[string]string{"/admin/status": `{"leader":{"node_id":"n1"},"commit_index":8,` +
		`"nodes":[{"node_id":"n2","voter":true,"reachable":false,"applied_index":8,"lag":0}]}`})
	_, out, _ := kvctrld("status", "--addr", r.URL)
	if !strings.Contains(strings.Join(strings.Fields(out), " "), " 8 - unreachable") {
		t.Errorf("it says\n%s", out)
	}
}

func TestHealth_OfNobody(t *testing.T) {
	r := startReplica(t, 200, map[string]string{"/health": `{"error_codes":{}}`})
	code, _, errs := kvctrld("health", "i", "--addr", r.URL)
	if code != 1 || !strings.Contains(errs, `no engine "i" is registered`) {
		t.Errorf("exit %d: %s", code, errs)
	}
}

// Every command carries an id made by the client, so that asking another replica
// cannot carry it out twice.
func TestCommands_CarryAnEventID(t *testing.T) {
	r := startReplica(t, 200, map[string]string{"/clear": `{"event_id":"E","num_tokens":1}`})
	for range 2 {
		if code, _, errs := kvctrld("clear", "i", "--addr", r.URL); code != 0 {
			t.Fatal(errs)
		}
	}
	ids := map[string]bool{}
	for _, g := range r.got {
		var body struct {
			ID string `json:"event_id"`
		}
		if err := json.Unmarshal([]byte(g[strings.Index(g, "{"):]), &body); err != nil {
			t.Fatal(err)
		}
		if !strings.HasPrefix(body.ID, "Clear") {
			t.Errorf("event id %q", body.ID)
		}
		ids[body.ID] = true
	}
	if len(ids) != 2 {
		t.Errorf("ids %v, want two different", ids)
	}
}

func TestClient_NextAddress(t *testing.T) {
	good := startReplica(t, 200,
		map[string]string{"/clear": `{"event_id":"E","num_tokens":1}`, "/lookup": `{"layout_info":{}}`})
	away := startReplica(t, 503, map[string]string{"/clear": `{"detail":"no leader","code":"no_leader"}`,
		"/lookup": `{"detail":"no leader","code":"no_leader"}`})
	away.leader = ""
	refusing := startReplica(t, 404,
		map[string]string{"/clear": `{"detail":"no worker of instance \"i\"","code":"unknown_instance"}`})
	for _, tt := range []struct {
		name string
		addr string
		code int
		text string
	}{
		{"the first is down", deadAddr(t) + "," + good.URL, 0, ""},
		{"the first has no leader", away.URL + "," + good.URL, 0, ""},
		{"who does not answer is named", hungUp(t) + "," + refusing.URL, 1, "no response"},
		{"a refusal is final", refusing.URL + "," + good.URL, 1, `no worker of instance "i" (404 unknown_instance)`},
		{"nobody", deadAddr(t) + "," + deadAddr(t), 1, "connection refused"},
		{"no leader anywhere", away.URL, 1, "no leader (503 no_leader)"},
		{"no address", " , ", 2, "no address"},
		{"no URL", "http://", 2, "want a URL"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			code, _, errs := kvctrld("clear", "i", "--addr", tt.addr)
			if code != tt.code || !strings.Contains(errs, tt.text) {
				t.Errorf("exit %d, %q; want %d with %q", code, errs, tt.code, tt.text)
			}
		})
	}
}

// TestClient_NoLeaderAnywhere: each would wait some seconds for one, so only one is asked.
func TestClient_NoLeaderAnywhere(t *testing.T) {
	refusal := map[string]string{"/clear": `{"detail":"no leader","code":"no_leader"}`}
	first, second := startReplica(t, 503, refusal), startReplica(t, 503, refusal)
	first.leader, second.leader = "", ""
	code, _, errs := kvctrld("clear", "i", "--addr", first.URL+","+second.URL)
	if code != 1 || len(first.got) != 1 || len(second.got) != 0 || !strings.Contains(errs, "no leader") {
		t.Errorf("exit %d, %s; asked %q and %q", code, errs, first.got, second.got)
	}
}

// hungUp returns an address at which every connection is closed.
func hungUp(t *testing.T) string {
	t.Helper()
	s := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }))
	t.Cleanup(s.Close)
	return s.URL
}

// TestClient_Words: an error is reported once, and in a readable form.
func TestClient_Words(t *testing.T) {
	dead := deadAddr(t)
	if _, _, errs := kvctrld("status", "--addr", dead); strings.Count(errs, strings.TrimPrefix(dead, "http://")) != 1 {
		t.Errorf("nobody there: %q", errs)
	}
	bad := startReplica(t, 422, map[string]string{"/lookup": `{"detail":[{"type":"missing","loc":["query",` +
		`"max_staleness"],"msg":"Field required","input":null},{"type":"int_type","loc":["body","tokens",0],` +
		`"msg":"Not so\u001b[2J","input":null}]}`})
	if code, _, errs := kvctrld("lookup", "--tokens", "1", "--addr", bad.URL); code != 1 ||
		errs != "kvctrld: "+"query max_staleness: Field required; body tokens 0: Not so\\x1b[2J (422)\n" {
		t.Errorf("exit %d, %q", code, errs)
	}
	hold := make(chan struct{})
	slow := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if req.URL.Path != "/admin/status" {
			<-hold
		}
		_, _ = io.WriteString(w, `{"cluster_id":"c","leader":{"node_id":"n1"}}`)
	}))
	defer slow.Close()
	defer close(hold)
	// Although one replica certainly did nothing, the other one may have carried it out.
	away := startReplica(t, 503, map[string]string{"/clear": `{"detail":"no leader","code":"no_leader"}`})
	if _, _, errs := kvctrld("clear", "i", "--timeout", "5s", "--addr", slow.URL+","+away.URL); !strings.Contains(errs,
		"it may still run") {
		t.Errorf("%q", errs)
	}
	if _, _, errs := kvctrld("clear", "i", "--addr", dead+","+away.URL); strings.Contains(errs, "may still run") {
		t.Errorf("%q", errs)
	}
	limited := startReplica(t, 429, map[string]string{"/clear": `{"detail":"not so often","code":"too_often"}`})
	if _, _, errs := kvctrld("clear", "i", "--timeout", "5s", "--addr",
		slow.URL+","+limited.URL); !strings.Contains(errs, "it may still run") {
		t.Errorf("%q", errs)
	}
	missing := startReplica(t, 404, map[string]string{"/clear": `{"detail":"no such location","code":"no_location"}`})
	for addr, named := range map[string]bool{dead: false, limited.URL: false, missing.URL: true} {
		_, _, errs := kvctrld("clear", "i", "--event-id", "mine", "--addr", addr)
		if strings.Contains(errs, `operation "mine"`) != named {
			t.Errorf("%q, want the event: %v", errs, named)
		}
	}
	code, _, errs := kvctrld("clear", "i", "--event-id", "mine", "--timeout", "5s", "--addr", slow.URL)
	if code != 1 || errs != "kvctrld: operation \"mine\": "+slow.URL+
		": no response within 5s; it may still run, and kvctrld events shows its outcome\n" {
		t.Errorf("exit %d, %q", code, errs)
	}
}

func TestStatus_NoLeaderIsAFailure(t *testing.T) {
	r := startReplica(t, 200, map[string]string{"/admin/status": `{"leader":{"node_id":"","url":""},"nodes":[]}`})
	for _, args := range [][]string{{"status"}, {"status", "--json"}} {
		code, out, errs := kvctrld(append(args, "--addr", r.URL)...)
		if code != 1 || !strings.Contains(errs, "no leader") ||
			len(args) == 1 && !strings.Contains(out, "has not joined a cluster yet") {
			t.Errorf("%v: exit %d, %q, %q", args, code, out, errs)
		}
	}
}

// TestClient_TLS: the client presents a certificate to replicas that require one.
func TestClient_TLS(t *testing.T) {
	url, files := startTLS(t, `{"event_id":"E","num_tokens":1}`)
	cert, key := files.cert, files.key
	t.Setenv("KVCTRL_CACERT", files.ca)
	for _, tt := range []struct {
		args []string
		code int
		text string
	}{
		{[]string{"--cert", cert, "--key", key}, 0, ""},
		{nil, 1, "certificate required"},
		{[]string{"--cert", cert}, 2, "must be set together"},
		{[]string{"--cacert", key}, 2, "contains no certificate"},
		{[]string{"--cacert", "/nonexistent"}, 2, "/nonexistent"},
		{[]string{"--cert", key, "--key", key}, 2, "with key"},
	} {
		code, _, errs := kvctrld(append([]string{"clear", "i", "--addr", url}, tt.args...)...)
		if code != tt.code || !strings.Contains(errs, tt.text) {
			t.Errorf("%v: exit %d, %q; want %d with %q", tt.args, code, errs, tt.code, tt.text)
		}
	}
}

// startTLS starts a server that returns one answer to clients with a certificate from the
// same CA as its own.
func startTLS(t *testing.T, answer string) (url string, files tlsFiles) {
	t.Helper()
	ca := testcert.New(t, "test")
	files.ca = ca.File
	files.cert, files.key = ca.Leaf()
	security, err := files.config()
	if err != nil {
		t.Fatal(err)
	}
	r := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, answer)
	}))
	r.TLS = &tls.Config{Certificates: security.Certificates, ClientCAs: security.RootCAs,
		ClientAuth: tls.RequireAndVerifyClientCert}
	r.Config.ErrorLog = log.New(io.Discard, "", 0)
	r.StartTLS()
	t.Cleanup(r.Close)
	return r.URL, files
}

func TestCommandLine_Faults(t *testing.T) {
	for _, tt := range []struct {
		args []string
		code int
		text string
	}{
		{[]string{"lookup", "--tokens", "x"}, 2, `token "x"`},
		{[]string{"lookup", "--tokens", "3..1"}, 2, "FIRST..LAST"},
		{[]string{"lookup", "--tokens", "0..99999999"}, 2, "more than"},
		{[]string{"lookup", "--tokens", "@/nonexistent"}, 2, "nonexistent"},
		{[]string{"lookup", "--tokens", "[1,"}, 2, "tokens"},
		{[]string{"lookup"}, 2, "[tokens text] is required; see kvctrld lookup --help"},
		{[]string{"move", "a", "--tokens", "1"}, 2,
			"missing argument TO[/LOCATION]; usage: kvctrld move FROM"},
		{[]string{"status", "extra"}, 2, "extra"},
		{[]string{"join"}, 2, `"node-id", "peer-addr" not set`},
		{[]string{"join", "--node-id", "a", "--peer-addr", "b:1", "--url", "ftp://c"}, 2,
			"--url: \"ftp://c\", want a URL"},
		{[]string{"leave"}, 2, "missing argument NODE"},
		{[]string{"transfer", "a", "b"}, 2, `unexpected argument "b"`},
		{[]string{"serve", "--nope"}, 2, "--nope"},
		{[]string{"serve", "prot=1"}, 2, `unknown setting "prot" (did you mean "port"`},
		{[]string{"simulate", "--pull", "a,b"}, 2, "want one of each"},
		{[]string{"simulate", "--pull", "http://a:1"}, 2, `--pull is "http://a:1", want host:port`},
		{[]string{"bench", "events", "--reply", "a"}, 2, `--reply is "a", want host:port`},
		{[]string{"bench", "lookup", "--addr", "https://a:1"}, 2, "want http://host:port"},
		{[]string{"bench", "trace", "x", "--drain"}, 2, "--drain and --warm need --restart-every"},
		{[]string{"bench", "trace", "x", "--restart-every", "1m"}, 2, "--restart-every needs --memory-only"},
		{[]string{"bench", "trace", "x", "--time-unit", "h"}, 2, `--time-unit is "h", want auto, s, ms`},
		{[]string{"backup"}, 2, "missing argument FILE"},
		{[]string{"nonsense"}, 2, "nonsense"},
		{[]string{"clear", "i", "--wait", "no"}, 2, "as in --flag=false"},
		{[]string{"status", "--adr", "x"}, 2, "unknown flag: --adr (did you mean --addr?)"},
		{[]string{"status", "-addr", "x"}, 2, "did you mean --addr"},
		{[]string{"events", "--limit", "many"}, 2, `--limit is "many", want an integer`},
		{[]string{"status", "--timeout", "soon"}, 2, `--timeout is "soon", want a duration such as 30s`},
		{[]string{"join", "--node-id", "a", "--peer-addr", "http://b:1"}, 2,
			`--peer-addr is "http://b:1", want host:port`},
		{[]string{"bench", "lookup", "--tokens", "2k"}, 2, `--tokens is "2k", want integers`},
		{[]string{"remove"}, 2, "leave"},
	} {
		code, _, errs := kvctrld(tt.args...)
		if code != tt.code || !strings.Contains(errs, tt.text) {
			t.Errorf("%q: exit %d, %q; want %d with %q", tt.args, code, errs, tt.code, tt.text)
		}
	}
}

func TestVersion(t *testing.T) {
	for _, args := range []string{"version", "--version"} {
		code, out, _ := kvctrld(args)
		if code != 0 || !strings.Contains(out, "format levels 1 to ") || !strings.Contains(out, "go1.") {
			t.Errorf("%s: exit %d: %s", args, code, out)
		}
	}
}

// TestWhatPeopleTryFirst: the words of similar programs lead somewhere.
func TestWhatPeopleTryFirst(t *testing.T) {
	r := startReplica(t, 200,
		map[string]string{
			"/admin/status": `{"node_id":"n1","cluster_id":"c9","leader":{"node_id":"n1"},"nodes":[{"node_id":"n1"}]}`,
		})
	for _, word := range []string{"members", "peers", "nodes"} {
		if code, out, errs := kvctrld(word, "--addr", r.URL); code != 0 || !strings.Contains(out, "Cluster: c9") {
			t.Errorf("%s: exit %d, %s%s", word, code, out, errs)
		}
	}
	for word, hint := range map[string]string{
		"start": "serve", "run": "serve", "find": "lookup", "get": "lookup", "remove": "leave", "lokup": "lookup",
		"leader": "status",
	} {
		if code, _, errs := kvctrld(word); code != exitConfig || !strings.Contains(errs, " "+hint) {
			t.Errorf("%s: exit %d, %s; want %s in it", word, code, errs, hint)
		}
	}
}

// TestTargets: an instance's id may contain anything, slashes too.
func TestTargets(t *testing.T) {
	const known = "org/model 7%2F/é"
	asked := make(chan string, 9)
	r := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if req.URL.Path == "/admin/status" {
			_, _ = io.WriteString(w, "{}")
			return
		}
		if req.URL.Path == "/controller/workers" {
			if req.URL.Query().Get("instance_id") != known {
				w.WriteHeader(http.StatusNotFound)
			}
			return
		}
		b, _ := io.ReadAll(req.Body)
		asked <- string(b)
		_, _ = io.WriteString(w, `{"event_id":"E","num_tokens":1}`)
	}))
	defer r.Close()
	for arg, want := range map[string]string{
		known:                       `"instance_id":"` + known + `","location":"LocalCPUBackend"`,
		known + "/LocalDiskBackend": `"instance_id":"` + known + `","location":"LocalDiskBackend"`,
		known + "/local_disk":       `"instance_id":"` + known + `","location":"local_disk"`,
		known + "/mine":             `"instance_id":"` + known + `","location":"mine"`,
		"i/mine":                    `"instance_id":"i","location":"mine"`,
		"i":                         `"instance_id":"i","location":"LocalCPUBackend"`,
	} {
		if code, _, errs := kvctrld("clear", arg, "--addr", r.URL); code != 0 {
			t.Errorf("%s: %s", arg, errs)
		} else if got := <-asked; !strings.Contains(got, want) {
			t.Errorf("%s: asked %s, want %s", arg, got, want)
		}
	}
	code, _, errs := kvctrld("clear", "a/b", "--addr", deadAddr(t))
	if code != 1 || !strings.Contains(errs, "refused") {
		t.Errorf("without a replica: exit %d, %s", code, errs)
	}
}

// TestLookup_SaysWhy: a miss comes with its reason, and with what explains it.
func TestLookup_SaysWhy(t *testing.T) {
	r := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"layout_info":{},"miss":"short_prompt"}`)
	}))
	defer r.Close()
	_, out, _ := kvctrld("lookup", "--tokens", "1", "--addr", r.URL)
	if !strings.Contains(out, "short_prompt") || !strings.Contains(out, "kvctrld diagnose") {
		t.Errorf("%s", out)
	}
}

// TestCommands_OfNothing: a command that found nothing to do has failed, and says why.
func TestCommands_OfNothing(t *testing.T) {
	const nothing = `{"event_id":"E1","num_tokens":0}`
	r := startReplica(t, 200, map[string]string{"/pin": nothing, "/move": nothing, "/compress": nothing,
		"/decompress": nothing, "/clear": nothing,
		"/diagnose": `{"reasons":[{"code":"short_prompt","detail":"it is shorter than a chunk","advice":"ask for ` +
			`more"}]}`})
	for args, done := range map[string]string{
		"pin a": "pinned", "move a b --copy": "copied", "move a b": "moved", "compress a": "compressed",
		"decompress a": "decompressed",
	} {
		code, out, errs := kvctrld(append(strings.Fields(args), "--tokens", "1", "--addr", r.URL)...)
		if code != 1 || out != "" ||
			!strings.Contains(errs, done+" 0 tokens (operation E1): it is shorter than a chunk. ask for more") {
			t.Errorf("%s: exit %d, %s%s", args, code, out, errs)
		}
		if asked := r.got[len(r.got)-1]; !strings.Contains(asked, `"instance_id":"a"`) {
			t.Errorf("%s: asked %s", args, asked)
		}
	}
	if code, _, errs := kvctrld("clear", "a", "--addr", r.URL); code != 0 { // it is as empty as it should be
		t.Errorf("clear: exit %d, %s", code, errs)
	}
	url, _ := startCoordinator(t, map[string]string{
		"GET /directory/models": `{"models":[{"model_name":"m","world_size":1}]}`,
		"POST /cache/pins":      `{"requested":0,"status":"pinned"}`,
		"DELETE /cache/pins":    `{"requested":0,"status":"unpinned"}`,
		"POST /cache/delete":    `{"requested":0}`, "POST /cache/prefetches": `{"request_id":"","chunks":0}`})
	for _, args := range []string{"pin", "unpin", "delete mp-0", "prefetch mp-0"} {
		code, out, errs := kvctrld(append(strings.Fields(args), "--tokens", "1", "--addr", url)...)
		if code != 1 || out != "" || !strings.Contains(errs, "shorter than a chunk") {
			t.Errorf("%s: exit %d, %s%s", args, code, out, errs)
		}
	}
	url, _ = startCoordinator(t, map[string]string{
		"GET /directory/models":        `{"models":[{"model_name":"m","world_size":1}]}`,
		"POST /cache/prefetches":       `{"request_id":"r","chunks":2}`,
		"GET /cache/prefetches/mp-0/r": `{"status":"completed","found_keys":0,"total_keys":2}`})
	for _, args := range []string{"prefetch mp-0", "prefetch mp-0 --json"} {
		code, out, errs := kvctrld(append(strings.Fields(args), "--tokens", "1", "--addr", url)...)
		if code != 1 || out != "" || !strings.Contains(errs, "nothing was loaded: mp-0") {
			t.Errorf("%s: exit %d, %s%s", args, code, out, errs)
		}
	}
}
