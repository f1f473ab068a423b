package cli

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestParseTarget_AllowsSlashesInInstanceIDs(t *testing.T) {
	const known = "org/model 7%2F/é"
	requests := make(chan string, 9)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if req.URL.Path == "/admin/status" {
			_, _ = io.WriteString(w, "{}")
			return
		}
		if req.URL.Path == "/controller/workers" {
			if req.URL.Query().Get("instance_id") != known {
				w.WriteHeader(http.StatusNotFound)
			}
			return
		}
		b, _ := io.ReadAll(req.Body)
		requests <- string(b)
		_, _ = io.WriteString(w, `{"event_id":"E","num_tokens":1}`)
	}))
	defer server.Close()
	for arg, want := range map[string]string{
		known:                       `"instance_id":"` + known + `","location":"LocalCPUBackend"`,
		known + "/LocalDiskBackend": `"instance_id":"` + known + `","location":"LocalDiskBackend"`,
		known + "/local_disk":       `"instance_id":"` + known + `","location":"local_disk"`,
		known + "/mine":             `"instance_id":"` + known + `","location":"mine"`,
		"i/mine":                    `"instance_id":"i","location":"mine"`,
		"i":                         `"instance_id":"i","location":"LocalCPUBackend"`,
	} {
		if code, _, stderr := kvctrld("clear", arg, "--addr", server.URL); code != 0 {
			t.Errorf("%s: got exit code %d and stderr %q, want 0", arg, code, stderr)
		} else if got := <-requests; !strings.Contains(got, want) {
			t.Errorf("%s: got request %s, want it to contain %s", arg, got, want)
		}
	}
	checkExit(t, exitFailed, "refused", "clear", "a/b", "--addr", closedPortURL(t))
}

func TestCommands_ExplainThatAnInstanceBelongsToTheOtherPlane(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		port := portOf("http://" + r.Host)
		response := map[string]string{
			"/admin/status": `{"leader":{"node_id":"n1"},"plane":"engines","ports":{"engines":` + port +
				`,"mp_servers":` + port + `}}`,
			"/instances":        `{"instances":[{"instance_id":"engine","workers":[{"liveness":"alive"}]}]}`,
			"/status":           `{"registry":{"seconds_since_heartbeat":{"server":1}}}`,
			"/directory/models": `{"models":[{"model_name":"m","cache_salt":"","world_size":1}]}`,
			"/directory/match":  `{"instances":[]}`,
			"/health":           `{"error_codes":{}}`,
		}[r.URL.Path]
		if response == "" {
			w.WriteHeader(http.StatusNotFound)
			response = `{"detail":"unknown instance","code":"not_found"}`
		}
		_, _ = io.WriteString(w, response)
	}))
	defer s.Close()
	for line, wantStderr := range map[string]string{
		"move engine server --tokens 1":       "must both be engines or both be MP servers",
		"move server engine --tokens 1":       "must both be engines or both be MP servers",
		"pin server --tokens 1":               "write '*' instead",
		"clear server":                        `"server" is an MP server, but clear applies only to in-process engines`,
		"compress server --tokens 1":          "compress applies only to in-process engines",
		"prefetch engine --tokens 1":          "prefetch applies only to MP servers",
		"drain engine":                        "drain applies only to MP servers",
		"drain engine --stop":                 "drain applies only to MP servers",
		"warm engine --stop":                  "warm applies only to MP servers",
		"forget engine --storage":             `an engine, but --storage applies only to MP servers`,
		"pin --tokens 1 --prefetch-to engine": "--prefetch-to applies only to MP servers",
		"health server":                       "health applies only to in-process engines",
		"workers server":                      "workers applies only to in-process engines",
		"health nobody":                       `no engine "nobody" is registered`,
		"clear nobody":                        "unknown instance",
	} {
		code, _, stderr := kvctrld(append(strings.Fields(line), "--addr", s.URL)...)
		if code == 0 || !strings.Contains(stderr, wantStderr) {
			t.Errorf("%s: got exit code %d and stderr %q, want a failure with %q", line, code, stderr, wantStderr)
		}
	}
	_, _, stderr := kvctrld("forget", "engine", "--storage", "--addr", s.URL)
	if strings.Contains(stderr, "is alive") {
		t.Errorf("forget engine --storage: got %q, want no warning, because the command cannot affect an engine",
			stderr)
	}
	_, stdout, stderr := kvctrld("lookup", "--tokens", "1", "--model", "m", "--instance", "server", "--addr", s.URL)
	if !strings.Contains(stdout, `MP server "server" does not hold`) { // Other servers may hold the prompt.
		t.Errorf("lookup --instance: got %q and %q, want a miss that names the server", stdout, stderr)
	}
}
