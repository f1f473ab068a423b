package e2e

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// badRequest is a request and the error it must get.
type badRequest struct {
	name         string
	method, path string
	contentType  string // defaults to JSON
	body         string
	status       int
	words        string // in the answer's body
}

// noContentType is a badRequest.contentType that omits the header.
const noContentType = "-"

// badRequests returns a few requests of each kind, to check that the process survives them with its state unchanged.
// The tests of httpapi and TestVectors check how each field of each endpoint is refused.
func badRequests() []badRequest {
	const clear, location = `{"instance_id":"good","location":"LocalCPUBackend"}`, `"location":"LocalCPUBackend"`
	large := strings.Repeat("x", maxBadBody)
	return []badRequest{
		{name: "no body", method: "POST", path: "/lookup", status: 422, words: "Field required"},
		{name: "broken JSON", method: "POST", path: "/clear", body: clear[:len(clear)-1], status: 422,
			words: "json_invalid"},
		{name: "first field is a number", method: "POST", path: "/clear", body: `{"instance_id":7}`, status: 422,
			words: `"instance_id"`},
		{name: "as text", method: "POST", path: "/clear", contentType: "text/plain", body: clear, status: 422,
			words: "model_attributes_type"},
		{name: "a type that is none", method: "POST", path: "/lookup", contentType: ";;;", body: `{"tokens":[1]}`,
			status: 422, words: "model_attributes_type"},
		{name: "gzip", method: "POST", path: "/lookup", contentType: "application/gzip", body: "\x1f\x8b\x08",
			status: 400, words: "compressed with gzip"},
		{name: "too large", method: "POST", path: "/clear", body: clear[:len(clear)-1] + `,"x":"` + large + `"}`,
			status: 413, words: "--max-body"},
		{name: "too large for a lookup", method: "POST", path: "/lookup", body: `{"tokens":[1],"x":"` + large + `"}`,
			status: 413, words: "--max-body"},
		{name: "invalid UTF-8", method: "POST", path: "/lookup", body: "\xff\xfe{\x00\"\x00", status: 400,
			words: "not valid UTF-8"},
		{name: "MessagePack", method: "POST", path: "/lookup", body: "\x81\xa6tokens\x93\x01\x02\x03", status: 400,
			words: "not valid UTF-8"},
		{name: "zeros", method: "POST", path: "/lookup", body: strings.Repeat("\x00", 1000), status: 422,
			words: "json_invalid"},
		{name: "a number of 5000 digits", method: "POST", path: "/lookup",
			body: `{"tokens":[` + strings.Repeat("9", 5000) + `]}`, status: 400, words: "digits"},
		{name: "5000 objects inside each other", method: "POST", path: "/lookup",
			body: strings.Repeat(`{"tokens":`, 5_000), status: 400, words: "nested arrays and objects"},
		{name: "5000 bad tokens", method: "POST", path: "/lookup",
			body: `{"tokens":[` + strings.Repeat(`"x",`, 5000) + `1]}`, status: 422, words: "int_parsing"},
		{name: "an index to come", method: "POST", path: "/lookup?min_index=999999999&timeout=50ms",
			body: `{"tokens":[1]}`, status: 503, words: "stale"},
		{name: "a timeout below nothing", method: "POST", path: "/clear?timeout=-1s", body: clear, status: 422,
			words: "timeout"},
		{name: "wait perhaps", method: "POST", path: "/clear?wait=perhaps", body: clear, status: 422,
			words: "bool_parsing"},
		{name: "an instance without a name", method: "POST", path: "/clear",
			body: `{"instance_id":"",` + location + `}`, status: 404, words: "unknown_instance"},
		{name: "an instance of 2000 bytes", method: "POST", path: "/clear",
			body: `{"instance_id":"` + large[:2000] + `",` + location + `}`, status: 422, words: "at most 1024"},
		{name: "an event id of 129 bytes", method: "POST", path: "/clear",
			body: `{"event_id":"` + large[:129] + `",` + clear[1:], status: 422, words: "at most 128"},
		{name: "an event id of another command", method: "POST", path: "/clear",
			body: `{"event_id":"used",` + clear[1:], status: 409, words: "choose a new id"},
		{name: "an event id with other tokens", method: "POST", path: "/pin",
			body: `{"event_id":"used","tokens":[1],` + clear[1:], status: 409, words: "choose a new id"},
		{name: "a move of unequal ranks", method: "POST", path: "/move",
			body: `{"old_position":["good","LocalCPUBackend"],"new_position":["pair","LocalCPUBackend"]}`, status: 409,
			words: "the same number on both sides"},
		{name: "a move onto itself", method: "POST", path: "/move",
			body: `{"old_position":["pair","LocalCPUBackend"],"new_position":["pair","LocalCPUBackend"]}`, status: 409,
			words: "are both"},
		{name: "a move to a worker without P2P", method: "POST", path: "/move",
			body:   `{"old_position":["good","LocalDiskBackend"],"new_position":["good","LocalCPUBackend"]}`,
			status: 409, words: "peer_init_url"},
		{name: "a worker id beyond 64 bits", method: "POST", path: "/query_worker_info",
			body: `{"instance_id":"good","worker_ids":[99999999999999999999]}`, status: 400,
			words: "does not fit in 64 bits"},
		{name: "events: limit 1001", method: "GET", path: "/events?limit=1001", contentType: noContentType,
			status: 422, words: "less than or equal to 1000"},
		{name: "events: a path upwards", method: "GET", path: "/events/..%2f..%2fetc%2fpasswd",
			contentType: noContentType, status: 404, words: "unknown_event"},
		{name: "threads: an id of letters", method: "GET", path: "/threads?thread_id=main", contentType: noContentType,
			status: 422, words: "int_parsing"},
		{name: "periodic threads: an unknown level", method: "GET", path: "/periodic-threads?level=highest",
			contentType: noContentType, status: 400, words: "highest"},
		{name: "periodic threads: an unknown one", method: "GET", path: "/periodic-threads/lost",
			contentType: noContentType, status: 404, words: "lost"},
		{name: "path: upwards", method: "GET", path: "/../../etc/passwd", contentType: noContentType, status: 404,
			words: "Not Found"},
		{name: "path: a zero byte", method: "GET", path: "/%00", contentType: noContentType, status: 404,
			words: "Not Found"},
		{name: "path: 8000 bytes", method: "GET", path: "/" + large[:8000], contentType: noContentType, status: 404,
			words: "Not Found"},
		{name: "path: uploaded code", method: "POST", path: "/run_script", body: `print("hello")`, status: 404,
			words: "Not Found"},
		{name: "path: snapshot by GET", method: "GET", path: "/admin/snapshot", contentType: noContentType,
			status: 405, words: "Method Not Allowed"},
		{name: "method: TRACE", method: "TRACE", path: "/lookup", status: 405},
		{name: "method: BREW", method: "BREW", path: "/lookup", status: 405},
	}
}

func badREST(t *testing.T, b *badInputEnv) {
	for _, r := range badRequests() {
		b.try(t, r.name, func(t *testing.T) { r.check(t, b) })
	}
	b.try(t, "a client that leaves before the answer", func(t *testing.T) { b.leaveEarly(t) })
}

func (r badRequest) check(t *testing.T, b *badInputEnv) {
	t.Helper()
	req, err := http.NewRequest(r.method, b.r.URL(""), strings.NewReader(r.body))
	if err != nil {
		t.Fatal(err)
	}
	req.URL.Opaque = r.path // Send the path without cleaning or escaping it.
	switch r.contentType {
	case "":
		req.Header.Set("Content-Type", "application/json")
	case noContentType:
	default:
		req.Header.Set("Content-Type", r.contentType)
	}
	resp, err := b.c.http.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	answer, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	if resp.StatusCode != r.status || !strings.Contains(string(answer), r.words) {
		t.Errorf("answered %d %s, want %d with %q", resp.StatusCode, shorten(string(answer), 500), r.status, r.words)
	}
	if len(answer) > 64<<10 {
		t.Errorf("the error has %d bytes", len(answer))
	}
	if resp.Header.Get("X-Kvctrl-Node") == "" {
		t.Error("no header X-Kvctrl-Node")
	}
	if r.status == http.StatusMethodNotAllowed && resp.Header.Get("Allow") == "" {
		t.Error("405 without Allow")
	}
	if r.status == http.StatusServiceUnavailable && resp.Header.Get("Retry-After") == "" {
		t.Error("503 without Retry-After")
	}
	if r.method == http.MethodHead || !strings.HasPrefix(resp.Header.Get("Content-Type"), "application/json") {
		return
	}
	var problem struct {
		Detail any `json:"detail"`
	}
	if err := json.Unmarshal(answer, &problem); err != nil {
		t.Errorf("answered %s: %v", shorten(string(answer), 500), err)
	}
}

// leaveEarly disconnects while its lookup waits for a log index that never comes.
func (b *badInputEnv) leaveEarly(t *testing.T) {
	t.Helper()
	req, err := http.NewRequest(http.MethodPost, b.r.URL("/lookup?min_index=999999999&timeout=20s"),
		strings.NewReader(`{"tokens":[1]}`))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := contextWithCancel(t)
	wrote := make(chan struct{})
	trace := &httptrace.ClientTrace{WroteRequest: func(httptrace.WroteRequestInfo) { close(wrote) }}
	failed := make(chan error, 1)
	go func() { // ends with ctx
		resp, err := b.c.http.Do(req.WithContext(httptrace.WithClientTrace(ctx, trace)))
		if err == nil {
			resp.Body.Close()
		}
		failed <- err
	}()
	<-wrote
	cancel()
	if err := <-failed; err == nil {
		t.Error("a request with nothing to answer was answered")
	}
}

// badWorkers sends commands to workers that have invalid responses or addresses. The commands are recorded as
// operations, and nothing else may change.
func badWorkers(t *testing.T, b *badInputEnv) {
	const location = simworker.LocalCPU
	unused := FreePorts(t, 1)
	for _, c := range []struct {
		name   string
		worker simworker.Options
		script simworker.Scripted
		status int
		words  string
	}{
		{name: "silent", script: simworker.Scripted{Silent: true}, status: 504, words: "did not respond"},
		{name: "not there", worker: simworker.Options{Port: unused, Deaf: true}, status: 504, words: "unreachable"},
		{name: "answers with an error", script: simworker.Scripted{Message: &lmcache.ErrorMsg{Error: "out of order"}},
			status: 502, words: "out of order"},
		{name: "answers with a long error",
			script: simworker.Scripted{Message: &lmcache.ErrorMsg{Error: strings.Repeat("ä", 100_000)}},
			status: 502, words: "ää"},
		{name: "answers another command", script: simworker.Scripted{Message: &lmcache.PinWorkerRetMsg{NumTokens: 5}},
			status: 502, words: "PinWorkerRetMsg"},
		{name: "answers a count below zero",
			script: simworker.Scripted{Message: &lmcache.ClearWorkerRetMsg{NumTokens: -5}}, status: 502, words: "-5"},
		{name: "answers no bytes", script: simworker.Scripted{Raw: []byte{}}, status: 502, words: "bad_answer"},
		{name: "answers garbage", script: simworker.Scripted{Raw: []byte("\xc1\xc1\xc1")}, status: 502,
			words: "bad_answer"},
		{name: "answers half a message", script: simworker.Scripted{Raw: []byte("\x82\xa4type")}, status: 502,
			words: "bad_answer"},
		{name: "answers a megabyte of zeros", script: simworker.Scripted{Raw: make([]byte, 1<<20)}, status: 502,
			words: "bad_answer"},
	} {
		b.tryCommitting(t, c.name, func(t *testing.T) {
			c.worker.Instance = "bad"
			w := b.worker(t, c.worker)
			w.Script("*", c.script)
			patience := requestTimeout // long enough for a worker that responds, even on a busy machine
			if c.status == http.StatusGatewayTimeout {
				patience = 300 * time.Millisecond
			}
			body := map[string]any{"instance_id": "bad", "location": location}
			status, answer, err := b.c.post("/clear?timeout="+patience.String(), body)
			// On a busy machine, connecting can take all of that time.
			for err == nil && patience < requestTimeout && !strings.Contains(string(answer), c.words) &&
				strings.Contains(string(answer), "nothing was sent") {
				patience *= 2
				status, answer, err = b.c.post("/clear?timeout="+patience.String(), body)
			}
			if err != nil {
				t.Fatal(err)
			}
			if status != c.status || !strings.Contains(string(answer), c.words) {
				t.Errorf("answered %d %s, want %d with %q", status, shorten(string(answer), 500), c.status, c.words)
			}
			if len(answer) > 8<<10 {
				t.Errorf("the error has %d bytes", len(answer))
			}
			var said struct {
				EventID string `json:"event_id"`
				Status  string `json:"status"`
			}
			if err := json.Unmarshal(answer, &said); err != nil {
				t.Fatal(err)
			}
			if e, known, err := b.c.event(said.EventID); err != nil || !known || e.Status != said.Status ||
				e.Status == "done" {
				t.Errorf("answered event %q as %s; /events says %v %+v: %v", said.EventID, said.Status, known, e, err)
			}
			began := time.Now()
			status, answer, err = b.c.post("/health?timeout=300ms", map[string]any{"instance_id": "bad"})
			if err != nil || (status != 200 && status != 504) {
				t.Errorf("health is answered %d %s: %v", status, answer, err)
			}
			if took := time.Since(began); took > requestTimeout {
				t.Errorf("health took %s with a timeout of 300ms", took)
			}
			b.leave(t, w)
			b.recordBaseline(t)
		})
	}
	// Addresses to which no command can be sent.
	for _, c := range []struct {
		name string
		ip   string
		port int64
	}{
		{"an address of words", "not an address", 9}, {"an address without a host", "", 9},
		{"an address with a port", "127.0.0.1:80", 9}, {"port 0", "127.0.0.1", 0},
		{"port 70000", "127.0.0.1", 70000}, {"a port below zero", "127.0.0.1", -1},
		{"a port of 63 bits", "127.0.0.1", 1<<63 - 1},
		{"an address of brackets", "[[]]", 9}, {"an address with a zero byte", "127.0.0.1\x00", 9},
		{"a path", "/etc/passwd", 9},
	} {
		b.tryCommitting(t, c.name, func(t *testing.T) {
			a := b.asker(t, b.r.ReplyAddr())
			m, err := a.ask([]byte{},
				lmcache.Append(nil, &lmcache.RegisterMsg{InstanceID: "bad", IP: c.ip, Port: c.port}))
			if err != nil {
				t.Fatal(err)
			}
			if _, ok := m.(*lmcache.RegisterRetMsg); !ok {
				if e, ok := m.(*lmcache.ErrorMsg); !ok || e.Error == "" {
					t.Errorf("the registration is answered %s", m.Type())
				}
				return
			}
			status, answer, err := b.c.post("/clear?timeout=300ms",
				map[string]any{"instance_id": "bad", "location": location})
			blamesWorker := status == http.StatusBadGateway || status == http.StatusGatewayTimeout
			if err != nil || !blamesWorker || !strings.Contains(string(answer), `worker \"bad\"/0`) {
				t.Errorf("answered %d %s: %v, want 502 or 504 that names the worker", status, answer, err)
			}
			status, answer, err = b.c.post("/health?timeout=300ms", map[string]any{"instance_id": "bad"})
			if err != nil || status != 504 {
				t.Errorf("health is answered %d %s: %v, want 504", status, answer, err)
			}
			b.push(t, lmcache.Append(nil, &lmcache.DeRegisterMsg{InstanceID: "bad", IP: c.ip, Port: c.port}))
			Eventually(t, readyTimeout, "the worker to be gone", func() error {
				views, err := b.c.workers()
				if _, known := views["bad/0"]; err == nil && known {
					err = fmt.Errorf("it is still there")
				}
				return err
			})
			b.recordBaseline(t)
		})
	}
}
