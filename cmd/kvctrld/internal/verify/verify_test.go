package verify

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
)

// expect checks an engine's result, and that its checks, as lines of "name result: detail advice", contain some texts.
func expect(t *testing.T, r EngineReport, want Result, texts ...string) {
	t.Helper()
	lines := ""
	for _, c := range r.Checks {
		lines += fmt.Sprintf("%s %s: %s %s\n", c.Name, c.Result, c.Detail, c.Advice)
		if needsAdvice := c.Result == Failed || c.Result == Inconclusive; needsAdvice != (c.Advice != "") {
			t.Errorf("the %s check is %s, with the advice %q", c.Name, c.Result, c.Advice)
		}
	}
	if r.Result != want {
		t.Errorf("the result is %s, want %s:\n%s", r.Result, want, lines)
	}
	for _, text := range texts {
		if !strings.Contains(lines, text) {
			t.Errorf("the checks lack %q:\n%s", text, lines)
		}
	}
}

// always returns a fakeEngine.damage that is the same for every load.
func always(damage float64) func(int) float64 { return func(int) float64 { return damage } }

// firstLoads returns a fakeEngine.damage that spares all loads after the first n.
func firstLoads(n int, damage float64) func(int) float64 {
	return func(load int) float64 {
		if load <= n {
			return damage
		}
		return 0
	}
}

func TestRun_HealthyEnginesPass(t *testing.T) {
	for name, e := range map[string]*fakeEngine{
		"in-process":                   {},
		"MP server":                    {mp: true},
		"no prefix cache":              {noPrefixCache: true},
		"busy and without metrics":     {busy: true, noMetrics: true},
		"unmodified":                   {unmodified: true},
		"unmodified, busy and details": {unmodified: true, busy: true, details: true},
		"rounding":                     {kernelNoise: 0.15},
		"doubtful first round":         {damage: firstLoads(8, 0.3)},
		"small chunks":                 {chunkSize: 16},
		"large chunks":                 {chunkSize: 1024},
		"large chunks on an MP server": {chunkSize: 784, mp: true},
		"hybrid with large chunks":     {mp: true, hybrid: true, separateGroups: true, chunkSize: 1056},
		"context of one chunk":         {maxTokens: 300},
		"few log probabilities":        {maxTop: 3},
		"small vocabulary":             {vocabulary: 256},
		"API key":                      {apiKey: "secret"},
	} {
		t.Run(name, func(t *testing.T) {
			r := newFakeCluster(e).verify(t, Options{APIKey: "secret"})[0]
			expect(t, r, Passed, "index passed", "hit passed", "without the cache", "move skipped", "peer skipped")
			if r.Instance != "a" || r.Model != "base" || r.Checks[1].LoadedSeconds <= 0 || r.Checks[1].Distance == nil {
				t.Errorf("the report is incomplete: %+v", r)
			}
		})
	}
}

func TestRun_Hit(t *testing.T) {
	const wrong, upgrade = "hit failed: the output is wrong", "Install version " + supported.Plugin
	for _, tt := range []struct {
		name   string
		engine *fakeEngine
		want   Result
		texts  []string
	}{
		{
			name:   "unmodified",
			engine: &fakeEngine{unmodified: true, damage: always(1)},
			want:   Failed,
			texts:  []string{wrong, "4463", upgrade},
		},
		{
			name:   "unmodified without a prefix cache",
			engine: &fakeEngine{unmodified: true, noPrefixCache: true, damage: always(1)},
			want:   Failed,
			texts:  []string{wrong, "4463"},
		},
		{
			name:   "unmodified and busy",
			engine: &fakeEngine{unmodified: true, busy: true, damage: always(1)},
			want:   Failed,
			texts:  []string{wrong},
		},
		{
			name:   "slight damage",
			engine: &fakeEngine{damage: always(0.28), noise: 0.03},
			want:   Failed,
			texts:  []string{wrong, "supported pair"},
		},
		{
			name:   "MP server",
			engine: &fakeEngine{mp: true, noPrefixCache: true, damage: always(1)},
			want:   Failed,
			texts:  []string{wrong, "MP server"},
		},
		{
			name:   "load fails",
			engine: &fakeEngine{loadStatus: 500},
			want:   Failed,
			texts:  []string{"hit failed: a request for a cached prompt"},
		},
		{
			name:   "load is turned away",
			engine: &fakeEngine{loadStatus: 503},
			want:   Inconclusive,
			texts:  []string{"less busy"},
		},
		{
			name:   "one wrong load",
			engine: &fakeEngine{damage: firstLoads(1, 1)},
			want:   Inconclusive,
			texts:  []string{"only for a few of 16 prompts Run the command again when the engine is idle."},
		},
		{
			name:   "near the limit",
			engine: &fakeEngine{damage: always(0.19)},
			want:   Passed,
			texts:  []string{"within the limit after a cache hit (distance 0.19 of 0.20)"},
		},
		{
			name:   "noisy",
			engine: &fakeEngine{noise: 0.3},
			want:   Inconclusive,
			texts:  []string{"also varies without LMCache", "idle"},
		},
		{
			name:   "noisy kernels",
			engine: &fakeEngine{kernelNoise: 0.3},
			want:   Inconclusive,
			texts:  []string{"also varies without LMCache"},
		},
		{
			name:   "constant output",
			engine: &fakeEngine{constant: true},
			want:   Inconclusive,
			texts:  []string{"hardly depends"},
		},
		{
			name:   "old plugin",
			engine: &fakeEngine{oldPlugin: true},
			want:   Inconclusive,
			texts:  []string{"index passed", "served 0 of 8", upgrade},
		},
		{
			name:   "old plugin and busy",
			engine: &fakeEngine{oldPlugin: true, busy: true, details: true},
			want:   Inconclusive,
			texts:  []string{"confirm only 0 of 16", upgrade},
		},
		{
			name:   "unmodified with an MP server",
			engine: &fakeEngine{unmodified: true, mp: true},
			want:   Inconclusive,
			texts:  []string{"index passed", "served 0 of 8", upgrade},
		},
		{
			name:   "healthy but unconfirmed",
			engine: &fakeEngine{unmodified: true, noMetrics: true},
			want:   Inconclusive,
			texts:  []string{upgrade},
		},
		{
			name:   "a proxy drops the salt",
			engine: &fakeEngine{unmodified: true, dropsSalt: true, details: true},
			want:   Inconclusive,
			texts:  []string{"hit inconclusive"},
		},
		{
			name:   "consumer",
			engine: &fakeEngine{isConsumer: true},
			want:   Inconclusive,
			texts:  []string{"index inconclusive", "runs with kv_role kv_consumer", "hit skipped", "partial skipped"},
		},
		{
			name:   "consumer with an MP server",
			engine: &fakeEngine{mp: true, isConsumer: true},
			want:   Inconclusive,
			texts:  []string{"index inconclusive", "runs with kv_role kv_consumer"},
		},
		{
			name:   "nothing is stored",
			engine: &fakeEngine{storesNothing: true, silent: true},
			want:   Failed,
			texts:  []string{"hit inconclusive", "LMCache stores chunks"},
		},
		{
			name:   "short context",
			engine: &fakeEngine{maxTokens: 256},
			want:   Inconclusive,
			texts:  []string{"--max-model-len"},
		},
		{
			name:   "context below a large chunk",
			engine: &fakeEngine{chunkSize: 4096, maxTokens: 4096},
			want:   Inconclusive,
			texts:  []string{"too short for a chunk of 4096"},
		},
		{
			name:   "no log probabilities",
			engine: &fakeEngine{maxTop: -1},
			want:   Inconclusive,
			texts:  []string{"--max-logprobs"},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			expect(t, newFakeCluster(tt.engine).verify(t, Options{})[0], tt.want, tt.texts...)
		})
	}
}

func TestRun_Index(t *testing.T) {
	for _, tt := range []struct {
		name     string
		engine   *fakeEngine
		reason   string
		queryErr error
		want     Result
		text     string
	}{
		{
			name:   "other seed",
			engine: &fakeEngine{profile: "unknown"},
			want:   Failed,
			text:   "prompt Set PYTHONHASHSEED=0",
		},
		{name: "not registered", engine: &fakeEngine{unregistered: true}, want: Failed, text: `"a" has not registered`},
		{name: "no events", engine: &fakeEngine{silent: true}, want: Failed, text: "reports no chunks"},
		{
			name:   "unknown instance",
			engine: &fakeEngine{unmodified: true, unregistered: true},
			want:   Failed,
			text:   "If it does: Set",
		},
		{
			name:   "other chunk size",
			engine: &fakeEngine{chunkSize: 1024},
			reason: "profile_mismatch",
			want:   Failed,
			text:   "for profile_mismatch",
		},
		{
			name:   "evicted",
			engine: &fakeEngine{silent: true},
			reason: "all_evicted",
			want:   Inconclusive,
			text:   "has room",
		},
		{
			name:   "cut off",
			engine: &fakeEngine{silent: true},
			reason: "worker_suspect",
			want:   Failed,
			text:   "for worker_suspect",
		},
		{
			name:   "some are cut off",
			engine: &fakeEngine{unmodified: true, silent: true},
			reason: "worker_suspect",
			want:   Failed,
			text:   "If it does",
		},
		{
			name:   "stale replica",
			engine: &fakeEngine{silent: true},
			reason: "stale_replica",
			want:   Inconclusive,
			text:   "for stale_replica",
		},
		{
			name:   "silent MP server",
			engine: &fakeEngine{mp: true, silent: true},
			want:   Failed,
			text:   "--coordinator-event-reporting",
		},
		{
			name:   "MP server's hash",
			engine: &fakeEngine{mp: true, silent: true},
			reason: "other_hash",
			want:   Failed,
			text:   "for other_hash",
		},
		{
			name:     "cluster is down",
			engine:   &fakeEngine{},
			queryErr: errors.New("refused"),
			want:     Inconclusive,
			text:     "kvctrld status",
		},
		{
			name:     "router's token",
			engine:   &fakeEngine{},
			queryErr: &ClusterError{Status: 403},
			want:     Inconclusive,
			text:     "the role read",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			cluster := newFakeCluster(tt.engine)
			cluster.reason, cluster.queryErr = tt.reason, tt.queryErr
			expect(t, cluster.verify(t, Options{})[0], tt.want, "index "+string(tt.want), tt.text, "hit passed")
		})
	}
}

func TestRun_DuplicateIDFails(t *testing.T) {
	for _, r := range newFakeCluster(&fakeEngine{id: "a"}, &fakeEngine{id: "a"}).verify(t, Options{}) {
		expect(t, r, Failed, "its own lmcache_instance_id")
	}
}

func TestRun_UnusableServer(t *testing.T) {
	closed := httptest.NewServer(nil)
	closed.Close()
	untrusted := httptest.NewUnstartedServer(nil)
	untrusted.Config.ErrorLog = log.New(io.Discard, "", 0)
	untrusted.StartTLS()
	defer untrusted.Close()
	cluster := newFakeCluster(&fakeEngine{apiKey: "secret"})
	guarded := serve(t, cluster.engines[0])
	respond := func(body string) string {
		return serve(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, body) }))
	}
	broken := serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == completionsPath {
			w.WriteHeader(http.StatusInternalServerError)
		}
		fmt.Fprint(w, `{"data": [{"id": "base"}]}`)
	}))
	hung := serve(t, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }))
	for _, tt := range []struct {
		opts Options
		text string
	}{
		{Options{URLs: []string{closed.URL}}, "that vLLM has finished starting"},
		{Options{URLs: []string{untrusted.URL}}, "SSL_CERT_FILE"},
		{Options{URLs: []string{hung}, Timeout: 20 * time.Millisecond}, "raise --timeout"},
		{Options{URLs: []string{broken}}, "(500) See the engine's log"},
		{Options{URLs: []string{guarded}}, "requires an API key Set VLLM_API_KEY"},
		{Options{URLs: []string{guarded}, APIKey: "guess"}, "rejects the API key"},
		{Options{URLs: []string{guarded + "/docs"}}, "Pass the base URL"},
		{Options{URLs: []string{respond("<html>")}}, "Pass the base URL"},
		{Options{URLs: []string{respond(`{"data": [{"id": "base"}]}`)}}, "/v1/completions failed"},
	} {
		expect(t, cluster.verify(t, tt.opts)[0], Inconclusive, "server inconclusive", tt.text)
	}
}

func TestRun_RouterIsInconclusive(t *testing.T) {
	for name, engines := range map[string][]*fakeEngine{
		"plugin":        {{}, {}},
		"unmodified":    {{unmodified: true}, {unmodified: true}},
		"mixed":         {{unmodified: true}, {}},
		"one MP server": {{mp: true, id: "mp-1"}, {mp: true, id: "mp-1"}},
	} {
		t.Run(name, func(t *testing.T) {
			var turn atomic.Int32
			router := serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				engines[turn.Add(1)%2].ServeHTTP(w, r)
			}))
			r := newFakeCluster(engines...).verify(t, Options{URLs: []string{router}})[0]
			expect(t, r, Inconclusive, "several engines")
			if len(r.Checks) != 1 || r.Instance != "" {
				t.Errorf("the report has results of some engine: %+v", r)
			}
		})
	}
}

func TestRun_ChecksEveryDataParallelRank(t *testing.T) {
	cluster := newFakeCluster(&fakeEngine{}, &fakeEngine{damage: always(1)})
	url := serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		rank, _ := strconv.Atoi(r.Header.Get("X-data-parallel-rank"))
		cluster.engines[rank].ServeHTTP(w, r)
		if r.URL.Path == "/metrics" {
			cluster.engines[1].ServeHTTP(w, r)
		}
	}))
	reports := cluster.verify(t, Options{URLs: []string{url}})
	if len(reports) != 2 || reports[1].Name() != url+" rank 1" {
		t.Fatalf("got %+v, want two ranks", reports)
	}
	expect(t, reports[0], Passed)
	expect(t, reports[1], Failed)
}

func TestRun_EndsWithItsContext(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cluster := newFakeCluster(&fakeEngine{silent: true, onRequest: func(int) { cancel() }})
	report, err := Run(ctx, Options{URLs: []string{serve(t, cluster.engines[0])}, Cluster: cluster,
		IndexWait: time.Hour, Progress: func(string) {}})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want the context's error", err)
	}
	expect(t, report.Engines[0], Inconclusive, "index inconclusive: the command was interrupted")
}

func TestRun_KeepsFinishedChecksAfterInterrupt(t *testing.T) {
	// b gets 25 requests for its first two checks, 24 for each of the next two, and 8 after the copy from a.
	for request, want := range map[int]string{
		10: "index inconclusive",
		20: "index passed, hit inconclusive",
		40: "index passed, hit passed, partial inconclusive",
		55: "index passed, hit passed, partial passed, whole inconclusive",
		79: "index passed, hit passed, partial passed, whole passed, move inconclusive",
	} {
		ctx, cancel := context.WithCancel(t.Context())
		cluster := newFakeCluster(&fakeEngine{}, &fakeEngine{onRequest: func(count int) {
			if count == request {
				cancel()
			}
		}})
		report, err := Run(ctx, Options{URLs: []string{serve(t, cluster.engines[0]), serve(t, cluster.engines[1])},
			Cluster: cluster, Progress: func(string) {}})
		cancel()
		var got []string
		for _, check := range report.Engines[1].Checks {
			got = append(got, fmt.Sprint(check.Name, " ", check.Result))
		}
		if !errors.Is(err, context.Canceled) || strings.Join(got, ", ") != want {
			t.Errorf("at request %d: got %q and %v, want %s", request, got, err, want)
		}
		for _, r := range report.Engines {
			expect(t, r, Inconclusive, "the command was interrupted")
		}
	}
}

// The codes are literals where a diagnosis adds them, so the manual's list has to stand in for a declaration.
func TestReasonCodes_Exist(t *testing.T) {
	page, err := os.ReadFile("../../../../docs/reference/codes.md")
	if err != nil {
		t.Fatal(err)
	}
	ofServers, err := os.ReadFile("../../../../docs/mp/reference/codes.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, code := range slices.Concat(faults, engineFaults, evictions) {
		if !strings.Contains(string(page)+string(ofServers), "`"+code+"`") {
			t.Errorf("no diagnosis has the reason %s", code)
		}
	}
}

func TestLoadedBetween(t *testing.T) {
	before := counters{queries: 1000, hits: 100, ranks: 1}
	for _, tt := range []struct {
		name  string
		after counters
		want  bounds
	}{
		{"idle hit", counters{queries: 1518, hits: 612, ranks: 1}, bounds{512, 512}},
		{"idle miss", counters{queries: 1518, hits: 100, ranks: 1}, bounds{0, 0}},
		{"hit beside a short miss", counters{queries: 1618, hits: 612, ranks: 1}, bounds{412, 512}},
		{"miss beside a long hit", counters{queries: 3518, hits: 2100, ranks: 1}, bounds{0, 518}},
		{"not counted", counters{queries: 1300, hits: 400, ranks: 1}, bounds{0, 518}},
		{"restarted", counters{queries: 518, hits: 512, ranks: 1}, bounds{0, 518}},
		{"unreadable", counters{}, bounds{0, 518}},
	} {
		if got := loadedBetween(before, tt.after, 518); got != tt.want {
			t.Errorf("%s: got %v, want %v", tt.name, got, tt.want)
		}
	}
}
