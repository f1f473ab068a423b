package api

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
)

// mpServers play the MP servers of a scenario (scenarios.json, "nodes"). They listen on
// 127.0.0.1 of the replicas' network in memory, so a client of MP servers has to dial with
// standing.dial.
type mpServers struct {
	mu      sync.Mutex
	asked   []nodeRequest
	replies map[*mpRule]int // how often each rule has replied
	servers []*http.Server
	serving sync.WaitGroup
}

// nodeRequest is what an MP server was asked. As in the recording, equal ones in a row are
// one.
type nodeRequest struct {
	Node    string            `json:"node"`
	Method  string            `json:"method"`
	Path    string            `json:"path"`
	Headers map[string]string `json:"headers"`
	Body    any               `json:"body"`
}

// mpNode is one of them. Of its rules, the first that matches counts.
type mpNode struct {
	Port  int
	Rules []*mpRule
}

// mpRule is written as [method, pattern, reply] or [method, pattern, [replies]], of which the
// last one repeats.
type mpRule struct {
	method  string
	path    *regexp.Regexp
	replies []mpReply
}

func (r *mpRule) UnmarshalJSON(b []byte) error {
	var parts [3]json.RawMessage
	var path string
	err := errors.Join(json.Unmarshal(b, &parts), json.Unmarshal(parts[0], &r.method), json.Unmarshal(parts[1], &path))
	if err != nil {
		return err
	}
	r.path = regexp.MustCompile(path)
	if parts[2][0] != '[' {
		parts[2] = slices.Concat([]byte("["), parts[2], []byte("]"))
	}
	return json.Unmarshal(parts[2], &r.replies)
}

type mpReply struct {
	Status int
	JSON   any
	Text   string
}

// defaultRules are behind a node's own.
var defaultRules = []*mpRule{
	{"POST", regexp.MustCompile("^/cache/prefetches$"),
		[]mpReply{{Status: 202, JSON: map[string]any{"request_id": "job-1", "chunks": 2, "status": "submitted"}}}},
	{"GET", regexp.MustCompile("^/cache/prefetches/"),
		[]mpReply{{Status: 200, JSON: map[string]any{"request_id": "job-1", "status": "pending"}}}},
	{"DELETE", regexp.MustCompile("^/cache/objects$"),
		[]mpReply{{Status: 200, JSON: map[string]any{"deleted": 2, "skipped": 0, "ok": true}}}},
}

func startServers(t *testing.T, network *memnet.Network, nodes map[string]mpNode) *mpServers {
	t.Helper()
	all := &mpServers{replies: map[*mpRule]int{}}
	for name, n := range nodes {
		l, err := network.Host("127.0.0.1").Listen(t.Context(), "127.0.0.1:"+strconv.Itoa(n.Port))
		if err != nil {
			t.Fatal(err)
		}
		s := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			all.mu.Lock()
			defer all.mu.Unlock()
			all.note(t, name, r)
			reply := all.reply(&n, r)
			w.WriteHeader(reply.Status)
			if reply.JSON == nil {
				_, _ = io.WriteString(w, reply.Text)
			} else if err := json.NewEncoder(w).Encode(reply.JSON); err != nil {
				t.Error(err)
			}
		})}
		all.servers = append(all.servers, s)
		all.serving.Go(func() { _ = s.Serve(l) })
	}
	return all
}

func (m *mpServers) close() {
	for _, s := range m.servers {
		_ = s.Close()
	}
	m.serving.Wait()
}

func (m *mpServers) note(t *testing.T, name string, r *http.Request) {
	q := nodeRequest{Node: name, Method: r.Method, Path: r.URL.RequestURI(), Headers: map[string]string{}}
	for key, header := range map[string]string{"authorization": "Authorization", "content-type": "Content-Type"} {
		if v := r.Header.Get(header); v != "" {
			q.Headers[key] = v
		}
	}
	body, err := io.ReadAll(r.Body)
	if err == nil && len(body) > 0 {
		err = json.Unmarshal(body, &q.Body)
	}
	if err != nil {
		t.Error(err)
	}
	if n := len(m.asked); n == 0 || !reflect.DeepEqual(m.asked[n-1], q) {
		m.asked = append(m.asked, q)
	}
}

// take returns what was asked since the last call.
func (m *mpServers) take() []nodeRequest {
	m.mu.Lock()
	defer m.mu.Unlock()
	asked := m.asked
	m.asked = nil
	return asked
}

// reply returns a node's next reply to a request.
func (m *mpServers) reply(n *mpNode, r *http.Request) mpReply {
	for _, rule := range slices.Concat(n.Rules, defaultRules) {
		if rule.method == r.Method && rule.path.MatchString(r.URL.Path) {
			m.replies[rule]++
			return rule.replies[min(m.replies[rule], len(rule.replies))-1]
		}
	}
	return mpReply{Status: http.StatusNotFound}
}

// TestServers: the MP servers that scenarios need can be asked.
func TestServers(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		m := startServers(t, c.net, scenarios(t)["prefetch"].Nodes)
		defer m.close()
		dial := &http.Transport{DialContext: c.all[0].dial(c), DisableKeepAlives: true}
		for _, want := range []int{202, 202, 503} {
			r, err := http.NewRequestWithContext(t.Context(), "POST", "http://127.0.0.1:29800/cache/prefetches",
				bytes.NewReader([]byte(`{}`)))
			if err != nil {
				t.Fatal(err)
			}
			answer, err := dial.RoundTrip(r)
			if err != nil || answer.StatusCode != want {
				t.Fatalf("%v, %v, want %d", answer, err, want)
			}
			_ = answer.Body.Close()
		}
		if asked := m.take(); len(asked) != 1 || asked[0].Node != "n1" || asked[0].Path != "/cache/prefetches" {
			t.Errorf("%+v", asked)
		}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		if _, err := c.all[0].dial(c)(ctx, "tcp", "127.0.0.1:29801"); err == nil {
			t.Error("somebody listens where nobody should")
		}
	})
}
