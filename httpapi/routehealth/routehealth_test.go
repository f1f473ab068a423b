package routehealth

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/routers/engines"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// healthy returns a routing path with one server, one engine and one router.
func healthy() *observation {
	return &observation{
		podStatus: &podmap.Status{Servers: 1, Pods: 1},
		podMap:    &podmap.Map{Servers: map[string]podmap.Server{"mp-1": {Pods: []podmap.Pod{{Address: "e:8000"}}}}},
		servers:   []Server{{ID: "mp-1", InUse: true}},
		routers:   routerState{Publishes: true, HasEventPorts: true, Inbound: 1},
		peers:     peerRouters{complete: true},
		sources:   []engines.Source{{Address: "e:8000", Connected: true}},
	}
}

// codes returns the codes of the findings. A problem has the suffix "!".
func codes(findings []problem.Finding) string {
	var all []string
	for _, f := range findings {
		if f.Urgent {
			f.Code += "!"
		}
		all = append(all, f.Code)
	}
	return strings.Join(all, " ")
}

func TestFindings_AreProblemsOnlyIfTheyNeedAnOperator(t *testing.T) {
	refused := map[string]string{"tcp://router:5557": "connection refused"}
	for _, tt := range []struct {
		name   string
		change func(*observation)
		want   string
	}{
		{"healthy", func(*observation) {}, ""},
		{"nothing configured", func(o *observation) { *o = observation{} }, ""},
		{"invalid pod map", func(o *observation) { o.podStatus.Fault = "x" }, "pod_map_invalid!"},
		{"pods never listed", func(o *observation) { o.podStatus.Kubernetes, o.podMap = "403", nil },
			"pod_list_failed!"},
		{"pod watch interrupted", func(o *observation) { o.podStatus.Kubernetes = "EOF" },
			"pod_list_failed!"},
		{"selector matches nothing", func(o *observation) { o.podStatus.EmptySelectors = []string{"app=vlm"} },
			"no_engine_pods"},
		{"events_port without a StatefulSet", func(o *observation) { o.podStatus.Problems = []string{"x"} },
			"event_port_failed!"},
		{"used server without pods", func(o *observation) { o.servers[0].ID = "mp-2" },
			"server_without_pods!"},
		{"idle server without pods", func(o *observation) { o.servers[0] = Server{ID: "mp-2"} },
			"server_without_pods"},
		{"map that only renames models", func(o *observation) { o.podStatus.Pods, o.podMap.Servers = 0, nil }, ""},
		{"invalid engine file", func(o *observation) { o.engineFileError = errors.New("x") },
			"engine_file_invalid!"},
		{"engine disconnected", func(o *observation) { o.sources[0].Connected = false },
			"engine_events_unreadable!"},
		{"engine loads its model", func(o *observation) {
			o.servers[0].NoEngines, o.sources[0] = true, engines.Source{Server: "mp-1"}
		}, "engine_events_unreadable"},
		{"ready pod without an engine", func(o *observation) {
			o.podStatus.UsesKubernetes, o.servers[0] = true, Server{ID: "mp-1", NoEngines: true}
		}, "engine_detached!"},
		{"engine sends garbage", func(o *observation) { o.sources[0].Error = "not msgpack" },
			"engine_events_unreadable!"},
		{"engine pod deleted", func(o *observation) { o.sources[0] = engines.Source{Departing: true} }, ""},
		{"event port in use", func(o *observation) { o.listenErrors = map[string]string{"e:8000": "in use"} },
			"event_port_failed!"},
		{"wrong block size", func(o *observation) { o.misalignedChunks = 1 },
			"block_size_mismatch!"},
		{"router down, seen by the leader", func(o *observation) { o.routers.Errors = refused },
			"router_unreachable!"},
		{"router down, seen by a follower", func(o *observation) { o.peers.errors = refused },
			"router_unreachable!"},
		{"no router", func(o *observation) { o.routers.Inbound = 0 }, "no_router!"},
		{"router on another replica", func(o *observation) { o.routers.Inbound, o.peers.inbound = 0, 1 }, ""},
		{"router perhaps on a replica that did not respond", func(o *observation) {
			o.routers.Inbound, o.peers.complete = 0, false
		}, "no_router"},
	} {
		o := healthy()
		tt.change(o)
		if got := codes(o.findings()); got != tt.want {
			t.Errorf("%s: got %q, want %q", tt.name, got, tt.want)
		}
	}
}

func TestFindings_WrongModelEntriesAreReported(t *testing.T) {
	const path = "/models/Llama-3.1-8B"
	// The plugin stores this snapshot as org/model.
	snapshot := "/" + strings.Repeat("x", 99) + "/models--org--model/snapshots/" + strings.Repeat("0e", 20)
	for _, tt := range []struct {
		entry         string
		stored, asked []string
		want          string
	}{
		{path + ": llama-chat", []string{path}, nil, ""},
		{path + ": llama-chat", nil, []string{"llama-chat"}, ""},
		{path + ": llama-chat", []string{path}, []string{"mistral"}, ""},
		{snapshot + ": llama-chat", []string{"org/model"}, nil, ""},
		{snapshot + ": org/model", []string{"org/model"}, nil, ""},
		{snapshot + ": llama-chat", []string{snapshot, "org/model"}, nil, ""},
		{snapshot + ": lama-chat", []string{"org/model"}, []string{"llama-chat"}, "model_name_mismatch!"},
		{"llama-chat: " + path, []string{path}, nil, "model_name_mismatch!"},
		{"/model/Llama-3.1-8B: llama-chat", []string{path}, nil, "model_name_mismatch!"},
		{"/models/Lama-3.1-8B: llama-chat", []string{path}, nil, "model_name_mismatch!"},
		{"/models/llama-3.1-8b/: llama-chat", []string{path}, nil, "model_name_mismatch!"},
		{path + ": lama-chat", []string{path}, []string{"llama-chat"}, "model_name_mismatch!"},
		{"/models/Llama-3.1-70B: llama-chat", []string{path}, nil, "model_name_mismatch"},
		{"/models/mistral: mistral", []string{path}, nil, "model_name_mismatch"},
	} {
		for _, layout := range []string{"models: {%s}\nservers: {mp-1: {pods: [e:8000]}}",
			"servers: {mp-1: {models: {%s}, pods: [e:8000]}}"} {
			o := healthy()
			var err error
			if o.podMap, err = podmap.Parse(fmt.Appendf(nil, layout, tt.entry)); err != nil {
				t.Fatal(err)
			}
			o.storedModels, o.unknownModels = tt.stored, tt.asked
			if got := codes(o.findings()); got != tt.want {
				t.Errorf("%+v: got %q, want %q", tt, got, tt.want)
			}
		}
	}
}

func TestFindings_LostPodsAreAProblemOnlyIfTheServerStaysBusy(t *testing.T) {
	for name, tt := range map[string]struct {
		busyUntil, wantProblemAt, wantNoticeAt time.Duration
	}{
		"scale-in":                      {},
		"pod finishes its requests":     {busyUntil: time.Minute},
		"selector no longer finds pods": {10 * time.Minute, 2*time.Minute + 10*time.Second, 12 * time.Minute},
	} {
		o, m, start := healthy(), New(Options{}), time.Unix(1, 0)
		m.trackDepartures(o.podMap, o.servers, start)
		o.podMap.Servers = nil
		for elapsed := 10 * time.Second; elapsed < 15*time.Minute; elapsed += 10 * time.Second {
			if elapsed <= tt.busyUntil {
				o.servers[0].Activity++
			}
			o.departed = m.trackDepartures(o.podMap, o.servers, start.Add(elapsed))
			want := "server_without_pods"
			if elapsed >= tt.wantProblemAt && elapsed < tt.wantNoticeAt {
				want += "!"
			}
			if got := codes(o.findings()); got != want {
				t.Fatalf("%s, after %v: got %q, want %q", name, elapsed, got, want)
			}
		}
	}
}

// fakeCluster maps the ID of each other replica to its response. An empty response stands for an error.
type fakeCluster map[string]string

func (c fakeCluster) OtherMembers() []string { return slices.Collect(maps.Keys(c)) }

func (c fakeCluster) CallMember(_ context.Context, id, _ string, _ []byte) ([]byte, error) {
	if c[id] == "" {
		return nil, errors.New("unreachable")
	}
	return []byte(c[id]), nil
}

func TestPollPeers_SumsTheConnectionsOfTheReplicasThatRespond(t *testing.T) {
	cluster := fakeCluster{"n2": `{"inbound":2}`, "n3": `{"inbound":1,"outbound":1,"errors":{"tcp://r:1":"refused"}}`}
	for _, wantComplete := range []bool{true, false} {
		got := pollPeers(t.Context(), cluster)
		if got.complete != wantComplete || got.inbound != 3 || got.outbound != 1 || len(got.errors) != 1 {
			t.Errorf("got %+v, want 3 inbound, 1 outbound, 1 error and complete=%t", got, wantComplete)
		}
		cluster["n4"] = ""
	}
}
