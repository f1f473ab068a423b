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

func always(damage float64) func(int) float64 { return func(int) float64 { return damage } }

func TestRun_HealthyEnginesPass(t *testing.T) {
	for name, e := range map[string]*fakeEngine{
		"in-process":                   {},
		"MP server":                    {mp: true},
		"no prefix cache":              {noPrefixCache: true},
		"busy and without metrics":     {busy: true, noMetrics: true},
		"unmodified":                   {unmodified: true},
		"unmodified, busy and details": {unmodified: true, busy: true, details: true},
		"rounding":                     {kernelNoise: 0.15},
		"doubtful first round":         {damage: func(load int) float64 { return 0.3 * float64(max(1-(load-1)/8, 0)) }},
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
	const wrong, upgrade = "hit failed: the output is wrong", "Install version 0.13"
	for _, tt := range []struct {
		name   string
		engine *fakeEngine
		want   Result
		texts  []string
	}{
		{"unmodified", &fakeEngine{unmodified: true, damage: always(1)}, Failed, []string{wrong, "4463", upgrade}},
		{"unmodified without a prefix cache", &fakeEngine{unmodified: true, noPrefixCache: true, damage: always(1)},
			Failed, []string{wrong, "4463"}},
		{"unmodified and busy", &fakeEngine{unmodified: true, busy: true, damage: always(1)}, Failed, []string{wrong}},
		{"slight damage", &fakeEngine{damage: always(0.28), noise: 0.03}, Failed, []string{wrong, "supported pair"}},
		{"MP server", &fakeEngine{mp: true, noPrefixCache: true, damage: always(1)}, Failed,
			[]string{wrong, "MP server"}},
		{"load fails", &fakeEngine{loadStatus: 500}, Failed, []string{"hit failed: a request for a cached prompt"}},
		{"load is turned away", &fakeEngine{loadStatus: 503}, Inconclusive, []string{"less busy"}},
		{"one wrong load", &fakeEngine{damage: func(load int) float64 { return float64(1 / load) }}, Inconclusive,
			[]string{"only for a few of 16 prompts Run the command again when the engine is idle."}},
		{"near the limit", &fakeEngine{damage: always(0.19)}, Passed,
			[]string{"within the limit after a cache hit (distance 0.19 of 0.20)"}},
		{"noisy", &fakeEngine{noise: 0.3}, Inconclusive, []string{"also varies without LMCache", "idle"}},
		{"noisy kernels", &fakeEngine{kernelNoise: 0.3}, Inconclusive, []string{"also varies without LMCache"}},
		{"constant output", &fakeEngine{constant: true}, Inconclusive, []string{"hardly depends"}},
		{"old plugin", &fakeEngine{oldPlugin: true}, Inconclusive, []string{"index passed", "served 0 of 8", upgrade}},
		{"old plugin and busy", &fakeEngine{oldPlugin: true, busy: true, details: true}, Inconclusive,
			[]string{"confirm only 0 of 16", upgrade}},
		{"unmodified with an MP server", &fakeEngine{unmodified: true, mp: true}, Inconclusive,
			[]string{"index passed", "served 0 of 8", upgrade}},
		{"healthy but unconfirmed", &fakeEngine{unmodified: true, noMetrics: true}, Inconclusive, []string{upgrade}},
		{"a proxy drops the salt", &fakeEngine{unmodified: true, dropsSalt: true, details: true}, Inconclusive,
			[]string{"hit inconclusive"}},
		{"nothing is stored", &fakeEngine{storesNothing: true, silent: true}, Failed,
			[]string{"hit inconclusive", "LMCache stores chunks"}},
		{"short context", &fakeEngine{maxTokens: 256}, Inconclusive, []string{"--max-model-len"}},
		{"context below a large chunk", &fakeEngine{chunkSize: 4096, maxTokens: 4096}, Inconclusive,
			[]string{"too short for a chunk of 4096"}},
		{"no log probabilities", &fakeEngine{maxTop: -1}, Inconclusive, []string{"--max-logprobs"}},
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
		{"other seed", &fakeEngine{profile: "unknown"}, "", nil, Failed, "prompt Set PYTHONHASHSEED=0"},
		{"not registered", &fakeEngine{unregistered: true}, "", nil, Failed, `"a" has not registered`},
		{"no events", &fakeEngine{silent: true}, "", nil, Failed, "reports no chunks"},
		{"unknown instance", &fakeEngine{unmodified: true, unregistered: true}, "", nil, Failed, "If it does: Set"},
		{"other chunk size", &fakeEngine{chunkSize: 1024}, "profile_mismatch", nil, Failed, "for profile_mismatch"},
		{"evicted", &fakeEngine{silent: true}, "all_evicted", nil, Inconclusive, "has room"},
		{"cut off", &fakeEngine{silent: true}, "worker_suspect", nil, Failed, "for worker_suspect"},
		{"some are cut off", &fakeEngine{unmodified: true, silent: true}, "worker_suspect", nil, Failed, "If it does"},
		{"stale replica", &fakeEngine{silent: true}, "stale_replica", nil, Inconclusive, "for stale_replica"},
		{"silent MP server", &fakeEngine{mp: true, silent: true}, "", nil, Failed, "--coordinator-event-reporting"},
		{"MP server's hash", &fakeEngine{mp: true, silent: true}, "other_hash", nil, Failed, "for other_hash"},
		{"cluster is down", &fakeEngine{}, "", errors.New("refused"), Inconclusive, "kvctrld status"},
		{"router's token", &fakeEngine{}, "", &ClusterError{Status: 403}, Inconclusive, "the role read"},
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
	// b gets 25 requests for its first two checks, 24 for the third, and 8 after the copy from a.
	for request, want := range map[int]string{
		10: "index inconclusive",
		20: "index passed, hit inconclusive",
		40: "index passed, hit passed, partial inconclusive",
		55: "index passed, hit passed, partial passed, move inconclusive",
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
	for _, code := range slices.Concat(faults, engineFaults, evictions) {
		if !strings.Contains(string(page), "`"+code+"`") {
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
