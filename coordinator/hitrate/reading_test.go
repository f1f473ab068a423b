package hitrate

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

func recorded(t testing.TB, name string) []byte {
	text, err := os.ReadFile("testdata/lmcache-0.5.7-" + name + ".txt")
	if err != nil {
		t.Fatal(err)
	}
	return text
}

func TestParseReading_RecordedServers(t *testing.T) {
	const started = 1.79831319302e+09
	for name, want := range map[string]reading{
		"idle": {models: byModel{}, started: started, uptime: time.Minute},
		"busy": {
			started: started, uptime: time.Minute, lookups: 4, loadedKeys: 24, countsLoads: true,
			models: byModel{
				"m": {Requested: 4096, Hit: 3072, HitL1: 1024, HitL2: 2048, Prompt: 4096, PromptHit: 3072},
			},
			l2Stores: storeCounters{
				submitted: 16, completed: 16, submittedRequests: 4, completedRequests: 4, peerRequests: 2,
			},
			outcomes: outcomes{{succeeded: 32}, {succeeded: 64}, {succeeded: 24}}, // L1 stores, L1 reads, L2 loads
		},
	} {
		want.serverTime = time.Unix(1798313193+60, 0)
		got, err := parseReading(recorded(t, name), want.serverTime)
		diff := cmp.Diff(want, got, cmp.AllowUnexported(reading{}, storeCounters{}, outcome{}))
		if err != nil || diff != "" {
			t.Errorf("%s: error %v, diff (-want +got):\n%s", name, err, diff)
		}
	}
}

func TestParseReading_Labels(t *testing.T) {
	const name = "lmcache_mp_lookup_requested_tokens_total"
	text := name + `{cache_salt="a",model_name="m"} 1.5e+06` + "\r\n" +
		name + `{cache_salt="\",model_name=\"x\"} 7",model_name="m",} 2 1700000000` + "\n" +
		name + `{model_name="a \"b\"\\` + "\xff" + `"} 3` + "\n" +
		"lmcache_mp_lookup_hit_tokens_total 0\n" +
		name + ` 4`
	want := byModel{"m": {Requested: 1_500_002}, "a \"b\"\\\uFFFD": {Requested: 3}, "": {Requested: 4}}
	got, err := parseReading([]byte(text), time.Time{})
	if diff := cmp.Diff(want, got.models); err != nil || diff != "" {
		t.Errorf("error %v, diff (-want +got):\n%s", err, diff)
	}
}

func TestParseReading_RejectsWhatItCannotCount(t *testing.T) {
	const name = "lmcache_mp_lookup_hit_tokens_total"
	for text, want := range map[string]string{
		"":                               "--disable-metrics",
		"<html>Hello</html>":             "--disable-metrics",
		"process_start_time_seconds 1\n": "--otlp-endpoint",
		name + " NaN":                    "invalid sample",
		name + " -1":                     "invalid sample",
		name + " +Inf":                   "invalid sample",
		name + `{model_name="m`:          "invalid sample",
		name + `{`:                       "invalid sample",
	} {
		if _, err := parseReading([]byte(text), time.Time{}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got error %v, want one with %q", text, err, want)
		}
	}
}

func TestParseReading_LimitsModels(t *testing.T) {
	text := []byte("lmcache_mp_lookup_hit_tokens_total{model_name=\"m0\"} 0\n")
	for i := range 3 * maxModels {
		text = fmt.Appendf(text, "lmcache_mp_lookup_requested_tokens_total{model_name=\"m%d\"} 1\n", i)
	}
	got, err := parseReading(text, time.Time{})
	if others := got.models[otherModels].Requested; err != nil || others != 2*maxModels {
		t.Errorf("got %d tokens of other models (error %v), want %d", others, err, 2*maxModels)
	}
}

func TestParseReading_UnknownTiersAreNotZero(t *testing.T) {
	r, err := parseReading([]byte("lmcache_mp_lookup_requested_tokens_total 4\nlmcache_mp_lookup_hit_tokens_total 3"),
		time.Time{})
	rates := r.models[""].Rates()
	if err != nil || *rates.Served != 0.75 || rates.L1 != nil || rates.L2 != nil || rates.WithGPU != nil {
		t.Errorf("got %+v (error %v), want only a served hit rate of 0.75", rates, err)
	}
}

func BenchmarkParseReading(b *testing.B) {
	text := recorded(b, "busy")
	for b.Loop() {
		if _, err := parseReading(text, time.Time{}); err != nil {
			b.Fatal(err)
		}
	}
}
