package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// startFakeEngines starts a replica with an engine "a" whose disk has not reported yet.
func startFakeEngines(t *testing.T) *fakeReplica {
	return startFakeReplica(t, 200, map[string]string{
		"/admin/status": `{"node_id":"n1","leader":{"node_id":"n1"},"plane":"engines",` +
			`"ports":{"engines":9000},"workers":1}`,
		"/instances": `{"instances":[{"instance_id":"a","workers":[{"locations":[{"location":"LocalCPUBackend"}]}]}]}`,
		"/clear":     `{"event_id":"E","num_tokens":256}`,
	})
}

// clears returns the bodies of the clears that a replica has received, without their operation IDs.
func (r *fakeReplica) clears() (bodies []string) {
	for _, request := range r.requests {
		if strings.HasPrefix(request, "POST /clear") {
			body := strings.TrimSpace(request[strings.Index(request, "{"):])
			bodies = append(bodies, regexp.MustCompile(`"event_id":"[^"]+",`).ReplaceAllString(body, ""))
		}
	}
	return bodies
}

func TestClear_Requests(t *testing.T) {
	const (
		inMemory = `{"cache_salt":"t","instance_id":"a","location":"LocalCPUBackend","tokens":[1,2]}`
		onDisk   = `{"cache_salt":"t","instance_id":"a","location":"LocalDiskBackend","tokens":[1,2]}`
	)
	for line, want := range map[string][]string{
		"clear a/local_disk":                         {`{"instance_id":"a","location":"local_disk"}`},
		"clear a --tokens 1,2 --tenant t":            {inMemory},
		"delete a --tokens 1,2 --tenant t":           {onDisk, inMemory},
		"delete a --tokens 1,2 --tenant t --json":    {onDisk, inMemory},
		"delete a --tokens 1,2 --tenant t --tier L1": {inMemory},
		"delete a --tokens 1,2 --tenant t --tier l2": {onDisk},
	} {
		r := startFakeEngines(t)
		code, _, stderr := kvctrld(append(strings.Fields(line), "--addr", r.URL)...)
		if got := r.clears(); code != 0 || !slices.Equal(got, want) {
			t.Errorf("%s: got exit code %d, stderr %q and the requests %s, want %s", line, code, stderr, got, want)
		}
	}
}

// TestDelete_ReportsEachLocation tests the outcome of a delete when the clear of the disk or the CPU cache fails.
func TestDelete_ReportsEachLocation(t *testing.T) {
	type errorCodes map[string]string // by location; the clears of other locations succeed
	for name, tt := range map[string]struct {
		failures errorCodes
		wantCode int
		// want is a regular expression for this text: the location of each request, then stdout and stderr.
		want string
	}{
		"read-only disk": {
			failures: errorCodes{diskLocation: "worker_error"},
			wantCode: exitFailed,
			want: `^LocalDiskBackend LocalCPUBackend ` +
				`.*not cleared from LocalDiskBackend.*was cleared from LocalCPUBackend`,
		},
		"slow disk": {
			failures: errorCodes{diskLocation: "partial"},
			wantCode: exitFailed,
			want:     `was cleared from LocalCPUBackend`,
		},
		"failed memory": {
			failures: errorCodes{defaultLocation: "timeout"},
			wantCode: exitFailed,
			want:     `was cleared from LocalDiskBackend`,
		},
		"silent engine": {
			failures: errorCodes{diskLocation: "timeout"},
			wantCode: exitFailed,
			want:     `^LocalDiskBackend [^L]*timeout`, // LocalCPUBackend is not tried.
		},
		"pinned in memory": {
			failures: errorCodes{defaultLocation: "no_effect"},
			wantCode: 0,
			want: `{"location":"LocalCPUBackend","event_id":"Clear[^"]+",` +
				`"num_tokens":0,"warnings":\["[^"]+no_effect`,
		},
		"pinned in both": {
			failures: errorCodes{diskLocation: "no_effect", defaultLocation: "no_effect"},
			wantCode: exitFailed,
			want:     `no_effect`,
		},
	} {
		var output strings.Builder
		engines := startFakeEngines(t)
		replica := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			var body struct{ Location string }
			if r.URL.Path != "/clear" || json.NewDecoder(r.Body).Decode(&body) != nil {
				engines.Config.Handler.ServeHTTP(w, r)
				return
			}
			output.WriteString(body.Location + " ")
			response := `{"event_id":"E","num_tokens":256}`
			if code := tt.failures[body.Location]; code != "" {
				w.WriteHeader(http.StatusConflict)
				response = fmt.Sprintf(`{"detail":"it has failed","code":%q}`, code)
			}
			_, _ = io.WriteString(w, response)
		}))
		code, stdout, stderr := kvctrld("delete", "a", "--tokens=1,2", "--json", "--addr", replica.URL)
		replica.Close()
		output.WriteString(stdout + stderr)
		if code != tt.wantCode || !regexp.MustCompile("(?s)"+tt.want).MatchString(output.String()) {
			t.Errorf("%s: got exit code %d and %q, want %d and %s", name, code, &output, tt.wantCode, tt.want)
		}
	}
}

func TestClear_SendsNothingThatCouldRemoveMore(t *testing.T) {
	prompt := filepath.Join(t.TempDir(), "prompt.json")
	if err := os.WriteFile(prompt, []byte("[1, 2, 3]\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		args []string
		want string // part of the error message
	}{
		{[]string{"clear", "a", "--tokens", ""}, "--tokens"},
		{[]string{"clear", "a", "--tokens", " "}, "empty"},
		{[]string{"clear", "a", "--tokens", "[]"}, ""},
		{[]string{"clear", "a", "--tokens", `{"tokens":null}`}, ""},
		{[]string{"clear", "a", "--text", ""}, "--text needs"},
		{[]string{"clear", "a", "--event-id", "--tokens=1,2"}, "another flag"},
		{[]string{"delete", "a", "--tokens=1,2", "--salt", "--tier=l1"}, "another flag"},
		{[]string{"clear", "a", "--token-file", prompt}, "use --tokens @"},
		{[]string{"clear", "a", "--tenant", "t"}, "--tenant needs --tokens"},
		{[]string{"clear", "a", "--salt", ""}, "needs --tokens"},
		{[]string{"clear", "a", "--tag", "app=chat"}, "--tag needs --tokens"},
		{[]string{"clear", "a", "--lora", "sql=/sql"}, "--lora needs --tokens"},
		{[]string{"clear", "a", "--tokenize-url", "http://127.0.0.1:1"}, "needs --tokens"},
		{[]string{"delete", "a", "--tokens", ""}, "--tokens"},
		{[]string{"delete", "a", "--tokens", "1", "--force"}, "only to MP servers"},
		{[]string{"delete", "a", "--tokens", "1", "--model", "m"}, "cannot select chunks by model"},
		{[]string{"delete", "a", "--tokens", "1", "--tier", "l3"}, "--tier"},
	} {
		r := startFakeEngines(t)
		code, _, stderr := kvctrld(append(tt.args, "--addr", r.URL)...)
		if got := r.clears(); code == 0 || !strings.Contains(stderr, tt.want) || len(got) > 0 {
			t.Errorf("%q: got exit code %d, stderr %q and the requests %s, want only an error with %q",
				tt.args, code, stderr, got, tt.want)
		}
	}
}
