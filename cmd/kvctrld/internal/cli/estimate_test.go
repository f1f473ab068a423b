package cli

import (
	"encoding/json"
	"encoding/xml"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/sim/trace/tracetest"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

func writeTrace(t *testing.T, o tracetest.Options) string {
	path := filepath.Join(t.TempDir(), "trace.jsonl")
	if err := os.WriteFile(path, []byte(tracetest.Conversations(o)), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func runForJSON[T any](t *testing.T, args ...string) (result T) {
	t.Helper()
	code, stdout, stderr := kvctrld(append(args, "--json")...)
	if err := json.Unmarshal([]byte(stdout), &result); code != 0 || err != nil {
		t.Fatalf("kvctrld %q: got exit code %d, stdout %q and stderr %q, want JSON", args, code, stdout, stderr)
	}
	return result
}

type estimateOutput struct {
	Requests, Tokens int
	HitRates         map[string]float64 `json:"hit_rates"`
}

func TestEstimate_EndsWithAVerdictThatDependsOnTheSetup(t *testing.T) {
	path := writeTrace(t, tracetest.Options{Requests: 1000, Active: 40})
	for flags, want := range map[string]string{
		"--routers 1":                            "With 2 router replicas, kvctrl would gain",
		"--routers 3":                            "kvctrl would raise the hit rate",
		"--router-restart-every 2m":              "kvctrl would raise the hit rate",
		"--routers 3 --p2p":                      "kvctrl would not improve your routing",
		"--routers 3 --l2-shared":                "kvctrl would not improve your routing",
		"--l2-capacity-tokens 9000000 --rollout": "kvctrl would raise the hit rate",
		"--routers 3 --servers 1":                "a router has no choice",
		"--capacity-tokens 8000":                 "A cache of 32k tokens per server would add",
	} {
		code, stdout, stderr := kvctrld(append([]string{"estimate", path}, strings.Fields(flags)...)...)
		verdict := strings.Join(strings.Fields(stdout[strings.LastIndex(stdout, "\n\n")+1:]), " ")
		if code != 0 || stderr != "" || !strings.Contains(verdict, want) {
			t.Errorf("%s: got exit code %d, stderr %q and the verdict %q, want %q", flags, code, stderr, verdict, want)
		}
	}
}

func TestEstimate_ShowsVLLMRouterOnlyWithoutARollout(t *testing.T) {
	args := []string{"estimate", writeTrace(t, tracetest.Options{Requests: 100, Active: 10})}
	for _, rollout := range []bool{false, true} {
		_, stdout, _ := kvctrld(append(args, fmt.Sprint("--rollout=", rollout))...)
		hasRows := strings.Contains(stdout, "vllm_router")
		hasNote := strings.Contains(stdout, "no result applies to vllm-router")
		if hasRows == rollout || hasNote != rollout {
			t.Errorf("--rollout=%t: got rows=%t and note=%t in\n%s", rollout, hasRows, hasNote, stdout)
		}
	}
	hitRates := runForJSON[estimateOutput](t, append(args, "--rollout")...).HitRates
	if hitRates["kvctrl_vllm_router"] == 0 || hitRates["vllm_router_history"] == 0 {
		t.Errorf("got the hit rates %v, want the released fields for vllm-router too", hitRates)
	}
}

func TestEstimate_IsDeterministicAndDrawsEveryPolicy(t *testing.T) {
	path := writeTrace(t, tracetest.Options{Requests: 300, Active: 20})
	svgPath := filepath.Join(t.TempDir(), "chart.svg")
	_, first, _ := kvctrld("estimate", path, "--routers", "3", "--json")
	checkSuccess(t, first, "estimate", path, "--routers", "3", "--json", "--svg", svgPath)
	var chart struct {
		Lines []struct{} `xml:"polyline"`
	}
	svg, _ := os.ReadFile(svgPath)
	if err := xml.Unmarshal(svg, &chart); err != nil || len(chart.Lines) != 5 {
		t.Errorf("got %d lines and the error %v, want a chart with five lines", len(chart.Lines), err)
	}
}

func TestEstimate_RejectsInvalidOptions(t *testing.T) {
	path := writeTrace(t, tracetest.Options{Requests: 20, Active: 2})
	for flags, want := range map[string]string{
		"--capacity 60GiB":                       "set --chunk-bytes",
		"--capacity 60 --chunk-bytes 32MiB":      "is a unit such as GiB missing?",
		"--capacity 1GiB --capacity-tokens 1000": "not both",
		"--capacity-tokens 0":                    "--capacity-tokens 0: want at least 1",
		"--l2-capacity 1TiB":                     "--l2-capacity needs --capacity",
		"--l2-capacity-tokens 5":                 "an L2 of 5 tokens is smaller than one chunk",
		"--p2p-speed -1":                         "--p2p-speed is -1",
		"--warm-up 9h":                           "but the traffic ends after",
		"--servers 0":                            "--servers 0: want at least 1",
		"--routers 1000":                         "--routers is 1000",
		"--eviction-ratio 2":                     "--eviction-ratio is 2",
		"--turns some":                           `--turns is "some"`,
	} {
		checkExit(t, exitConfig, want, append([]string{"estimate", path}, strings.Fields(flags)...)...)
	}
	checkExit(t, exitConfig, "want the name of the chart", "estimate", "--svg", path, path)
	checkExit(t, exitConfig, "missing argument PATH", "estimate")
}

func TestBenchTrace_StartsItsOwnReplicaAndAgreesWithEstimate(t *testing.T) {
	production := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		t.Errorf("got %s %s at KVCTRL_ADDR, want no requests", r.Method, r.URL)
	}))
	defer production.Close()
	t.Setenv("KVCTRL_ADDR", production.URL)
	path := writeTrace(t, tracetest.Options{Requests: 100, Active: 20})
	fleet := []string{path, "--servers", "3", "--routers", "2", "--compute", "20000"}
	estimated := runForJSON[estimateOutput](t, append([]string{"estimate", "--capacity-tokens", "15360"}, fleet...)...)
	rows := runForJSON[[]struct {
		Policy, Way string
		Percent     float64 `json:"had_percent"`
	}](t, append([]string{"bench", "trace", "--capacity", "60", "--memory-only", "--speed", "50"}, fleet...)...)

	// How soon the replica learns of a chunk depends on the machine's load, so the live result has no fixed value.
	if rows[0].Way != "POST /query" || rows[0].Percent == 0 || rows[1].Way != "perfect knowledge" {
		t.Errorf("got the rows %+v, want hits with POST /query first, and perfect knowledge second", rows)
	}
	rows[1].Policy = "kvctrl" // That is the estimate's name for perfect knowledge.
	baselinesOfSameFleet := rows[1:5]
	for _, row := range baselinesOfSameFleet {
		if want := 100 * estimated.HitRates[row.Policy]; math.Abs(row.Percent-want) > 1e-9 {
			t.Errorf("%s: got %v%%, want the estimate of %v%%", row.Policy, row.Percent, want)
		}
	}
}

func TestBenchTrace_FailsAtOnceIfTheClusterIsUnreachable(t *testing.T) {
	addr, path := testutil.ClosedAddr(t), writeTrace(t, tracetest.Options{Requests: 20, Active: 2})
	checkExit(t, exitFailed, addr, "bench", "trace", path, "--addr", addr)
}

// lookupLog describes the log of one MP server, which has a request in every other second. The prompts have one chunk
// each, and repeat after 40 seconds.
type lookupLog struct {
	chunkSize  int
	start, end int // in seconds; end is exclusive
}

// write writes the log to a new directory, and returns its path.
func (l lookupLog) write(t *testing.T) string {
	var log strings.Builder
	for second := l.start; second < l.end; second += 2 {
		fmt.Fprintf(&log, `{"timestamp": %d, "request_id": "r%[1]d", "model_name": "m", "chunk_size": %d, `+
			`"seq_len": %[2]d, "chunk_hashes": ["0x%x"]}`+"\n", 1_790_000_000+second, l.chunkSize, second%40)
	}
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "lookup_hashes_1.jsonl"), []byte(log.String()), 0o600); err != nil {
		t.Fatal(err)
	}
	return dir
}

// The prompts would fit into four caches, but only two servers ever ran at the same time.
func TestEstimate_DoesNotCountReplacedServersAsExtraCapacity(t *testing.T) {
	args := []string{
		"estimate", "--capacity-tokens", "4096", "--routers", "3",
		// Two servers take turns, and two others replace them after 400 s.
		lookupLog{chunkSize: 256, start: 0, end: 400}.write(t),
		lookupLog{chunkSize: 256, start: 1, end: 400}.write(t),
		lookupLog{chunkSize: 256, start: 400, end: 800}.write(t),
		lookupLog{chunkSize: 256, start: 401, end: 800}.write(t),
	}
	type output struct {
		Servers int
		Notes   []string
		Verdict struct{ Improves bool }
	}
	const note = "2 of the 4 logged servers ran at the same time"
	got := runForJSON[output](t, args...)
	if got.Servers != 2 || got.Verdict.Improves || !strings.Contains(fmt.Sprint(got.Notes), note) {
		t.Errorf("got %+v, want two servers, no gain and the note %q", got, note)
	}
	got = runForJSON[output](t, append(args, "--servers", "4")...)
	if got.Servers != 4 || !got.Verdict.Improves || !strings.Contains(fmt.Sprint(got.Notes), "size was 2 and not 4") {
		t.Errorf("--servers 4: got %+v, want four servers, a gain and a note about the logged fleet", got)
	}
}

func TestBenchTrace_RejectsOtherChunkSizes(t *testing.T) {
	for _, size := range []int{16, 512} {
		log := lookupLog{chunkSize: size, end: 9}.write(t)
		checkExit(t, exitConfig, fmt.Sprintf("chunks of %d tokens", size), "bench", "trace", log)
	}
}

// The engines are so slow that only a router that has forgotten its load estimates uses one of them for everything.
func TestBenchTrace_RestartsTheLiveRouter(t *testing.T) {
	log := lookupLog{chunkSize: 256, end: 8}.write(t) // four requests, with a restart between each two
	rows := runForJSON[[]struct {
		Busiest float64 `json:"busiest_percent"`
	}](t, "bench", "trace", log, "--servers", "2", "--compute", "1", "--restarts", "3")
	if rows[0].Busiest != 100 || rows[1].Busiest != 100 {
		t.Errorf("got the rows %+v, want all requests on one server, both live and in the model", rows)
	}
}

// testdata/lookup-logs/README.md has the counters of the servers that wrote the logs.
func TestEstimate_ObservedMatchesRealMPServers(t *testing.T) {
	const promptTokens, hitTokens = 1_216_014, 697_600
	logs, _ := filepath.Glob("../../testdata/lookup-logs/mp-*")
	for _, capacity := range []string{
		"--capacity 16MiB --ranks 2", "--capacity 16MiB --chunk-bytes 64KiB", "--capacity-tokens 65536",
	} {
		got := runForJSON[estimateOutput](t, slices.Concat([]string{"estimate"}, logs, strings.Fields(capacity))...)
		const want = float64(hitTokens) / promptTokens
		if got.Requests != 450 || got.Tokens != promptTokens || math.Abs(got.HitRates["observed"]-want) > 0.01 {
			t.Errorf("%s: got %+v, want 450 requests, %d tokens and %.3f observed", capacity, got, promptTokens, want)
		}
	}
}

func TestEstimate_NotesWhatTheLogDoesNotSayAboutAChunk(t *testing.T) {
	logs, _ := filepath.Glob("../../testdata/lookup-logs/mp-*")
	type topics struct{ ranks, hybrid bool }
	for flags, want := range map[string]topics{
		"":                    {ranks: true, hybrid: true},
		"--ranks 1":           {hybrid: true},
		"--chunk-bytes 64KiB": {},
	} {
		args := slices.Concat([]string{"estimate", "--capacity", "16MiB"}, logs, strings.Fields(flags))
		notes := fmt.Sprint(runForJSON[struct{ Notes []string }](t, args...).Notes)
		got := topics{ranks: strings.Contains(notes, "--ranks"), hybrid: strings.Contains(notes, "hybrid")}
		if got != want {
			t.Errorf("%q: got the notes %s, want notes on %+v", flags, notes, want)
		}
	}
}
