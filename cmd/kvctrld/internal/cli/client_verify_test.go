package cli

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/verify"
)

// startHealthyVLLM starts an engine that loads every prompt that it has stored. It requires the API key "vllm-key".
func startHealthyVLLM(t *testing.T) string {
	var stored sync.Map
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var request struct {
			Prompt json.RawMessage
			Salt   string `json:"cache_salt"`
		}
		_ = json.NewDecoder(r.Body).Decode(&request)
		if r.Header.Get("Authorization") != "Bearer vllm-key" {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		logprob, loaded := -1, 0
		if request.Salt == verify.Tenant {
			stored.Store(string(request.Prompt), true)
		} else if _, ok := stored.Load(string(request.Prompt)); ok {
			loaded = 512
		} else {
			logprob = -2 // also for the first half of a stored prompt, which this engine misses
		}
		fmt.Fprintf(w, `{"data": [{"id": "llama"}], "choices": [{"logprobs": {"top_logprobs": [{"a": %d}]}}],
			"kv_transfer_params": {"kvctrl_verify": {"process": "1", "instance_id": "vllm-a", "loaded_tokens": %d}}}`,
			logprob, loaded)
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func TestVerify(t *testing.T) {
	t.Setenv("VLLM_API_KEY", "vllm-key")
	t.Setenv("KVCTRL_TOKEN", "kvctrl-token")
	engine, dead := startHealthyVLLM(t), closedPortURL(t)
	cluster := startFakeReplica(t, http.StatusOK, map[string]string{"/diagnose": `{"profiles": [{"chunk_size": 256,
		"full_chunks": 2, "tried": true, "instances": [{"instance_id": "vllm-a", "tokens": 512}]}]}`})

	t.Run("healthy engine, named twice", func(t *testing.T) {
		code, stdout, stderr := kvctrld("verify", engine+"/v1/", engine, "--no-move", "--addr", cluster.URL)
		want := engine + " (llama): passed\n" +
			"  index    passed   lookups find the prompts on vllm-a\n" +
			"  hit      passed   the output is the same after a cache hit (distance 0.00); first token in "
		if code != 0 || !strings.HasPrefix(stdout, want) || !strings.Contains(stderr, "checking "+engine+" (1 of 1)") {
			t.Errorf("got exit code %d and\n%s%s\nwant 0 and\n%s", code, stdout, stderr, want)
		}
		if !strings.HasSuffix(stdout, "\n\nEngines: 1 passed\n") {
			t.Errorf("the output does not end with the count:\n%s", stdout)
		}
		if !strings.Contains(cluster.requests[0], `"cache_salt":"kvctrl-verify"`) {
			t.Errorf("the lookup has no scope: %s", cluster.requests[0])
		}
	})

	t.Run("JSON, with and without a cluster", func(t *testing.T) {
		type engineResult struct{ URL, Result string }
		for clusterURL, wantResult := range map[string]string{cluster.URL: "passed", dead: "inconclusive"} {
			code, stdout, stderr := kvctrld("verify", engine+","+dead, "--no-move", "--json", "--addr", clusterURL)
			var report struct{ Engines []engineResult }
			err := json.Unmarshal([]byte(stdout), &report)
			want := []engineResult{{URL: engine, Result: wantResult}, {URL: dead, Result: "inconclusive"}}
			if code != exitFailed || err != nil || !slices.Equal(report.Engines, want) {
				t.Errorf("got exit code %d and\n%s%s\nwant 1 and %v", code, stdout, stderr, want)
			}
		}
	})

	t.Run("worst engine last", func(t *testing.T) {
		_, stdout, stderr := kvctrld("verify", dead, engine, "--no-move", "--addr", cluster.URL)
		if !strings.HasPrefix(stdout, engine) || !strings.HasSuffix(stdout, "Engines: 1 passed, 1 inconclusive\n") ||
			!strings.HasSuffix(stderr, "not every engine has passed: see "+dead+"\n") {
			t.Errorf("got\n%s%s\nwant the dead engine last, the counts, and its name in the error", stdout, stderr)
		}
	})

	t.Run("invalid arguments", func(t *testing.T) {
		for _, args := range [][]string{{}, {""}, {","}, {engine, "ftp://host"}, {engine, "--addr", "ftp://host"}} {
			if code, _, stderr := kvctrld(append([]string{"verify"}, args...)...); code != exitConfig {
				t.Errorf("verify %q: got exit code %d and %s, want %d", args, code, stderr, exitConfig)
			}
		}
	})
}
