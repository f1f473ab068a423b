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

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/lmcache"
)

// badRequest is a request and the error it must get.
type badRequest struct {
	name         string
	method, path string
	contentType  string // "" is JSON, "-" none
	body         string
	status       int
	words        string // in the answer's body
}

// badRequests are some of each kind, to see that the process lives and its state is unchanged. How each
// field of each endpoint is refused is tested in httpapi and by TestVectors.
func badRequests() []badRequest {
	const clear, location = `{"instance_id":"good","location":"LocalCPUBackend"}`, `"location":"LocalCPUBackend"`
	large := strings.Repeat("x", maxBadBody)
	return []badRequest{
		{"no body", "POST", "/lookup", "", "", 422, "Field required"},
		{"broken JSON", "POST", "/clear", "", clear[:len(clear)-1], 422, "json_invalid"},
		{"first field is a number", "POST", "/clear", "", `{"instance_id":7}`, 422, `"instance_id"`},
		{"as text", "POST", "/clear", "text/plain", clear, 422, "model_attributes_type"},
		{"a type that is none", "POST", "/lookup", ";;;", `{"tokens":[1]}`, 422, "model_attributes_type"},
		{"gzip", "POST", "/lookup", "application/gzip", "\x1f\x8b\x08", 400, "compressed with gzip"},
		{"too large", "POST", "/clear", "", clear[:len(clear)-1] + `,"x":"` + large + `"}`, 413, "--max-body"},
		{"too large for a lookup", "POST", "/lookup", "", `{"tokens":[1],"x":"` + large + `"}`, 413, "--max-body"},
		{"invalid UTF-8", "POST", "/lookup", "", "\xff\xfe{\x00\"\x00", 400, "not valid UTF-8"},
		{"MessagePack", "POST", "/lookup", "", "\x81\xa6tokens\x93\x01\x02\x03", 400, "not valid UTF-8"},
		{"zeros", "POST", "/lookup", "", strings.Repeat("\x00", 1000), 422, "json_invalid"},
		{"a number of 5000 digits", "POST", "/lookup", "", `{"tokens":[` + strings.Repeat("9", 5000) + `]}`,
			400, "digits"},
		{"5000 objects inside each other", "POST", "/lookup", "", strings.Repeat(`{"tokens":`, 5_000), 400,
			"nested arrays and objects"},
		{"5000 bad tokens", "POST", "/lookup", "", `{"tokens":[` + strings.Repeat(`"x",`, 5000) + `1]}`, 422,
			"int_parsing"},
		{"an index to come", "POST", "/lookup?min_index=999999999&timeout=50ms", "", `{"tokens":[1]}`, 503, "stale"},
		{"a timeout below nothing", "POST", "/clear?timeout=-1s", "", clear, 422, "timeout"},
		{"wait perhaps", "POST", "/clear?wait=perhaps", "", clear, 422, "bool_parsing"},
		{"an instance without a name", "POST", "/clear", "", `{"instance_id":"",` + location + `}`, 404,
			"unknown_instance"},
		{"an instance of 2000 bytes", "POST", "/clear", "", `{"instance_id":"` + large[:2000] + `",` + location + `}`,
			404, "unknown_instance"},
		{"an event id of 129 bytes", "POST", "/clear", "", `{"event_id":"` + large[:129] + `",` + clear[1:], 422,
			"at most 128"},
		{"an event id of another command", "POST", "/clear", "", `{"event_id":"used",` + clear[1:], 409,
			"choose a new id"},
		{"an event id with other tokens", "POST", "/pin", "", `{"event_id":"used","tokens":[1],` + clear[1:], 409,
			"choose a new id"},
		{"a move of unequal ranks", "POST", "/move", "",
			`{"old_position":["good","LocalCPUBackend"],"new_position":["pair","LocalCPUBackend"]}`, 409,
			"the same number on both sides"},
		{"a move onto itself", "POST", "/move", "",
			`{"old_position":["pair","LocalCPUBackend"],"new_position":["pair","LocalCPUBackend"]}`, 409, "are both"},
		{"a move to a worker without P2P", "POST", "/move", "",
			`{"old_position":["good","LocalDiskBackend"],"new_position":["good","LocalCPUBackend"]}`, 409,
			"peer_init_url"},
		{"a worker id beyond 64 bits", "POST", "/query_worker_info", "",
			`{"instance_id":"good","worker_ids":[99999999999999999999]}`, 400, "does not fit in 64 bits"},
		{"events: limit 1001", "GET", "/events?limit=1001", "-", "", 422, "less than or equal to 1000"},
		{"events: a path upwards", "GET", "/events/..%2f..%2fetc%2fpasswd", "-", "", 404, "unknown_event"},
		{"threads: an id of letters", "GET", "/threads?thread_id=main", "-", "", 422, "int_parsing"},
		{"periodic threads: an unknown level", "GET", "/periodic-threads?level=highest", "-", "", 400, "highest"},
		{"periodic threads: an unknown one", "GET", "/periodic-threads/lost", "-", "", 404, "lost"},
		{"path: upwards", "GET", "/../../etc/passwd", "-", "", 404, "Not Found"},
		{"path: a zero byte", "GET", "/%00", "-", "", 404, "Not Found"},
		{"path: 8000 bytes", "GET", "/" + large[:8000], "-", "", 404, "Not Found"},
		{"path: uploaded code", "POST", "/run_script", "", `print("hello")`, 404, "Not Found"},
		{"path: snapshot by GET", "GET", "/admin/snapshot", "-", "", 405, "Method Not Allowed"},
		{"method: TRACE", "TRACE", "/lookup", "", "", 405, ""},
		{"method: BREW", "BREW", "/lookup", "", "", 405, ""},
	}
}

func badREST(t *testing.T, b *badInputEnv) {
	for _, r := range badRequests() {
		b.try(t, r.name, false, func(t *testing.T) { r.check(t, b) })
	}
	b.try(t, "a client that leaves before the answer", false, func(t *testing.T) { b.leaveEarly(t) })
}

func (r badRequest) check(t *testing.T, b *badInputEnv) {
	t.Helper()
	req, err := http.NewRequest(r.method, b.r.URL(""), strings.NewReader(r.body))
	if err != nil {
		t.Fatal(err)
	}
	req.URL.Opaque = r.path // as it is written here
	switch r.contentType {
	case "":
		req.Header.Set("Content-Type", "application/json")
	case "-":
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

// leaveEarly disconnects while its command waits for a hung worker. The command must
// continue, and end like any other whose worker does not answer.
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

// badWorkers are workers with unusable answers to commands. Their commands are recorded as
// events; nothing else may change.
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
		b.try(t, c.name, true, func(t *testing.T) {
			c.worker.Instance = "bad"
			w := b.worker(t, c.worker)
			w.Script("*", c.script)
			patience := requestTimeout // for one that answers, on however busy a machine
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
			if err != nil || status != 200 && status != 504 {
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
		b.try(t, c.name, true, func(t *testing.T) {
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
			if err != nil || status != 502 && status != 504 || !strings.Contains(string(answer), `worker \"bad\"/0`) {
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
