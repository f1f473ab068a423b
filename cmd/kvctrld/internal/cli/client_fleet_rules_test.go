package cli

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// This file runs the cases in testdata/patterns.json, which the Python client shares, in virtual time.

type patternResponse struct {
	HTTP    int
	Body    map[string]any
	Seconds float64

	readyAt time.Time
}

type patternCase struct {
	Name, Command, Tenant string
	Model                 string
	Instances             []string
	Responses             map[string][]string
	Models, Holders       []any
	FirstReplica          string `json:"first_replica"`
	ServersPortClosed     bool   `json:"servers_port_closed"`
	PerSecond             int    `json:"per_second"`
	Deadline              int

	Failed     []string
	Says       string
	Operations map[string]int
	Diagnoses  int
	MaxOpen    int `json:"max_open"`
	MaxSeconds int `json:"max_seconds"`
}

func expandNames(names []string) (expanded []string) {
	for _, name := range names {
		prefix, suffix, isRange := strings.Cut(name, ":")
		count, _ := strconv.Atoi(suffix)
		for i := range count {
			expanded = append(expanded, prefix+strconv.Itoa(i))
		}
		if !isRange {
			expanded = append(expanded, name)
		}
	}
	return expanded
}

// patternCluster is the replicas n1 and n2 of one case.
type patternCluster struct {
	patternCase
	responses map[string]patternResponse

	mu                 sync.Mutex
	requests           map[string]int
	operations         map[string]int
	seen               map[string]bool
	recorded           map[string]patternResponse
	admitted           map[int64]int // by second
	maxOpen, diagnoses int
}

func (c *patternCluster) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var body struct {
		fleetRequest
		EventID   string `json:"event_id"`
		PinID     string `json:"pin_id"`
		WorldSize int    `json:"world_size"`
	}
	text, _ := io.ReadAll(r.Body)
	_ = json.Unmarshal(text, &body)
	host, port, _ := net.SplitHostPort(r.Host)
	listing := c.read(host, port, r.URL.Path)
	switch {
	case port == "9300" && c.ServersPortClosed:
		panic(http.ErrAbortHandler)
	case listing != nil:
		_ = json.NewEncoder(w).Encode(listing)
		return
	case host == "n1" && c.FirstReplica == "frozen":
		<-r.Context().Done()
		return
	case host == "n1" && c.FirstReplica == "killed":
		panic(http.ErrAbortHandler)
	}
	target := body.Instance + " " + strings.NewReplacer("Local", "", "Backend", "").Replace(body.Location)
	if id, isPin := strings.CutPrefix(r.URL.Path, "/cache/pins"); isPin {
		target = r.Method + " " + cmp.Or(body.PinID, strings.TrimPrefix(id, "/"))
	} else if body.WorldSize > 0 {
		target += strconv.Itoa(body.WorldSize)
	}
	response := c.respond(target, cmp.Or(body.EventID, r.URL.Query().Get("event_id")))
	select {
	case <-r.Context().Done():
	case <-time.After(time.Until(response.readyAt)):
		w.WriteHeader(response.HTTP)
		_ = json.NewEncoder(w).Encode(response.Body)
	}
}

// read returns the response of a route that changes nothing, or nil.
func (c *patternCluster) read(host, port, path string) map[string]any {
	type object = map[string]any
	switch path {
	case "/admin/status", "/instances":
	case "/directory/models":
		return object{"models": c.Models}
	case "/directory/diagnose", "/status":
		return object{"holders": c.Holders}
	case "/diagnose":
		c.mu.Lock()
		defer c.mu.Unlock()
		c.diagnoses++
		return object{"reasons": []object{{"code": "prefix_only", "detail": "the diagnosis"}}}
	default:
		return nil
	}
	byPort := map[string][]object{}
	for _, name := range expandNames(c.Instances) {
		instance := object{"instance_id": name}
		if strings.HasPrefix(name, "disk") {
			instance["workers"] = []object{{"locations": []object{{"location": diskLocation}}}}
		}
		if strings.HasPrefix(name, "restarted") {
			instance["disk"] = object{"persistent": true}
		}
		if strings.HasPrefix(name, "mp") {
			byPort["9300"] = append(byPort["9300"], instance)
		} else {
			byPort["9000"] = append(byPort["9000"], instance)
		}
	}
	if path == "/instances" {
		return object{"instances": byPort[port]}
	}
	return object{"node_id": host, "cluster_id": "c", "leader": object{"node_id": "n1"},
		"plane":   map[string]string{"9000": "engines", "9300": "mp_servers"}[port],
		"ports":   object{"engines": 9000, "mp_servers": 9300},
		"workers": len(byPort["9000"]), "servers": len(byPort["9300"])}
}

func (c *patternCluster) respond(target, id string) patternResponse {
	c.mu.Lock()
	defer c.mu.Unlock()
	if id == "" {
		return patternResponse{HTTP: http.StatusBadRequest, Body: map[string]any{"detail": "it has no event_id"}}
	}
	now := time.Now()
	if c.admitted[now.Unix()]++; c.PerSecond > 0 && c.admitted[now.Unix()] > c.PerSecond {
		return patternResponse{HTTP: http.StatusTooManyRequests, Body: map[string]any{"detail": "why"}}
	}
	if !c.seen[id] {
		c.seen[id] = true
		c.operations[target]++
	}
	if response, ok := c.recorded[id]; ok {
		return response
	}
	names := []string{"whole"}
	for _, key := range []string{"*", target} {
		if c.Responses[key] != nil {
			names = c.Responses[key]
		}
	}
	response := c.responses[names[min(c.requests[target], len(names)-1)]]
	c.requests[target]++
	response.readyAt = now.Add(time.Duration(cmp.Or(response.Seconds, 0.01) * float64(time.Second)))
	if response.HTTP == http.StatusOK || response.Body["status"] != nil {
		c.recorded[id] = response
		open := 0
		for _, other := range c.recorded {
			if other.readyAt.After(now) {
				open++
			}
		}
		c.maxOpen = max(c.maxOpen, open)
	}
	return response
}

func TestPattern_Rules(t *testing.T) {
	var table struct {
		Responses map[string]patternResponse
		Cases     []patternCase
	}
	text, err := os.ReadFile("../../../../testdata/patterns.json")
	if err := cmp.Or(err, json.Unmarshal(text, &table)); err != nil {
		t.Fatal(err)
	}
	defer func(previous *http.Transport) { baseTransport = previous }(baseTransport)
	for _, tt := range table.Cases {
		t.Run(tt.Name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { checkPatternCase(t, tt, table.Responses) })
		})
	}
}

func checkPatternCase(t *testing.T, tt patternCase, responses map[string]patternResponse) {
	cluster := &patternCluster{patternCase: tt, responses: responses, requests: map[string]int{},
		operations: map[string]int{}, seen: map[string]bool{}, recorded: map[string]patternResponse{},
		admitted: map[int64]int{}}
	baseTransport = httptest.NewTestServer(t, cluster).Client().Transport.(*http.Transport)
	args := append(strings.Fields(tt.Command), "--tokens=0..1023", "--json", "--addr=http://n1:9000,http://n2:9000",
		fmt.Sprintf("--timeout=%ds", cmp.Or(tt.Deadline, 120)))
	if tt.Tenant != "" {
		args = append(args, "--tenant", tt.Tenant)
	}
	if tt.Model != "" {
		args = append(args, "--model", tt.Model)
	}
	began := time.Now()
	code, stdout, said := kvctrld(args...)
	if took := time.Since(began); took > time.Duration(cmp.Or(tt.MaxSeconds, 120))*time.Second {
		t.Errorf("took %s, want at most %d s", took, tt.MaxSeconds)
	}

	var got struct{ Operations []fleetRow }
	if err := json.Unmarshal([]byte(stdout), &got); err != nil {
		t.Fatalf("got %q and %q: %v", stdout, said, err)
	}
	var failed []string
	for _, r := range got.Operations {
		said += r.Error + strings.Join(r.Warnings, " ")
		if r.hasFailed() {
			failed = append(failed, r.Instance)
		}
	}
	wantFailed := slices.Sorted(slices.Values(expandNames(tt.Failed)))
	if !slices.Equal(slices.Compact(failed), wantFailed) || (code != 0) != (len(wantFailed) > 0) {
		t.Errorf("got exit code %d and failures on %q, want them on %q", code, failed, wantFailed)
	}
	if !strings.Contains(said, tt.Says) || tt.Says == "" && said != "" {
		t.Errorf("got the errors and warnings %.500q, want %q", said, tt.Says)
	}
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	if tt.Operations != nil && !maps.Equal(cluster.operations, tt.Operations) {
		t.Errorf("got the operations %v, want %v", cluster.operations, tt.Operations)
	}
	if tt.Diagnoses > 0 && cluster.diagnoses != tt.Diagnoses {
		t.Errorf("got %d diagnoses, want %d", cluster.diagnoses, tt.Diagnoses)
	}
	if tt.MaxOpen > 0 && cluster.maxOpen > tt.MaxOpen {
		t.Errorf("got %d open operations, want at most %d", cluster.maxOpen, tt.MaxOpen)
	}
}

func TestPattern_FailsIfTheTenantCannotBeInferred(t *testing.T) {
	cluster := &patternCluster{patternCase: patternCase{Instances: []string{"mp-1"}, Models: []any{
		map[string]any{"model_name": "m", "world_size": 1, "cache_salt": "a"},
		map[string]any{"model_name": "m", "world_size": 1, "cache_salt": "b"},
	}}}
	server := httptest.NewTestServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/directory/diagnose" {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		cluster.ServeHTTP(w, r)
	}))
	defer func(previous *http.Transport) { baseTransport = previous }(baseTransport)
	baseTransport = server.Client().Transport.(*http.Transport)
	code, stdout, stderr := kvctrld("delete", "*", "--tokens=0..1023", "--addr=http://n1:9300")
	if code != exitFailed || !strings.Contains(stdout, "cannot find the tenant") {
		t.Errorf("got exit code %d, %q and %q, want a failure on the server", code, stdout, stderr)
	}
}
