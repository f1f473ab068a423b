package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// awaitHitRate waits until a replica's report has at least the given number of computed tokens of a model.
func awaitHitRate(t *testing.T, r *Replica, model string, computedTokens uint64) hitrate.Figures {
	t.Helper()
	var status struct {
		HitRate hitrate.Report `json:"hit_rate"`
	}
	Eventually(t, formTimeout, "a hit rate for "+model, func() error {
		_, body := doRequest(t, http.MethodGet, r.URL("/admin/status"), "")
		err := json.Unmarshal([]byte(body), &status)
		got := status.HitRate.Models[model]
		if err == nil && (got.Served == nil || got.Total.Computed < computedTokens) {
			return fmt.Errorf("got %+v", status.HitRate)
		}
		return err
	})
	return status.HitRate.Models[model]
}

// TestHitRate_ShowsWhatRoutingGains runs two fleets with different routing, and then kills the leader. The servers use
// P2P, so round robin loads the earlier turns of a conversation instead of recomputing them.
func TestHitRate_ShowsWhatRoutingGains(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true})
	leader, followers := c.Roles()
	for _, routing := range []string{"cache-aware", "round-robin"} {
		simulateBeside(t, "--coordinator", followers[0].URL(""), "--routing", routing, "--model", routing,
			"--name", routing, "--rate", "40", "--chunk-size", "16")
	}
	const enough = 800 * 16
	cacheAware := awaitHitRate(t, followers[1], "cache-aware", enough)
	roundRobin := awaitHitRate(t, followers[1], "round-robin", enough)
	t.Logf("cache-aware: %+v, round robin: %+v", cacheAware.Total, roundRobin.Total)
	if *cacheAware.L1 <= *roundRobin.L1 || *cacheAware.L2 >= *roundRobin.L2 {
		t.Error("want more hits in L1 and fewer at peers with cache-aware routing than with round robin")
	}
	if total := roundRobin.Total; total.Recomputed > total.HitL2/2 {
		t.Errorf("got %d recomputed tokens, want far fewer than the %d loaded ones", total.Recomputed, total.HitL2)
	}
	awaitCLI(t, followers[1].URL(""), 0, []string{"Served hit rate (last 5 min): ", "    round-robin: "},
		"status", "--verbose")

	leader.Kill()
	awaitHitRate(t, followers[1], "round-robin", roundRobin.Total.Computed+enough/4)
}

func TestHitRate_PredictionLeavesOutOperators(t *testing.T) {
	t.Parallel()
	engines, servers := Start(t, Options{}), Start(t, Options{Coordinator: true})
	simulateBeside(t, "--pull", engines.PullAddr(), "--reply", engines.ReplyAddr(), "--prompt", "0..1023", "--rate=-1")
	simulateBeside(t, "--coordinator", servers.URL(""), "--prompt", "0..1023", "--rate=-1")
	for r, route := range map[*Replica]string{engines: "/lookup", servers: "/directory/match"} {
		Eventually(t, formTimeout, "the prompt is found", func() error {
			_, stdout, stderr := runCLI(t, r.URL(""), "lookup", "--tokens", "0..1023")
			if !strings.Contains(stdout, "-0 ") {
				return fmt.Errorf("got %q and %q", stdout, stderr)
			}
			return nil
		})
		runCLI(t, r.URL(""), "diagnose", "--tokens", "0..1023")
		doRequest(t, http.MethodPost, r.URL(route), `{"tokens":[1,2,3],"token_ids":[1,2,3],"model_name":"sim"}`)
		want := fmt.Sprintf("\nkvctrl_http_lookup_tokens_total{route=%q} 3\n", route)
		if !strings.Contains(text(t, r, "/metrics"), want) {
			t.Errorf("got no %q in /metrics, want only the router's lookup to count", want)
		}
	}
}

// simulateOverfullEngines starts two engines with two ranks each, whose conversations exceed their caches.
func simulateOverfullEngines(t *testing.T, r *Replica) {
	t.Helper()
	simulateBeside(t, "--pull", r.PullAddr(), "--reply", r.ReplyAddr(), "--plugin", "--instances", "2", "--ranks", "2",
		"--capacity", "100")
}

// awaitEngineHitRate waits until a replica knows that both engines have hit, and have lost tokens to evictions.
func awaitEngineHitRate(t *testing.T, r *Replica) {
	t.Helper()
	Eventually(t, formTimeout, "the hit rates of the engines", func() error {
		var fleet httpapi.Instances
		err := json.Unmarshal([]byte(text(t, r, "/instances")), &fleet)
		if err == nil && (len(fleet.Instances) != 2 || slices.ContainsFunc(fleet.Instances,
			func(e httpapi.ListedInstance) bool {
				return e.HitRate == nil || e.HitRate.Total.LMCache == 0 || e.HitRate.Total.Evicted == 0
			})) {
			return fmt.Errorf("got %+v", fleet)
		}
		return err
	})
}

// The engines' heartbeats go to one follower. The other one reports their rates, even after it has restarted.
func TestHitRate_OfEnginesIsOnEveryReplica(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{})
	_, followers := c.Roles()
	simulateOverfullEngines(t, followers[0])
	awaitEngineHitRate(t, followers[1])
	followers[1].Kill()
	followers[1].Restart()
	awaitEngineHitRate(t, followers[1])
	awaitCLI(t, followers[1].URL(""), 0,
		[]string{"Served hit rate (last 5 min): ", "lost to evictions", "EVICTION AGE\nsim-"}, "status", "--verbose")
}
