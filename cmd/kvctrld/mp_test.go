package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
)

// startCoordinator answers requests from a table by method and path, and everything else as a
// port that has no such path.
func startCoordinator(t *testing.T, answers map[string]string) (url string, asked func() string) {
	t.Helper()
	var mu sync.Mutex
	var got []string
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		b, err := io.ReadAll(r.Body)
		if err != nil {
			t.Error(err)
		}
		w.Header().Set("Content-Type", "application/json")
		if _, own := answers["GET /admin/status"]; !own && r.URL.Path == "/admin/status" {
			fmt.Fprintf(w, `{"leader":{"node_id":"n1"},"servers":1,"plane":"mp_servers","ports":{"mp_servers":%s}}`,
				portOf("http://"+r.Host))
			return
		}
		mu.Lock()
		defer mu.Unlock()
		got = append(got, r.Method+" "+r.URL.RequestURI()+" "+string(b))
		answer, known := answers[r.Method+" "+r.URL.Path]
		if !known {
			w.WriteHeader(http.StatusNotFound)
			answer = `{"detail":"Not Found","code":"not_found"}`
		}
		_, _ = io.WriteString(w, answer)
	}))
	t.Cleanup(s.Close)
	return s.URL, func() string {
		mu.Lock()
		defer mu.Unlock()
		return strings.Join(got, "\n")
	}
}

// TestVerbs_MPServers: the same words work with the port of the other plane.
func TestVerbs_MPServers(t *testing.T) {
	const (
		one = `{"models":[{"model_name":"m","cache_salt":"","world_size":2,"keys":8}]}`
		two = `{"models":[{"model_name":"m","cache_salt":"","world_size":2},{"model_name":"n","cache_salt":"s",` +
			`"world_size":1}]}`
		match = `{"chunk_size":256,"num_tokens":3,"instances":[{"instance_id":"a","ip":"h","http_port":1,"tokens":2,` +
			`"tiers":{"l1":1,"l2":2}}],"shared":[{"backend":"s3","tokens":3}]}`
		fleet = `{"ingest":{"streams":{"a":{},"b":{}}},"registry":{"seconds_since_heartbeat":{"a":1.04,"b":2,"c":3}},` +
			`"healing":{"incomplete":[{"instance_id":"b","tier":"l1","backend":null,"why":"w",` +
			`"repaired_by":"restart"},{"instance_id":null,"tier":"l2","backend":"s3","missing_batches":1,` +
			`"repaired_by":"listing"},{"instance_id":"a","tier":"l2","backend":"fs","repaired_by":"nothing"}]},` +
			`"attention":[{"instance_id":"d","code":"gone","detail":"is gone","advice":"forget it"}]}`
	)
	for _, tt := range []struct {
		name    string
		args    []string
		answers map[string]string
		asked   string
		shown   []string
	}{
		{"lookup", []string{"lookup", "--prompt", "0..2"},
			map[string]string{"GET /directory/models": one, "POST /directory/match": match},
			`{"cache_salt":"","model_name":"m","token_ids":[0,1,2],"world_size":2}`, []string{"(shared pool)  " +
				"s3       3       0      3      m      2      -\na              h:1      2       1      2      " +
				"m      2      -\n"}},
		{"lookup for one model", []string{"lookup", "--tokens", "1", "--model", "x", "--ranks", "4", "--instance", "a",
			"--max-staleness", "1s"}, map[string]string{"POST /directory/match": match},
			`POST /directory/match?max_staleness=1s {"cache_salt":"","instance_ids":["a"],"model_name":"x",` +
				`"token_ids":[1],"world_size":4}`, nil},
		{"lookup without a hit", []string{"lookup", "--tokens", "1"},
			map[string]string{"GET /directory/models": `{"models":[]}`}, "GET /directory/models",
			[]string{"no MP server holds", "kvctrld diagnose"}},
		{"diagnose", []string{"diagnose", "--tokens", "1", "--salt", "", "--instance", "a"},
			map[string]string{"POST /directory/diagnose": `{"reasons":[{"code":"held","detail":"d","advice":"why"}],` +
				`"holders":[{"instance_id":"a","model_name":"m","world_size":2,"tokens":9}]}`},
			`{"cache_salt":"","instance_id":"a","token_ids":[1]}`,
			[]string{"1. held: d\n   why", "a          9       m      2      -"}},
		{"instances", []string{"instances"}, map[string]string{"GET /instances": `{"instances":[{"instance_id":"a",` +
			`"ip":"h","http_port":1},{"instance_id":"b","ip":"h","http_port":2},{"instance_id":"c","ip":"h",` +
			`"http_port":3}]}`, "GET /status": fleet,
			"GET /instances/usage": `{"instances":[{"instance_id":"a","modules":[{"tier":"l1",` +
				`"used_bytes":1073741824,"capacity_bytes":4294967296}]}]}`,
			"GET /instances/worth": `{"instances":[{"instance_id":"a","only_here_bytes":536870912}]}`},
			"GET /instances/worth", []string{"a          h:1      1s ago     1.0 of 4.0  -         0.5 GiB  complete",
				"some lost (l1)", "c          h:3      3s ago     -           -         -        none"}},
		{"events", []string{"events", "--kind", "drain"}, map[string]string{"GET /events": `{"events":[{"event_id":"1` +
			`","kind":"drain","source":{"instance_id":"a"},"status":"partial","num_tokens":2048,` +
			`"detail":"{\"copied_bytes\":2048,\"left_bytes\":0,\"unsaved\":[{\"reason\":\"no_room\",` +
			`\"bytes\":1024}]}"}]}`},
			"kind=drain", []string{"copied 2.0 KiB, 1.0 KiB not copied (no room: 1.0 KiB)"}},
		{"instances that come and go", []string{"instances"},
			map[string]string{"GET /instances": `{"instances":[{"instance_id":"a","ip":"h","http_port":1,` +
				`"draining":true,"drained":true},{"instance_id":"b","ip":"h","http_port":2,"warming":true},` +
				`{"instance_id":"c","ip":"h","http_port":3,"draining":true,"drain_failed":true}]}`,
				"GET /status": fleet, "GET /instances/usage": `{}`}, "",
			[]string{"EVENTS          STATE", "complete        drained\n", "some lost (l1)  being warmed\n",
				"none            could not be drained\n"}},
		{"status", []string{"status"},
			map[string]string{
				"GET /admin/status": `{"node_id":"n1","leader":{"node_id":"n1"},"servers":3,"chunk_size":256,` +
					`"problems":[]}`,
			},
			"GET /admin/status", []string{"All is well", "MP servers: 3, chunk size 256"}},
		{"pin", []string{"pin", "--tokens", "1"},
			map[string]string{"GET /directory/models": one,
				"POST /cache/pins": `{"requested":2,"affected":4,"status":"pinned"}`, "POST /directory/match": match},
			`"model_name":"m"`, []string{"pinned 2 chunks on all MP servers\n"}},
		{"pin of what will be stored", []string{"pin", "--tokens", "1", "--model", "m", "--ranks", "1"},
			map[string]string{"POST /cache/pins": `{"requested":2,"affected":4,"status":"pinned"}`,
				"POST /directory/match": `{"instances":[],"shared":[]}`},
			`"model_name":"m"`, []string{"pinned 2 chunks", "no server has stored them yet"}},
		{"pin for a time", []string{"pin", "--tokens", "1", "--for", "90s", "--renew", "--prefetch-to", "a", "--model",
			"m", "--ranks", "1"},
			map[string]string{
				"POST /cache/pins":      `{"requested":2,"affected":4,"status":"pinned","expires_at":1798000000.0}`,
				"POST /directory/match": match,
			},
			`"prefetch_to":"a","renew":true,"token_ids":[1],"ttl_seconds":90,`,
			[]string{"pinned 2 chunks on all MP servers until 2026-12-2"}},
		{"move", []string{"move", "a", "b", "--tokens", "1", "--copy", "--event-id", "e", "--deadline", "5s"},
			map[string]string{"GET /directory/models": one, "GET /status": fleet,
				"POST /cache/moves":  `{"move_id":"e","requested":2,"status":"submitted"}`,
				"GET /cache/moves/e": `{"move_id":"e","requested":2,"status":"completed"}`},
			`"event_id":"e","keep_source":true,"model_name":"m","source_instance_id":"a","target_instance_id":"b",` +
				`"timeout_seconds":5,"token_ids":[1],`, []string{"copied 2 chunks: b has them in L1"}},
		{"pin with an ID", strings.Fields("pin --tokens 1 --id a:1 --ttl 90s --model m --ranks 1"),
			map[string]string{"POST /directory/match": match,
				"POST /cache/pins": `{"requested":2,"status":"pinned","pin_id":"a:1","expires_at":1798000000.0}`},
			`"pin_id":"a:1"`, []string{"until 2026-12-2", "(pin a:1)"}},
		{"unpin by ID", []string{"unpin", "--id", "a:1"},
			map[string]string{"DELETE /cache/pins/a:1": `{"requested":2,"status":"unpinned","pin_id":"a:1"}`},
			"DELETE /cache/pins/a:1?event_id=", []string{"released pin a:1 of 2 chunks"}},
		{"pins", []string{"pins", "--salt", "t", "--limit", "1"},
			map[string]string{"GET /cache/pin-objects": `{"total":3,"pins":[{"pin_id":"a:1","kind":"named",` +
				`"model_name":"m","world_size":2,"tags":{"lora":"x"},"chunks":7,"expires_at":1798000000.0,` +
				`"renew_seconds":60}]}`},
			"cache_salt=t", []string{"a:1", "(renews for 1m0s)", "lora=x", "2 more; continue with --offset 1"}},
		{"chunk-size with pins", []string{"chunk-size", "512"},
			map[string]string{"GET /admin/chunk-size": `{"chunk_size":0}`,
				"POST /admin/chunk-size": `{"chunk_size":512,"pins_released":3}`},
			`"chunk_size":512`, []string{"released all pins and leases (3)"}},
		{"unpin", []string{"unpin", "--tokens", "1"},
			map[string]string{"GET /directory/models": one,
				"DELETE /cache/pins": `{"requested":2,"affected":4,"status":"unpinned"}`},
			`DELETE /cache/pins?must_be_pinned=true {`, []string{"unpinned 2 chunks"}},
		{"delete", []string{"delete", "a", "--tokens", "1", "--tier", "L1", "--model", "n"},
			map[string]string{"GET /directory/models": two,
				"POST /cache/delete": `{"requested":1,"affected":1,"skipped":3}`},
			`"force":false,"instance_id":"a","model_name":"n","tier":"l1","token_ids":[1],"world_size":1`,
			[]string{"deleted 1 key ", "skipped 3"}},
		{"prefetch", []string{"prefetch", "a/b", "--tokens", "1"},
			map[string]string{"GET /directory/models": one, "POST /cache/prefetches": `{"request_id":"r","chunks":1}`,
				"GET /cache/prefetches/a/b/r": `{"status":"completed","found_keys":1,"total_keys":2}`},
			"GET /cache/prefetches/a%2Fb/r", []string{"1 of the prompt's 2 keys are in L1"}},
		{"quotas", []string{"quota"}, map[string]string{"GET /quota": `{"by_cache_salt":[{"cache_salt":"",` +
			`"usage_gb":1.5},{"cache_salt":"t","quota_exists":true,"quota_limit_gb":2}]}`,
			"GET /quota/config": `{"default_limit_gb":null}`},
			"GET /quota",
			[]string{"_default  1.5          -\nt         0.0          2.0\n_others                none"}},
		{"quota", []string{"quota", "t", "2.5"},
			map[string]string{"PUT /quota/t": `{}`, "GET /quota": `{"by_cache_salt":[]}`, "GET /quota/config": `{}`},
			`{"limit_gb":2.5}`, []string{"the quota of t is 2.5 GiB"}},
		{"no quota", []string{"quota", "t", "none"},
			map[string]string{"DELETE /quota/t": `{}`, "GET /quota": `{"by_cache_salt":[]}`, "GET /quota/config": `{}`},
			"DELETE /quota/t", []string{"t has no quota"}},
		{"quota of the others", []string{"quota", "_others", "none"}, map[string]string{"PUT /quota/config": `{}`,
			"GET /quota": `{"by_cache_salt":[]}`, "GET /quota/config": `{}`}, `{"default_limit_gb":null}`, nil},
	} {
		t.Run(tt.name, func(t *testing.T) {
			url, asked := startCoordinator(t, tt.answers)
			code, out, errs := kvctrld(append(tt.args, "--addr", url)...)
			if code != 0 || !strings.Contains(asked(), tt.asked) {
				t.Errorf("exit %d, %s; asked %s\nwant %s", code, errs, asked(), tt.asked)
			}
			for _, s := range tt.shown {
				if !strings.Contains(out, s) {
					t.Errorf("shown:\n%s\nwant %q", out, s)
				}
			}
		})
	}
	url, _ := startCoordinator(t, map[string]string{"GET /directory/models": two})
	for _, tt := range []struct {
		args []string
		code int
		says string
	}{
		{[]string{"delete", "a", "--tokens", "1"}, 2, "--model n --ranks 1 --salt s"},
		{[]string{"delete", "a", "--tokens", "1", "--model", "x"}, 2, "no chunks are stored for model \"x\""},
		{[]string{"quota", "t", "much"}, 2, "want a number of GiB"},
		{[]string{"clear", "a"}, 1, "serves MP servers only"},
		{[]string{"pin", "a", "--tokens", "1", "--for", "1m"}, 2, "for MP servers"},
		{[]string{"pin", "a", "--tokens", "1", "--id", "x"}, 2, "for MP servers"},
		{[]string{"pin", "--tokens", "1", "--id", ""}, 2, "--id is empty"},
		{[]string{"pin", "--tokens", "1", "--ttl", "1m", "--for", "2m"}, 2, "only one of them"},
		{[]string{"unpin"}, 2, "either --id or --tokens"},
		{[]string{"unpin", "--id", "x", "--tokens", "1"}, 2, "either --id or --tokens"},
		{[]string{"pin", "--tokens", "1", "--renew"}, 2, "--for has to be a time"},
		{[]string{"pin", "--tokens", "1", "--for", "1m", "--model", "n", "--ranks", "1", "--salt", "s"},
			1, "Not Found"},
	} {
		code, _, errs := kvctrld(append(tt.args, "--addr", url)...)
		if code != tt.code || !strings.Contains(errs, tt.says) {
			t.Errorf("%q: exit %d, %s; want %d with %q", tt.args, code, errs, tt.code, tt.says)
		}
	}
}

func TestSimulate_Refusals(t *testing.T) {
	for _, tt := range []struct {
		args []string
		says string
	}{
		{[]string{"simulate", "--mp", "--pull", "a:1"}, "[mp pull]"},
		{[]string{"simulate", "--coordinator", "ftp://a"}, "--coordinator: "},
		{[]string{"simulate", "--mp", "--chunk-size", "-1"}, "chunk size -1"},
	} {
		if code, _, errs := kvctrld(tt.args...); code != 2 || !strings.Contains(errs, tt.says) {
			t.Errorf("%q: exit %d, %s; want 2 with %q", tt.args, code, errs, tt.says)
		}
	}
}

// TestSimulate_TLS: simulated MP servers reach replicas with a private CA, which demand a certificate.
func TestSimulate_TLS(t *testing.T) {
	url, files := startTLS(t, `{}`)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var errs strings.Builder
	args := []string{"simulate", "--coordinator", url, "--instances", "1", "--rate", "-1",
		"--cacert", files.ca, "--cert", files.cert, "--key", files.key}
	if code := runWith(ctx, args, progress(stop), &errs); code != 0 { // its first line says that they are registered
		t.Errorf("exit %d, %s", code, &errs)
	}
}

// TestForget_LeaderHasNotTold: a server of which nobody says when it was heard may be alive.
func TestForget_LeaderHasNotTold(t *testing.T) {
	url := startScript(t, map[string][]string{
		"GET /status":        {`{"registry":{"servers_registered":1,"seconds_since_heartbeat":{}}}`},
		"GET /instances":     {`{"instances":[{"instance_id":"a"}]}`},
		"POST /admin/forget": {`{"instance_id":"a"}`},
	})
	code, _, errs := kvctrld("forget", "a", "--addr", url)
	if code != 0 || !strings.Contains(errs, "MP server a is alive") {
		t.Errorf("exit %d, %s", code, errs)
	}
}
