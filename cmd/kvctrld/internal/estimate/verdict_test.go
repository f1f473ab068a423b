package estimate

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/sim/routing"
)

func TestJudge_WeighsPrefillWorkAndWaits(t *testing.T) {
	for name, tt := range map[string]struct {
		observed, history, kvctrl outcome // with the current routing, a router's own history, and kvctrl
		wantImproves              bool
		wantBaseline              routing.Policy
		wantText                  string
	}{
		"a hot server at the same hit rate": {
			observed:     outcome{hitRate: 0.6, wait: 24},
			history:      outcome{hitRate: 0.4, wait: 2},
			kvctrl:       outcome{hitRate: 0.6, wait: 1.3},
			wantImproves: true,
			wantBaseline: routing.Observed,
			wantText:     "would cut the p90 wait to 1.30s, from 24.00s with your current routing",
		},
		"a hot server that any cache-aware router relieves": {
			observed:     outcome{hitRate: 0.62, wait: 24},
			history:      outcome{hitRate: 0.6, wait: 1.3},
			kvctrl:       outcome{hitRate: 0.6, wait: 1.3},
			wantImproves: false,
			wantBaseline: routing.RouterHistory,
			wantText: "would improve on your current routing, " +
				"which has a hit rate of 62.0% and a p90 wait of 24.00s",
		},
		"a small gain in hit rate that halves the prefill work": {
			observed:     outcome{hitRate: 0.979, wait: 0.1},
			history:      outcome{hitRate: 0.9, wait: 0.1},
			kvctrl:       outcome{hitRate: 0.991, wait: 0.1},
			wantImproves: true,
			wantBaseline: routing.Observed,
			wantText:     "save 57% of the prefill work",
		},
		"a larger gain in hit rate that saves little prefill work": {
			observed:     outcome{hitRate: 0.1, wait: 1},
			history:      outcome{hitRate: 0.2, wait: 1},
			kvctrl:       outcome{hitRate: 0.225, wait: 1},
			wantImproves: false,
			wantBaseline: routing.RouterHistory,
			wantText:     "would not improve",
		},
		"more hits with much longer waits": {
			observed:     outcome{hitRate: 0.5, wait: 1},
			history:      outcome{hitRate: 0.4, wait: 9},
			kvctrl:       outcome{hitRate: 0.6, wait: 4},
			wantImproves: false,
			wantBaseline: routing.Observed,
			wantText:     "a p90 wait of 4.00s",
		},
		"waits that are too short to matter": {
			observed:     outcome{hitRate: 0.5, wait: 0.1},
			history:      outcome{hitRate: 0.5, wait: 0.1},
			kvctrl:       outcome{hitRate: 0.5, wait: 0.02},
			wantImproves: false,
			wantBaseline: routing.Observed,
			wantText:     "would not improve",
		},
		"nothing left to save": {
			observed:     outcome{hitRate: 1, wait: 0},
			history:      outcome{hitRate: 1, wait: 0},
			kvctrl:       outcome{hitRate: 1, wait: 0},
			wantImproves: false,
			wantBaseline: routing.Observed,
			wantText:     "would not improve",
		},
	} {
		figures := Figures{HitRates: ByPolicy{routing.Unlimited: 1}, WaitP90: ByPolicy{}}
		for policy, o := range map[routing.Policy]outcome{
			routing.Observed: tt.observed, routing.RouterHistory: tt.history, routing.KVCtrl: tt.kvctrl,
		} {
			figures.HitRates[policy] = o.hitRate
			figures.WaitP90[policy] = o.wait
		}
		report := Report{
			Servers: 4, Figures: figures, Variations: []Variation{{Figures: figures}},
			Curve: []CurvePoint{{Figures: figures}}, isLoggedFleet: true,
		}
		got := report.judge()
		if got.Improves != tt.wantImproves || got.Baseline != tt.wantBaseline ||
			!strings.Contains(got.Text, tt.wantText) {
			t.Errorf("%s: got %+v, want improves=%t against %s, and %q",
				name, got, tt.wantImproves, tt.wantBaseline, tt.wantText)
		}
	}
}

// kvctrl is no better than RouterHistory here, but with vllm-router it cuts the wait from 7 s (CacheAware) to 3 s
// (KVAware). That is an improvement only if the logged routing is slow, too.
func TestJudge_ComparesThePoliciesOfVLLMRouter(t *testing.T) {
	for observedWait, improves := range map[float64]bool{9: true, 3: false} {
		figures := Figures{
			HitRates: ByPolicy{
				routing.Unlimited: 1, routing.Observed: 0.2, routing.RouterHistory: 0.23, routing.KVCtrl: 0.23,
				routing.KVAware: 0.21, routing.CacheAware: 0.26,
			},
			WaitP90: ByPolicy{
				routing.Observed: observedWait, routing.RouterHistory: 3, routing.KVCtrl: 3, routing.KVAware: 3,
				routing.CacheAware: 7,
			},
		}
		report := Report{
			Servers: 4, Figures: figures, Variations: []Variation{{Figures: figures}},
			Curve: []CurvePoint{{Figures: figures}}, isLoggedFleet: true,
		}
		got := report.judge()
		recommendsKVCtrl := strings.HasPrefix(got.Text, "With vllm-router, kvctrl would")
		if got.Improves != improves || recommendsKVCtrl != improves {
			t.Errorf("observed wait of %v s: got %+v, want improves=%t", observedWait, got, improves)
		}
	}
}

func TestJudge_PromisesNothingForVLLMRouterInARollout(t *testing.T) {
	figures := func(kvctrl float64) Figures {
		return Figures{HitRates: ByPolicy{
			routing.Unlimited: 1, routing.RouterHistory: 0.5, routing.KVCtrl: kvctrl, routing.KVAware: 0.6,
			routing.CacheAware: 0.2,
		}}
	}
	tie, gain := figures(0.5), figures(0.9) // of kvctrl against the router's history
	rollout := Setup{Rollout: true}
	for _, test := range []struct {
		name                     string
		configured, variation    Variation
		improves, needsDiscovery bool
	}{
		{name: "only with vllm-router", configured: Variation{rollout, tie}, variation: Variation{Setup{}, tie}},
		{
			name:           "in the rollout",
			configured:     Variation{rollout, gain},
			variation:      Variation{Setup{}, tie},
			improves:       true,
			needsDiscovery: true,
		},
		{
			name:           "in a variation",
			configured:     Variation{rollout, tie},
			variation:      Variation{Setup{Rollout: true, Routers: 2}, gain},
			needsDiscovery: true,
		},
	} {
		report := Report{
			Servers: 4, Setup: test.configured.Setup, Figures: test.configured.Figures,
			Variations: []Variation{test.variation}, Curve: []CurvePoint{{Figures: tie}},
		}
		got := report.judge()
		if got.Improves != test.improves || strings.Contains(got.Text, "With vllm-router") ||
			strings.Contains(got.Text, "discovers new addresses") != test.needsDiscovery {
			t.Errorf("gain %s: got %+v, want improves=%t and needsDiscovery=%t",
				test.name, got, test.improves, test.needsDiscovery)
		}
	}
}
