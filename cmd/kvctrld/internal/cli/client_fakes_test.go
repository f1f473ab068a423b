package cli

import (
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/testcert"
)

// This file has the fake replicas against which the tests run client commands.

// On a busy machine, a fake replica can take longer than the default grace period to respond to a probe.
func init() { probeGrace = 5 * time.Second }

// fakeReplica is a fake controller port that serves fixed responses and records the requests.
type fakeReplica struct {
	*httptest.Server
	requests []string // one "METHOD URI BODY" per request, except those with a default response
	leaderID string   // the leader in the default response of /admin/status; "" for none
}

// startFakeReplica starts a fakeReplica that responds to each path in bodies with the given HTTP status and body. GET
// /admin/status, /instances and /v1/models have default responses. Any other path fails the test.
func startFakeReplica(t *testing.T, status int, bodies map[string]string) *fakeReplica {
	t.Helper()
	r := &fakeReplica{leaderID: "n1"}
	r.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if _, overridden := bodies[req.URL.Path]; !overridden && req.Method == http.MethodGet {
			switch req.URL.Path {
			case "/admin/status": // Every command probes this route first.
				fmt.Fprintf(w, `{"node_id":"n","cluster_id":"c","leader":{"node_id":%q},"workers":1,`+
					`"plane":"engines","ports":{"engines":%s}}`, r.leaderID, portOf(r.URL))
				return
			case "/instances": // Commands that resolve an instance name request this route.
				_, _ = io.WriteString(w, `{"instances":[]}`)
				return
			case "/v1/models": // The fake also stands in for the vLLM server of --tokenize-url.
				w.WriteHeader(http.StatusUnauthorized)
				return
			}
		}
		b, err := io.ReadAll(req.Body)
		if err != nil {
			t.Error(err)
		}
		r.requests = append(r.requests, req.Method+" "+req.URL.RequestURI()+" "+string(b))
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

// startFakeCoordinator starts a fake coordinator port. responses maps "METHOD /path" to a body; any other route gets a
// 404, except for GET /admin/status. The returned function lists the requests so far, one "METHOD URI BODY" per line.
func startFakeCoordinator(t *testing.T, responses map[string]string) (url string, requests func() string) {
	t.Helper()
	var mu sync.Mutex
	var received []string
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		b, err := io.ReadAll(r.Body)
		if err != nil {
			t.Error(err)
		}
		w.Header().Set("Content-Type", "application/json")
		if _, overridden := responses["GET /admin/status"]; !overridden && r.URL.Path == "/admin/status" {
			fmt.Fprintf(w, `{"leader":{"node_id":"n1"},"servers":1,"plane":"mp_servers","ports":{"mp_servers":%s}}`,
				portOf("http://"+r.Host))
			return
		}
		mu.Lock()
		defer mu.Unlock()
		received = append(received, r.Method+" "+r.URL.RequestURI()+" "+string(b))
		response, known := responses[r.Method+" "+r.URL.Path]
		if !known {
			w.WriteHeader(http.StatusNotFound)
			response = `{"detail":"Not Found","code":"not_found"}`
		}
		_, _ = io.WriteString(w, response)
	}))
	t.Cleanup(s.Close)
	return s.URL, func() string {
		mu.Lock()
		defer mu.Unlock()
		return strings.Join(received, "\n")
	}
}

// startScriptedCoordinator starts a fake coordinator port whose responses change over time. responses maps "METHOD
// /path" to a sequence of bodies, of which the last one repeats. An empty body stands for a 503.
func startScriptedCoordinator(t *testing.T, responses map[string][]string) (url string) {
	var mu sync.Mutex
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		if r.URL.Path == "/admin/status" {
			_, _ = io.WriteString(w, `{"leader":{"node_id":"n1"},"plane":"mp_servers"}`)
			return
		}
		queue := responses[r.Method+" "+r.URL.Path]
		if len(queue) > 1 {
			responses[r.Method+" "+r.URL.Path] = queue[1:]
		}
		if len(queue) == 0 || queue[0] == "" {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		_, _ = io.WriteString(w, queue[0])
	}))
	t.Cleanup(s.Close)
	return s.URL
}

// countingReplica is a fake replica that serves a fixed status, accepts every other request, and counts the writes.
type countingReplica struct {
	*httptest.Server
	writes atomic.Int32
}

// startCountingReplica starts a countingReplica. In its status response, PORT is replaced with the server's own port.
func startCountingReplica(t *testing.T, status string) *countingReplica {
	t.Helper()
	s := &countingReplica{}
	s.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet {
			s.writes.Add(1)
		}
		switch r.URL.Path {
		case "/admin/status":
			_, _ = io.WriteString(w, strings.ReplaceAll(status, "PORT", portOf(s.URL)))
		default:
			_, _ = io.WriteString(w, `{"event_id":"E","num_tokens":1,"by_cache_salt":[]}`)
		}
	}))
	t.Cleanup(s.Close)
	return s
}

// statusJSON returns a status response for startCountingReplica. extraFields is empty, or starts with a comma.
func statusJSON(clusterID, leaderID, extraFields string) string {
	return fmt.Sprintf(`{"node_id":"n1","cluster_id":%q,"leader":{"node_id":%q},"plane":"mp_servers",`+
		`"ports":{"engines":PORT,"mp_servers":PORT}%s}`, clusterID, leaderID, extraFields)
}

// startMutualTLSServer starts an HTTPS server that requires a client certificate and sends the same response to every
// request. It returns the files with which a client can connect.
func startMutualTLSServer(t *testing.T, response string) (url string, files tlsFiles) {
	t.Helper()
	ca := testcert.New(t, "test")
	files.caFile = ca.File
	files.certFile, files.keyFile = ca.Leaf()
	config, err := files.loadConfig()
	if err != nil {
		t.Fatal(err)
	}
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, response)
	}))
	server.TLS = &tls.Config{Certificates: config.Certificates, ClientCAs: config.RootCAs,
		ClientAuth: tls.RequireAndVerifyClientCert}
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	t.Cleanup(server.Close)
	return server.URL, files
}

// startFrozenServer returns the URL of a listener that accepts connections and never responds, like a stopped process.
func startFrozenServer(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	return "http://" + l.Addr().String()
}

// startDisconnectingServer returns the URL of a server that closes every connection without a response.
func startDisconnectingServer(t *testing.T) string {
	t.Helper()
	s := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }))
	t.Cleanup(s.Close)
	return s.URL
}

// closedPortURL returns the URL of a loopback port that refuses connections.
func closedPortURL(t *testing.T) string {
	t.Helper()
	return "http://" + testutil.ClosedAddr(t)
}

// testClient has its own connections, because closing any httptest.Server closes those of the default transport.
var testClient = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}

// portOf returns the port of a URL of the form http://host:port.
func portOf(url string) string { return url[strings.LastIndexByte(url, ':')+1:] }
