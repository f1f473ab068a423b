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

// apiServer has the pods of a cluster, and answers as Kubernetes' API concepts say: lists in
// pages, watches from a resourceVersion, bookmarks each minute, 410 for what is forgotten.
type apiServer struct {
	url  string
	dial dialFunc

	mu      sync.Mutex
	pods    map[string]podObject
	version int
	oldest  int           // watches from before are refused
	log     []change      // since then
	changed chan struct{} // closed with each change
	token   string        // "" if none is asked for
	refuse  int           // the answer to all requests, if not 0
	asked   map[string]int
}

type change struct {
	version     int
	name        string
	before, now podObject // an empty one if there was or is none
}

// startAPI starts a server in virtual time.
func startAPI(t *testing.T, certs ...string) *apiServer {
	t.Helper()
	s := &apiServer{url: "http://api:443", version: 100, oldest: 100, pods: map[string]podObject{},
		changed: make(chan struct{}), asked: map[string]int{}}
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

// with changes the server while it answers nothing.
func (s *apiServer) with(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

// set creates, changes or, without an address, deletes pods.
func (s *apiServer) set(pods ...podObject) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range pods {
		s.version++
		p.Metadata.ResourceVersion = strconv.Itoa(s.version)
		name := p.Metadata.Namespace + "/" + p.Metadata.Name
		c := change{version: s.version, name: name, before: s.pods[name]}
		if p.Status.PodIP == "" {
			delete(s.pods, name)
		} else {
			s.pods[name], c.now = p, p
		}
		s.log = append(s.log, c)
	}
	close(s.changed)
	s.changed = make(chan struct{})
}

// forget ends the history, as etcd does every five minutes.
func (s *apiServer) forget() {
	s.with(func() { s.oldest, s.log = s.version, nil })
}

// outrun lets so much happen to other pods that watches are too old.
func (s *apiServer) outrun() {
	s.with(func() { s.version += 10 })
	s.forget()
}

func (s *apiServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	q := r.URL.Query()
	kind := "list"
	if q.Get("watch") == "true" {
		kind = "watch"
	}
	s.mu.Lock()
	s.asked[kind+" "+q.Get("labelSelector")]++
	code := s.refuse
	if code == 0 && s.token != "" && r.Header.Get("Authorization") != "Bearer "+s.token {
		code = http.StatusUnauthorized
	}
	s.mu.Unlock()
	namespace, ok := strings.CutPrefix(strings.TrimSuffix(r.URL.Path, "/pods"), "/api/v1/namespaces/")
	if !ok {
		if namespace = ""; r.URL.Path != "/api/v1/pods" {
			code = http.StatusNotFound
		}
	}
	switch {
	case code != 0:
		w.WriteHeader(code)
		fmt.Fprint(w, failure(code, "no: "+http.StatusText(code)))
	case kind == "list":
		s.list(w, namespace, q.Get("labelSelector"), q.Get("limit"), q.Get("continue"))
	default:
		at, err := strconv.Atoi(q.Get("resourceVersion"))
		seconds, err2 := strconv.Atoi(q.Get("timeoutSeconds"))
		if err != nil || err2 != nil || q.Get("allowWatchBookmarks") != "true" {
			w.WriteHeader(http.StatusBadRequest)
			return
		}
		s.watch(w, r, func(p podObject) bool {
			return selected(p, namespace, q.Get("labelSelector"))
		}, at, time.Duration(seconds)*time.Second)
	}
}

func failure(code int, message string) string {
	return fmt.Sprintf(
		`{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","message":%q,"reason":"x","code":%d}`,
		message, code)
}

func selected(p podObject, namespace, selector string) bool {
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

func (s *apiServer) list(w http.ResponseWriter, namespace, selector, limit, from string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var answer struct {
		Kind     string `json:"kind"`
		Metadata struct {
			ResourceVersion string `json:"resourceVersion"`
			Continue        string `json:"continue,omitempty"`
		} `json:"metadata"`
		Items []any `json:"items"`
	}
	answer.Kind, answer.Metadata.ResourceVersion = "PodList", strconv.Itoa(s.version)
	for _, name := range slices.Sorted(maps.Keys(s.pods)) {
		if p := s.pods[name]; name > from && selected(p, namespace, selector) {
			if strconv.Itoa(len(answer.Items)) == limit {
				break
			}
			answer.Items, answer.Metadata.Continue = append(answer.Items, asJSON(p)), name
		}
	}
	if strconv.Itoa(len(answer.Items)) != limit {
		answer.Metadata.Continue = ""
	}
	_ = json.NewEncoder(w).Encode(answer)
}

func (s *apiServer) watch(w http.ResponseWriter, r *http.Request, selects func(podObject) bool, at int,
	most time.Duration) {
	send := func(kind string, object any) {
		_ = json.NewEncoder(w).Encode(map[string]any{"type": kind, "object": object})
		_ = http.NewResponseController(w).Flush()
	}
	w.WriteHeader(http.StatusOK)
	_ = http.NewResponseController(w).Flush()
	end, bookmark := time.After(most), time.NewTicker(time.Minute)
	defer bookmark.Stop()
	for {
		s.mu.Lock()
		changed, version := s.changed, s.version
		var news []change
		for _, c := range s.log {
			if c.version > at {
				news = append(news, c)
			}
		}
		tooOld := at < s.oldest
		s.mu.Unlock()
		if tooOld {
			send("ERROR", json.RawMessage(failure(http.StatusGone, "too old resource version")))
			return
		}
		for _, c := range news {
			switch before, now := selects(c.before), selects(c.now); {
			case before && now:
				send("MODIFIED", asJSON(c.now))
			case now:
				send("ADDED", asJSON(c.now))
			case before:
				c.before.Metadata.ResourceVersion = strconv.Itoa(c.version)
				send("DELETED", asJSON(c.before))
			}
		}
		at = version
		select {
		case <-r.Context().Done():
			return
		case <-end:
			return
		case <-changed:
		case <-bookmark.C:
			send("BOOKMARK", json.RawMessage(fmt.Sprintf(`{"kind":"Pod","apiVersion":"v1",`+
				`"metadata":{"resourceVersion":"%d"},"spec":{"containers":null},"status":{}}`, at)))
		}
	}
}

// asJSON writes a pod with the names that Kubernetes gives its fields.
func asJSON(p podObject) any {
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

// onNode returns a pod that runs on a node, whose address follows from the number of the node.
func onNode(node int, name, ip string, labels map[string]string) podObject {
	var p podObject
	p.Metadata.Name, p.Metadata.Namespace, p.Metadata.Labels = name, "llm", labels
	p.Spec.NodeName = fmt.Sprint("node-", node)
	p.Status.Phase, p.Status.PodIP, p.Status.HostIP = "Running", ip, fmt.Sprint("192.168.0.", node)
	p.Status.Conditions = []struct{ Type, Status string }{{"PodScheduled", "True"}, {"Ready", "True"}}
	return p
}

func engine(node int, name, ip string) podObject {
	return onNode(node, name, ip, map[string]string{"app": "vllm"})
}

func mpServer(node int, ip string) podObject {
	return onNode(node, fmt.Sprint("lmcache-", node), ip, map[string]string{"app.kubernetes.io/name": "lmcache"})
}

func unready(p podObject) podObject {
	p.Status.Conditions = []struct{ Type, Status string }{{"Ready", "False"}}
	return p
}

func gone(p podObject) podObject {
	p.Status.PodIP = ""
	return p
}
