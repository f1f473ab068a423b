package podmap

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"maps"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
)

// fakeAPIServer imitates the pod endpoints of the Kubernetes API, as "Kubernetes API Concepts" describes them:
// paginated lists, watches from a resourceVersion, one bookmark per minute, and 410 Gone for a compacted version.
type fakeAPIServer struct {
	url  string
	dial dialFunc // connects to the server through an in-memory network

	mu            sync.Mutex
	pods          map[string]podObject // by NAMESPACE/NAME
	version       int                  // the current resourceVersion
	oldestVersion int                  // a watch from an earlier version gets 410 Gone
	history       []podChange          // the changes after oldestVersion
	changed       chan struct{}        // closed and replaced on each change
	token         string               // the required bearer token, or "" for none
	failWith      int                  // if not 0, the HTTP status of every response
	requests      map[string]int       // "list SELECTOR" or "watch SELECTOR" -> number of requests
}

// podChange is the creation, update or deletion of a pod.
type podChange struct {
	version       int
	before, after podObject // the zero value if the pod did not exist, or no longer exists
}

// startFakeAPIServer starts a server on an in-memory network, which works in virtual time. With a certificate file and
// a key file, the server uses TLS.
func startFakeAPIServer(t *testing.T, certs ...string) *fakeAPIServer {
	t.Helper()
	s := &fakeAPIServer{
		url:           "http://api:443",
		version:       100,
		oldestVersion: 100,
		pods:          map[string]podObject{},
		changed:       make(chan struct{}),
		requests:      map[string]int{},
	}
	n := memnet.New(1)
	s.dial = func(ctx context.Context, _, addr string) (net.Conn, error) { return n.Host("kvctrl").Dial(ctx, addr) }
	l, err := n.Host("api").Listen(t.Context(), ":443")
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: s, ErrorLog: log.New(io.Discard, "", 0)}
	done := make(chan struct{})
	go func() {
		defer close(done)
		if certs != nil {
			s.url = "https://api:443"
			_ = server.ServeTLS(l, certs[0], certs[1])
			return
		}
		_ = server.Serve(l)
	}()
	t.Cleanup(func() {
		_ = server.Close()
		<-done
	})
	return s
}

// withLock calls f while holding the server's lock, so that f can access the server's fields.
func (s *fakeAPIServer) withLock(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

// setPods creates or updates pods. It deletes each pod that has no IP address; see deleted.
func (s *fakeAPIServer) setPods(pods ...podObject) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range pods {
		s.version++
		p.Metadata.ResourceVersion = strconv.Itoa(s.version)
		name := p.Metadata.Namespace + "/" + p.Metadata.Name
		c := podChange{version: s.version, before: s.pods[name]}
		if p.Status.PodIP == "" {
			delete(s.pods, name)
		} else {
			s.pods[name] = p
			c.after = p
		}
		s.history = append(s.history, c)
	}
	close(s.changed)
	s.changed = make(chan struct{})
}

// compact discards the history of changes, as etcd does every five minutes.
func (s *fakeAPIServer) compact() {
	s.withLock(func() {
		s.oldestVersion = s.version
		s.history = nil
	})
}

// expireWatches advances the version and compacts the history, so that every open watch gets 410 Gone.
func (s *fakeAPIServer) expireWatches() {
	s.withLock(func() { s.version += 10 })
	s.compact()
}

func (s *fakeAPIServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	q := r.URL.Query()
	kind := "list"
	if q.Get("watch") == "true" {
		kind = "watch"
	}
	s.mu.Lock()
	s.requests[kind+" "+q.Get("labelSelector")]++
	code := s.failWith
	if code == 0 && s.token != "" && r.Header.Get("Authorization") != "Bearer "+s.token {
		code = http.StatusUnauthorized
	}
	s.mu.Unlock()
	namespace, ok := strings.CutPrefix(strings.TrimSuffix(r.URL.Path, "/pods"), "/api/v1/namespaces/")
	if !ok {
		namespace = ""
		if r.URL.Path != "/api/v1/pods" {
			code = http.StatusNotFound
		}
	}
	switch {
	case code != 0:
		w.WriteHeader(code)
		fmt.Fprint(w, statusJSON(code, "rejected: "+http.StatusText(code)))
	case kind == "list":
		s.list(w, namespace, q.Get("labelSelector"), q.Get("limit"), q.Get("continue"))
	default:
		fromVersion, err := strconv.Atoi(q.Get("resourceVersion"))
		seconds, err2 := strconv.Atoi(q.Get("timeoutSeconds"))
		if err != nil || err2 != nil || q.Get("allowWatchBookmarks") != "true" {
			w.WriteHeader(http.StatusBadRequest)
			return
		}
		s.watch(w, r, func(p podObject) bool {
			return matchesSelector(p, namespace, q.Get("labelSelector"))
		}, fromVersion, time.Duration(seconds)*time.Second)
	}
}

// statusJSON returns the Kubernetes Status object of an error.
func statusJSON(code int, message string) string {
	return fmt.Sprintf(
		`{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","message":%q,"reason":"x","code":%d}`,
		message, code)
}

// matchesSelector reports whether a pod exists, is in the namespace ("" for all), and has all labels of the selector.
func matchesSelector(p podObject, namespace, selector string) bool {
	if p.Metadata.Name == "" || namespace != "" && namespace != p.Metadata.Namespace {
		return false
	}
	for label := range strings.SplitSeq(selector, ",") {
		if key, value, _ := strings.Cut(label, "="); p.Metadata.Labels[key] != value {
			return false
		}
	}
	return true
}

// list writes one page of a pod list. The continue token is the name of the last pod on the previous page.
func (s *fakeAPIServer) list(w http.ResponseWriter, namespace, selector, limit, continueToken string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var response struct {
		Kind     string `json:"kind"`
		Metadata struct {
			ResourceVersion string `json:"resourceVersion"`
			Continue        string `json:"continue,omitempty"`
		} `json:"metadata"`
		Items []any `json:"items"`
	}
	response.Kind = "PodList"
	response.Metadata.ResourceVersion = strconv.Itoa(s.version)
	for _, name := range slices.Sorted(maps.Keys(s.pods)) {
		if p := s.pods[name]; name > continueToken && matchesSelector(p, namespace, selector) {
			if strconv.Itoa(len(response.Items)) == limit {
				break
			}
			response.Items = append(response.Items, podJSON(p))
			response.Metadata.Continue = name
		}
	}
	if strconv.Itoa(len(response.Items)) != limit {
		response.Metadata.Continue = ""
	}
	_ = json.NewEncoder(w).Encode(response)
}

// watch streams the changes to the matching pods after fromVersion, until the timeout or until the client disconnects.
func (s *fakeAPIServer) watch(
	w http.ResponseWriter, r *http.Request, matches func(podObject) bool, fromVersion int, timeout time.Duration,
) {
	send := func(kind string, object any) {
		_ = json.NewEncoder(w).Encode(map[string]any{"type": kind, "object": object})
		_ = http.NewResponseController(w).Flush()
	}
	w.WriteHeader(http.StatusOK)
	_ = http.NewResponseController(w).Flush()
	deadline := time.After(timeout)
	bookmark := time.NewTicker(time.Minute)
	defer bookmark.Stop()
	for {
		s.mu.Lock()
		changed, version := s.changed, s.version
		var pending []podChange
		for _, c := range s.history {
			if c.version > fromVersion {
				pending = append(pending, c)
			}
		}
		tooOld := fromVersion < s.oldestVersion
		s.mu.Unlock()
		if tooOld {
			send("ERROR", json.RawMessage(statusJSON(http.StatusGone, "too old resource version")))
			return
		}
		for _, c := range pending {
			switch before, after := matches(c.before), matches(c.after); {
			case before && after:
				send("MODIFIED", podJSON(c.after))
			case after:
				send("ADDED", podJSON(c.after))
			case before:
				c.before.Metadata.ResourceVersion = strconv.Itoa(c.version)
				send("DELETED", podJSON(c.before))
			}
		}
		fromVersion = version
		select {
		case <-r.Context().Done():
			return
		case <-deadline:
			return
		case <-changed:
		case <-bookmark.C:
			send("BOOKMARK", json.RawMessage(fmt.Sprintf(`{"kind":"Pod","apiVersion":"v1",`+
				`"metadata":{"resourceVersion":"%d"},"spec":{"containers":null},"status":{}}`, fromVersion)))
		}
	}
}

// podJSON converts a pod into a value that marshals with the field names of the Kubernetes API.
func podJSON(p podObject) any {
	type object = map[string]any
	ips := func(all []struct{ IP string }) (list []object) {
		for _, ip := range all {
			list = append(list, object{"ip": ip.IP})
		}
		return list
	}
	var conditions []object
	for _, c := range p.Status.Conditions {
		conditions = append(conditions, object{"type": c.Type, "status": c.Status, "lastProbeTime": nil})
	}
	metadata := object{"name": p.Metadata.Name, "namespace": p.Metadata.Namespace,
		"resourceVersion": p.Metadata.ResourceVersion, "labels": p.Metadata.Labels}
	if p.Metadata.DeletionTimestamp != "" {
		metadata["deletionTimestamp"] = p.Metadata.DeletionTimestamp
	}
	return object{"metadata": metadata,
		"spec": object{"nodeName": p.Spec.NodeName, "hostNetwork": p.Spec.HostNetwork,
			"containers": []object{{"name": "c"}}},
		"status": object{"phase": p.Status.Phase, "podIP": p.Status.PodIP, "podIPs": ips(p.Status.PodIPs),
			"hostIP": p.Status.HostIP, "hostIPs": ips(p.Status.HostIPs),
			"conditions": conditions}}
}

// runningPod returns a ready pod in the namespace llm. Node n has the name node-n and the address 192.168.0.n.
func runningPod(node int, name, ip string, labels map[string]string) podObject {
	var p podObject
	p.Metadata.Name = name
	p.Metadata.Namespace = "llm"
	p.Metadata.Labels = labels
	p.Spec.NodeName = fmt.Sprint("node-", node)
	p.Status.Phase = "Running"
	p.Status.PodIP = ip
	p.Status.HostIP = fmt.Sprint("192.168.0.", node)
	p.Status.Conditions = []struct{ Type, Status string }{{"PodScheduled", "True"}, {"Ready", "True"}}
	return p
}

// enginePod returns a ready pod that matches the selector app=vllm.
func enginePod(node int, name, ip string) podObject {
	return runningPod(node, name, ip, map[string]string{"app": "vllm"})
}

// serverPod returns a ready pod that matches defaultServerSelector.
func serverPod(node int, ip string) podObject {
	return runningPod(node, fmt.Sprint("lmcache-", node), ip, map[string]string{"app.kubernetes.io/name": "lmcache"})
}

// unready returns p with its Ready condition set to False.
func unready(p podObject) podObject {
	p.Status.Conditions = []struct{ Type, Status string }{{"Ready", "False"}}
	return p
}

// deleted returns a version of p that makes setPods delete the pod.
func deleted(p podObject) podObject {
	p.Status.PodIP = ""
	return p
}
