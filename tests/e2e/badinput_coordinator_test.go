package e2e

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// badKey is the format of an LMCache key in JSON. Its arguments are the hash and kv_rank.
const badKey = `{"chunk_hash_hex":"%s","model_name":"m","kv_rank":%s}`

// mpBodies are the endpoints of a coordinator that have a body, with a valid one for each.
var mpBodies = []struct{ method, path, body, firstField string }{
	{"POST", "/instances", `{"ip":"127.0.0.1","http_port":1}`, "ip"},
	{"PUT", "/config/chunk-size", `{"chunk_size":16}`, "chunk_size"},
	{"POST", "/events", `{"batches":[]}`, "batches"},
	{"POST", "/directory/lookup", `{"model_name":"m","world_size":1,"token_ids":[1]}`, ""},
	{"POST", "/directory/match", `{"model_name":"m","world_size":1,"token_ids":[1]}`, "model_name"},
	{"PUT", "/quota/tenant", `{"limit_gb":1}`, "limit_gb"},
	{"PUT", "/quota/config", `{"default_limit_gb":1}`, "default_limit_gb"},
	{"POST", "/cache/pins", `{"model_name":"m","world_size":1,"token_ids":[1]}`, "model_name"},
	{"DELETE", "/cache/pins", `{"model_name":"m","world_size":1,"token_ids":[1]}`, "model_name"},
	{"POST", "/cache/delete", `{"instance_id":"good","model_name":"m","world_size":1,"token_ids":[1]}`, "instance_id"},
	{"POST", "/cache/prefetches", `{"instance_id":"good","model_name":"m","world_size":1,"token_ids":[1]}`,
		"instance_id"},
	{"POST", "/admin/forget", `{"instance_id":"nobody"}`, "instance_id"},
}

// badForMP returns requests that a coordinator has to refuse.
func badForMP() (list []badRequest) {
	for _, p := range mpBodies {
		name := p.method + " " + p.path
		add := func(what, contentType, body string) {
			list = append(list, badRequest{
				name: name + ": " + what, method: p.method, path: p.path, contentType: contentType, body: body,
			})
		}
		inner := strings.TrimSuffix(p.body, "}") // to which a case can add a field
		add("broken JSON", "", inner)
		add("no body", "", "")
		add("a list", "", "["+p.body+"]")
		add("null", "", "null")
		add("a word", "", "hello")
		add("two objects", "", p.body+p.body)
		add("invalid UTF-8", "", inner+",\"x\":\"\xff\xfe\"}")
		add("UTF-16", "", "\xff\xfe{\x00}\x00")
		add("half a surrogate pair", "", inner+`,"x":"\ud800"}`)
		add("lists inside each other", "", inner+`,"x":`+strings.Repeat("[", 100_000)+strings.Repeat("]", 100_000)+"}")
		add("as text", "text/plain", p.body)
		add("as a form", "application/x-www-form-urlencoded", "a=1")
		if p.firstField != "" {
			for _, value := range []string{`{"a":{}}`, `[[]]`, `-1`, `1e400`} {
				if p.firstField != "batches" || value != "[[]]" {
					add("its first field is "+value, "", inner+`,"`+p.firstField+`":`+value+"}")
				}
			}
		}
	}
	long := strings.Repeat("x", 1025)
	good := fmt.Sprintf(badKey, strings.Repeat("ab", 32), "16777472")
	// batch returns a valid report with one key. more is appended to the batch, and overrides fields of the same name.
	batch := func(key, more string) string {
		return `{"batches":[{"instance_id":"bad","incarnation":1,"seq":1,"event_type":"store","tier":"l2",` +
			`"backend":"fs","entries":[{"key":` + key + `,"size_bytes":1}]` + more + `}]}`
	}
	// Values beyond every limit. TestRecorded_ResponsesMatchLMCache checks how each field is rejected.
	for _, q := range []struct{ method, path, body string }{
		{"POST", "/instances", `{"ip":"127.0.0.1","http_port":9223372036854775808}`},
		{"POST", "/instances", `{"ip":"127.0.0.1","http_port":-9223372036854775809}`},
		{"POST", "/instances", `{"ip":"127.0.0.1","http_port":1,"chunk_size":9223372036854775808}`},
		{"POST", "/instances", `{"ip":"127.0.0.1","http_port":1,"instance_id":"` + long + `"}`},
		{"POST", "/instances", `{"ip":"` + long + `","http_port":1}`},
		{"POST", "/instances",
			`{"ip":"127.0.0.1","http_port":1,"metadata":{"a":"` + strings.Repeat("x", 64<<10) + `"}}`},
		{"POST", "/events", batch(good, `,"seq":9223372036854775808`)},
		{"POST", "/events", batch(good, `,"seq":4611686018427387904`)},
		{"POST", "/events", batch(good, `,"incarnation":9223372036854775808`)},
		{"POST", "/events", batch(good, `,"instance_id":"`+long+`"`)},
		{"POST", "/events", batch(good, `,"backend":"`+long+`"`)},
		{"POST", "/events", batch(good, `,"entries":[7]`)},
		{"POST", "/events", batch(good, `,"entries":null`)},
		{"POST", "/events", batch(fmt.Sprintf(badKey, strings.Repeat("ab", 65), "1"), "")},
		{"POST", "/events", batch(fmt.Sprintf(badKey, "ab", "9223372036854775808"), "")},
		{"POST", "/events", batch(`{"chunk_hash_hex":"ab","model_name":"`+long+`","kv_rank":1}`, "")},
		{"POST", "/directory/lookup", `{"model_name":"m","world_size":99999999999999999999}`},
		{"POST", "/directory/match", `{"model_name":"m","world_size":1,"token_ids":[4294967296]}`},
		{"POST", "/directory/match", `{"model_name":"m","world_size":1,"tokens_b64":"YWJj"}`},
		{"PUT", "/quota/tenant", `{"limit_gb":8589934592}`},
		{"PUT", "/quota/tenant", `{"limit_gb":NaN}`},
		{"PUT", "/quota/" + long, `{"limit_gb":1}`},
		{"GET", "/directory/keys?offset=9223372036854775808", ""},
		{"GET", "/instances?consistency=sometimes", ""},
		{"GET", "/%00", ""},
		{"PUT", "/instances/%00%ff/heartbeat", ""},
		{"PATCH", "/instances", "{}"},
	} {
		name := fmt.Sprintf("%s %.40s %.60s", q.method, q.path, q.body)
		list = append(list, badRequest{name: name, method: q.method, path: q.path, body: q.body})
	}
	return list
}

// TestBadInput_Coordinator sends invalid requests to a coordinator. Each must be refused promptly and with an
// explanation, must change nothing, and must not delay other clients.
func TestBadInput_Coordinator(t *testing.T) {
	t.Parallel()
	r := Start(t, Options{Coordinator: true, Args: []string{"--instance-timeout", "600"}})
	c := newClient(t, r)
	mp := newBadServer(t)
	mp.register(t, c, "good")
	if status, answer, err := c.do(http.MethodPut, "/config/chunk-size", []byte(`{"chunk_size":16}`)); err != nil ||
		status != http.StatusOK {
		t.Fatalf("chunk size: %d %s %v", status, answer, err)
	}
	before, shown := c.mustDigest(t), shownByMP(t, c)
	unchanged := func(t *testing.T) {
		t.Helper()
		now, shownNow := c.mustDigest(t), shownByMP(t, c)
		// The index may advance, because linearizable reads also write entries.
		digestChanged := now.Index == before.Index && now.Digest != before.Digest
		if digestChanged || shownNow != shown {
			t.Errorf("the state has changed: digest %s at index %d, %s at index %d\nwas %s\nis  %s", before.Digest,
				before.Index, now.Digest, now.Index, shown, shownNow)
		}
		before, shown = now, shownNow
	}
	closeSlowBodies := slowBodies(t, r)
	for i, q := range badForMP() {
		t.Run(q.name, func(t *testing.T) {
			began := time.Now()
			q.rejected(t, c)
			if took := time.Since(began); took > requestTimeout {
				t.Errorf("refused after %v", took)
			}
			if i%20 == 0 || t.Failed() {
				unchanged(t)
			}
		})
	}
	t.Run("a body of 40 MB beside heartbeats", func(t *testing.T) { largeBeside(t, c) })
	unchanged(t)
	closeSlowBodies()
	t.Run("servers", func(t *testing.T) { mp.answers(t, c) })
	status, answer, err := c.do(http.MethodPut, "/instances/good/heartbeat", nil)
	if err != nil || status != http.StatusOK {
		t.Errorf("heartbeat after bad input: %d %s %v", status, answer, err)
	}
	if code := r.Terminate(); code != 0 {
		t.Errorf("SIGTERM ended the replica with exit code %d, want 0", code)
	}
	wantNoFaults(t, r)
}

// shownByMP returns what a coordinator shows of its state.
func shownByMP(t *testing.T, c *client) string {
	t.Helper()
	var all strings.Builder
	for _, path := range []string{
		"/instances", "/quota", "/quota/config", "/cache/pins", "/directory/keys", "/events",
	} {
		status, answer, err := c.do(http.MethodGet, path, nil)
		if err != nil || status != http.StatusOK {
			t.Fatalf("GET %s: %d %s %v", path, status, answer, err)
		}
		all.Write(answer)
	}
	return all.String()
}

// rejected sends the request, and checks that it gets a 4xx response with an explanation in LMCache's format.
func (q badRequest) rejected(t *testing.T, c *client) {
	t.Helper()
	req, err := http.NewRequest(q.method, c.r.URL(""), strings.NewReader(q.body))
	if err != nil {
		t.Fatal(err)
	}
	req.URL.Opaque = q.path
	req.Header.Set("Content-Type", "application/json")
	if q.contentType != "" {
		req.Header.Set("Content-Type", q.contentType)
	}
	resp, err := c.http.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	answer, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	isClientError := resp.StatusCode >= 400 && resp.StatusCode <= 499
	hasSensibleSize := len(answer) >= 10 && len(answer) <= 64<<10
	isExplained := strings.Contains(string(answer), `"detail"`) || strings.Contains(string(answer), `"error"`)
	if !isClientError || !hasSensibleSize || !isExplained {
		t.Errorf("answered %d %.500s", resp.StatusCode, answer)
	}
}

// slowBodies starts 300 requests whose bodies never arrive, and returns a function that closes their connections.
func slowBodies(t *testing.T, r *Replica) (closeAll func()) {
	var conns []net.Conn
	for i := range 300 {
		conn, err := net.DialTimeout("tcp", addr(r.Ports.REST), 5*time.Second)
		if err != nil {
			t.Fatal(err)
		}
		conns = append(conns, conn)
		path := []string{"/events", "/instances", "/directory/lookup"}[i%3]
		if _, err := fmt.Fprintf(conn,
			"POST %s HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: 1000\r\n\r\n{",
			path); err != nil {
			t.Fatal(err)
		}
	}
	return func() {
		for _, conn := range conns {
			conn.Close()
		}
	}
}

// largeBeside posts a large report whose last entry is invalid, and checks that heartbeats succeed while it is parsed.
func largeBeside(t *testing.T, c *client) {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	answered, worst := 0, time.Duration(0)
	go func() { // ends with ctx
		defer close(done)
		for ctx.Err() == nil {
			began := time.Now()
			status, answer, err := c.do(http.MethodPut, "/instances/good/heartbeat", nil)
			if err != nil || status != http.StatusOK {
				t.Errorf("heartbeat: %d %s %v", status, answer, err)
			}
			answered, worst = answered+1, max(worst, time.Since(began))
			<-time.After(5 * time.Millisecond)
		}
	}()
	size := 40 << 20
	if raceEnabled { // which makes reading it thirty times as slow
		size = 8 << 20
	}
	entry := `{"key":` + fmt.Sprintf(badKey, strings.Repeat("ab", 32), "16777472") + `,"size_bytes":1},`
	body := `{"batches":[{"instance_id":"bad","incarnation":1,"seq":1,"event_type":"store","tier":"l2",` +
		`"backend":"fs","entries":[` + strings.Repeat(entry, size/len(entry)) + `7]}]}`
	patient := *c
	patient.http = &http.Client{Timeout: 10 * time.Minute} // for the race detector on a busy machine
	status, answer, err := patient.do(http.MethodPost, "/events", []byte(body))
	if err != nil || status != http.StatusUnprocessableEntity || len(answer) > 64<<10 {
		t.Errorf("answered %d %.300s %v", status, answer, err)
	}
	cancel()
	<-done
	t.Logf("%d heartbeats, the slowest took %v", answered, worst)
	if answered < 10 {
		t.Errorf("%d heartbeats were answered meanwhile", answered)
	}
}

// badServer is an MP server with invalid responses.
type badServer struct {
	http *httptest.Server
	say  atomic.Pointer[http.HandlerFunc] // writes the response to a command
	asks atomic.Int64                     // commands received
	led  atomic.Int64                     // requests that followed a redirect
}

func newBadServer(t *testing.T) *badServer {
	s := &badServer{}
	s.http = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/elsewhere" {
			s.led.Add(1)
			return
		}
		switch r.URL.Path {
		case "/healthcheck", "/status", "/metrics", "/lmc_version": // background probes
			return
		}
		s.asks.Add(1)
		_, _ = io.Copy(io.Discard, r.Body) // net/http notices a disconnect only after the body is read.
		if say := s.say.Load(); say != nil {
			(*say)(w, r)
		}
	}))
	t.Cleanup(s.http.Close)
	return s
}

func (s *badServer) register(t *testing.T, c *client, id string) {
	t.Helper()
	host, port, err := net.SplitHostPort(s.http.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	status, answer, err := c.do(http.MethodPost, "/instances",
		[]byte(fmt.Sprintf(`{"instance_id":%q,"ip":%q,"http_port":%s}`, id, host, port)))
	if err != nil || status != http.StatusOK {
		t.Fatalf("registration: %d %s %v", status, answer, err)
	}
}

// answers sends a command for each kind of invalid response. The client must get an error that names the server, and
// the server must get the command only once.
func (s *badServer) answers(t *testing.T, c *client) {
	long := strings.Repeat("x", 64<<10)
	for name, say := range map[string]http.HandlerFunc{
		"HTML": func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprint(w, "<html><body>It works!</body></html>")
		},
		"nothing": func(w http.ResponseWriter, r *http.Request) {},
		"another type": func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprint(w, `{"request_id":7,"chunks":"many"}`)
		},
		"a long error": func(w http.ResponseWriter, r *http.Request) { w.WriteHeader(500); fmt.Fprint(w, long) },
		"a redirect": func(w http.ResponseWriter, r *http.Request) {
			http.Redirect(w, r, "/elsewhere", http.StatusTemporaryRedirect)
		},
		"less than promised": func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Length", "1000")
			fmt.Fprint(w, `{`)
		},
		"no end": func(w http.ResponseWriter, r *http.Request) {
			for {
				if _, err := fmt.Fprint(w, long); err != nil {
					return
				}
			}
		},
		"a closed connection": func(w http.ResponseWriter, r *http.Request) { panic(http.ErrAbortHandler) },
		"no answer":           func(w http.ResponseWriter, r *http.Request) { <-r.Context().Done() },
	} {
		t.Run(name, func(t *testing.T) {
			s.say.Store(&say)
			asked, began := s.asks.Load(), time.Now()
			timeout := "30s"
			if name == "no answer" {
				timeout = "1s"
			}
			status, answer, err := c.do(http.MethodPost, "/cache/prefetches?timeout="+timeout,
				[]byte(`{"instance_id":"good","model_name":"m","world_size":1,"token_ids":[1,2,3]}`))
			blamesServer := status == http.StatusBadGateway || status == http.StatusGatewayTimeout
			if err != nil || !blamesServer || len(answer) > 8<<10 || !strings.Contains(string(answer), "good") {
				t.Errorf("answered %d %.500s %v, want 502 or 504 that names the server", status, answer, err)
			}
			Eventually(t, readyTimeout, "the request at the server", func() error {
				if s.asks.Load() == asked {
					return errors.New("it has not arrived")
				}
				return nil
			})
			if n := s.asks.Load() - asked; n != 1 || s.led.Load() != 0 {
				t.Errorf("the server was asked %d times, and %d times elsewhere", n, s.led.Load())
			}
			if took := time.Since(began); took > requestTimeout {
				t.Errorf("answered after %v", took)
			}
			if status, _, err := c.do(http.MethodPut, "/instances/good/heartbeat", nil); err != nil ||
				status != http.StatusOK {
				t.Errorf("heartbeat: %d %v", status, err)
			}
		})
	}
}
