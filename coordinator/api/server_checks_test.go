package api

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// findingCodes returns the codes of the findings. A problem has the suffix "!".
func findingCodes(findings []problem.Finding) string {
	var codes []string
	for _, f := range findings {
		if f.Urgent {
			f.Code += "!"
		}
		codes = append(codes, f.Code)
	}
	return strings.Join(codes, " ")
}

func TestServerCheck_SeparatesProblemsFromNotices(t *testing.T) {
	type probe = client.ProbeResult
	withPlugin := attached.Engine{Model: "m", Suffix: "~kv0123456789abcdef"}
	for _, tt := range []struct {
		name       string
		change     func(*serverCheck)
		want       string // in the format of findingCodes
		wantAdvice []string
	}{
		{
			name:   "healthy",
			change: func(c *serverCheck) { c.probe = probe{LMCacheDriven: true, HashAlgorithm: "blake3"} },
		},
		{
			name:       "port never open",
			change:     func(c *serverCheck) { c.probe.PortError = "connection refused" },
			want:       "http_port_unreachable!",
			wantAdvice: []string{"--http-host 0.0.0.0", "spec.extraArgs"},
		},
		{
			name:       "port stopped responding",
			change:     func(c *serverCheck) { c.probe = probe{PortError: "x", WasReachable: true} },
			want:       "http_port_unreachable!",
			wantAdvice: []string{"responded earlier"},
		},
		{
			name: "port of a crashed server",
			change: func(c *serverCheck) {
				c.probe.PortError = "x"
				c.missedHeartbeats = true
			},
		},
		{
			name:       "wrong API key",
			change:     func(c *serverCheck) { c.probe.KeyRejected = true },
			want:       "api_key_rejected!",
			wantAdvice: []string{"--api-key-file", "spec.env"},
		},
		{
			name:       "wrong hash",
			change:     func(c *serverCheck) { c.probe.HashAlgorithm = "builtin" },
			want:       "hash_mismatch!",
			wantAdvice: []string{"--hash-algorithm", "spec.server.hashAlgorithm"},
		},
		{
			name: "hash that falls back to builtin",
			change: func(c *serverCheck) {
				c.probe.HashAlgorithm = "sha256_cbor"
				c.hashAlgorithm = "builtin"
			},
		},
		{
			name:       "no events from an idle server",
			change:     func(c *serverCheck) { c.reportsEvents = false },
			want:       "no_events",
			wantAdvice: []string{"--coordinator-event-reporting", "spec.coordinator.l2EventReporting"},
		},
		{
			name: "no events from a server with chunks",
			change: func(c *serverCheck) {
				c.reportsEvents = false
				c.probe.HasL1Keys = true
			},
			want:       "no_events!",
			wantAdvice: []string{"--coordinator-event-reporting", "spec.coordinator.l2EventReporting"},
		},
		{
			name:       "engine_driven without routers",
			change:     func(c *serverCheck) { c.probe.EngineDriven = true },
			want:       "no_token_ids",
			wantAdvice: []string{"lmcache_driven"},
		},
		{
			name: "no token IDs for routers",
			change: func(c *serverCheck) {
				c.omitsTokenIDs = true
				c.routersNeedTokenIDs = true
			},
			want:       "no_token_ids!",
			wantAdvice: []string{"lmcache_driven"},
		},
		{
			name: "token IDs discarded by kvctrl",
			change: func(c *serverCheck) {
				c.omitsTokenIDs = true
				c.discardsTokenIDs = true
				c.probe.LMCacheDriven = true
			},
			want:       "no_token_ids",
			wantAdvice: []string{"--token-memory 0"},
		},
		{
			name: "only prefetched chunks",
			change: func(c *serverCheck) {
				c.omitsTokenIDs = true
				c.probe.LMCacheDriven = true
			},
		},
		{
			name:   "adapter evicts",
			change: func(c *serverCheck) { c.probe.EvictsFromL2 = true },
			want:   "adapter_evicts",
		},
		{
			name: "adapter evicts despite pins",
			change: func(c *serverCheck) {
				c.probe.EvictsFromL2 = true
				c.hasPins = true
			},
			want:       "adapter_evicts!",
			wantAdvice: []string{`"eviction"`, "--l2-limit"},
		},
		{
			name:       "untested",
			change:     func(c *serverCheck) { c.probe.Version = "0.9.0" },
			want:       "lmcache_version",
			wantAdvice: []string{"tested"},
		},
		{
			name:       "no engines",
			change:     func(c *serverCheck) { c.probe.NoEngines = true },
			want:       "no_engines",
			wantAdvice: []string{"lmcache-inject"},
		},
		{
			name: "engines with the plugin",
			change: func(c *serverCheck) {
				c.engines, c.requiresPlugin = []attached.Engine{withPlugin}, true
			},
		},
		{
			name:       "one engine without the plugin",
			change:     func(c *serverCheck) { c.engines = []attached.Engine{withPlugin, {Model: "m"}} },
			want:       "plugin_missing",
			wantAdvice: []string{"kvctrl-lmcache"},
		},
		{
			name: "engines without the required plugin",
			change: func(c *serverCheck) {
				c.engines, c.requiresPlugin = []attached.Engine{{Model: "m"}, {Model: "n"}}, true
			},
			want: "plugin_missing!",
		},
		{
			name:       "ID from LMCache",
			change:     func(c *serverCheck) { c.ID = "0b0e4b0a-9c5e-4d0b-8a3e-2f6f1c7d9e11" },
			want:       "random_instance_id",
			wantAdvice: []string{"--instance-id", "spec.extraArgs"},
		},
		{
			name:   "ID from kvctrl",
			change: func(c *serverCheck) { c.ID = "mp-0b0e4b0a9c5e4d0b8a3e2f6f1c7d9e11" },
			want:   "random_instance_id",
		},
	} {
		check := serverCheck{reportsEvents: true, hashAlgorithm: "blake3",
			ID: "mp-1"}
		tt.change(&check)
		findings := check.findings()
		if got := findingCodes(findings); got != tt.want {
			t.Errorf("%s: got %q, want %q", tt.name, got, tt.want)
			continue
		}
		for _, want := range tt.wantAdvice {
			if !strings.Contains(findings[0].Advice, want) {
				t.Errorf("%s: got the advice %q, want %q in it", tt.name, findings[0].Advice, want)
			}
		}
	}
}

func TestCheckP2P_NamesOnlyServersThatCannotExchangeChunks(t *testing.T) {
	server := func(id, p2pURL string) directory.Server {
		return directory.Server{ID: id, P2PURL: p2pURL}
	}
	a, b, withP2P := server("a", ""), server("b", ""), server("c", "c:8500")
	for _, tt := range []struct {
		servers []directory.Server
		shared  []string // the servers that share a pool
		want    []string // the subjects; "" is the whole fleet
	}{
		{servers: []directory.Server{a}},
		{servers: []directory.Server{a, b}, want: []string{""}},
		{servers: []directory.Server{a, b}, shared: []string{"a", "b"}},
		{servers: []directory.Server{a, b, withP2P}, shared: []string{"b"}, want: []string{"a"}},
	} {
		var got []string
		for _, f := range checkP2P(tt.servers, map[string][]string{"s3": tt.shared}) {
			got = append(got, f.Name)
		}
		if !slices.Equal(got, tt.want) {
			t.Errorf("%+v: got %q, want %q", tt, got, tt.want)
		}
	}
}

func TestFindings_AppearInBothStatusEndpointsAndInTheMetrics(t *testing.T) {
	withFaults := func(o *Options) {
		o.Probe = func(string) client.ProbeResult { return client.ProbeResult{PortError: "connection refused"} }
		o.Routing = func() replica.RoutingReport {
			return replica.RoutingReport{
				Summary:  replica.Routing{KVEvents: &replica.KVEventsSummary{}},
				Engines:  []replica.VLLMEngine{{Pod: "engine:8000"}},
				Findings: []problem.Finding{{Code: "no_router"}},
			}
		}
	}
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", registration("mp-1", "10.0.1.1", 8080)), 200, "")
		c.store(l1Holder("mp-1"), 1, sequence(8), singleRank) // without token IDs
		for _, path := range []string{"/status", "/admin/status"} {
			var status struct {
				Problems []problem.Finding
				Routing  replica.Routing
			}
			if err := json.Unmarshal(r.send(t, "GET", path, "").Body.Bytes(), &status); err != nil {
				t.Fatal(err)
			}
			const want = "http_port_unreachable! no_token_ids! few_replicas no_router"
			if got := findingCodes(status.Problems); got != want || status.Routing.KVEvents == nil {
				t.Errorf("%s: got %q and %+v, want %q and a summary of the KV events", path, got, status.Routing, want)
			}
		}
		if got, _ := r.serverProblems(t); got != "mp-1 http_port_unreachable; mp-1 no_token_ids; " {
			t.Errorf("attention: got %q, want the two problems of mp-1", got)
		}
		metrics := r.send(t, "GET", "/metrics", "").Body.String()
		for _, line := range []string{
			`kvctrl_problems{code="http_port_unreachable",severity="problem"} 1`,
			`kvctrl_problems{code="few_replicas",severity="notice"} 1`,
			`kvctrl_problems{code="same_id",severity="problem"} 0`,
			`kvctrl_coordinator_server_problems{code="http_port_unreachable"} 1`,
			`kvctrl_coordinator_server_problems{code="no_token_ids"} 1`,
			`kvctrl_coordinator_server_problems{code="hash_mismatch"} 0`,
			`kvctrl_routing_problems{code="no_router"} 0`,
		} {
			if !strings.Contains(metrics, line+"\n") {
				t.Errorf("got metrics without the line %q, want it", line)
			}
		}
	}, withFaults)
}
