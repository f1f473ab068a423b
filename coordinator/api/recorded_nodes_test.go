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

// mpServers are the mock MP servers of a scenario ("nodes" in scenarios.json). They listen on 127.0.0.1 of the
// in-memory network, so a client must connect with testReplica.dial.
type mpServers struct {
	mu       sync.Mutex
	requests []nodeRequest
	replies  map[*mpRule]int // rule -> number of replies sent
	servers  []*http.Server
	serving  sync.WaitGroup
}

// nodeRequest is a request that a mock MP server received. As in the recording, consecutive equal requests are recorded
// once.
type nodeRequest struct {
	Node    string            `json:"node"`
	Method  string            `json:"method"`
	Path    string            `json:"path"`
	Headers map[string]string `json:"headers"`
	Body    any               `json:"body"`
}

// mpNode configures one mock MP server. The first matching rule applies.
type mpNode struct {
	Port  int
	Rules []*mpRule
}

// mpRule maps requests to replies. Its JSON form is [method, pattern, reply] or [method, pattern, [replies]]. The last
// reply repeats.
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

// defaultRules apply when none of a node's own rules matches.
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
			all.record(t, name, r)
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

func (m *mpServers) record(t *testing.T, name string, r *http.Request) {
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
	if n := len(m.requests); n == 0 || !reflect.DeepEqual(m.requests[n-1], q) {
		m.requests = append(m.requests, q)
	}
}

// takeRequests returns the requests received since the last call.
func (m *mpServers) takeRequests() []nodeRequest {
	m.mu.Lock()
	defer m.mu.Unlock()
	requests := m.requests
	m.requests = nil
	return requests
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

func TestMockServers_FollowScenarioAndRecordRequests(t *testing.T) {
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
			response, err := dial.RoundTrip(r)
			if err != nil || response.StatusCode != want {
				t.Fatalf("got response %v and error %v, want status %d", response, err, want)
			}
			_ = response.Body.Close()
		}
		if requests := m.takeRequests(); len(requests) != 1 || requests[0].Node != "n1" ||
			requests[0].Path != "/cache/prefetches" {
			t.Errorf("got requests %+v, want one prefetch at n1", requests)
		}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		if _, err := c.all[0].dial(c)(ctx, "tcp", "127.0.0.1:29801"); err == nil {
			t.Error("got a connection to port 29801, want an error because no server listens there")
		}
	})
}
