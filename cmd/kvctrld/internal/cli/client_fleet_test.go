package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
)

// fleetRequest is a command that a fake fleet has received.
type fleetRequest struct {
	Instance string `json:"instance_id"`
	Location string
}

// startFakeFleet starts a replica with the given engines, and returns its URL. Those whose names begin with "disk" have
// one. respond returns the body of a command's response, which is an error if it has a code.
func startFakeFleet(t *testing.T, engines []string, respond func(fleetRequest) string) string {
	var listed []string
	for _, name := range engines {
		location := defaultLocation
		if strings.HasPrefix(name, "disk") {
			location = diskLocation
		}
		listed = append(listed, fmt.Sprintf(`{"instance_id":%q,"workers":[{"locations":[{"location":%q}]}]}`,
			name, location))
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		response := `{"node_id":"n1","leader":{"node_id":"n1"},"plane":"engines","ports":{"engines":9000},"workers":1}`
		var request fleetRequest
		if r.URL.Path == "/instances" {
			response = `{"instances":[` + strings.Join(listed, ",") + `]}`
		} else if json.NewDecoder(r.Body).Decode(&request) == nil {
			response = respond(request)
		}
		if strings.Contains(response, `"code"`) {
			w.WriteHeader(http.StatusBadGateway)
		}
		_, _ = io.WriteString(w, response)
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func TestPattern_PrintsARowForEachLocation(t *testing.T) {
	const (
		done    = `{"num_tokens":256}`
		nothing = `{"num_tokens":0,"warnings":["it did nothing: no chunks"]}`
		kept    = `{"num_tokens":0,"remaining_chunks":1,"warnings":["1 is pinned"]}`
	)
	failure := func(code string) string { return fmt.Sprintf(`{"detail":"why","code":%q}`, code) }
	for _, tt := range []struct {
		line string
		// responses are by "INSTANCE LOCATION", with the locations abbreviated. The default is nothing.
		responses map[string]string
		wantCode  int
		wantRows  []string // in any order, without operation IDs
	}{
		{"delete * --tokens 1,2", map[string]string{"a/1 CPU": done, "disk Disk": done, "disk CPU": kept}, 0, []string{
			"a/1 CPU deleted 256 tokens", "disk CPU deleted 0 tokens; 1 is pinned", "disk Disk deleted 256 tokens"}},
		{"delete * --tokens 1,2", map[string]string{"a/1 Disk": failure("timeout"), "disk Disk": failure("no_effect"),
			"disk CPU": done}, exitFailed, []string{
			"a/1 CPU failed: not tried", "a/1 Disk failed: why (502 timeout)", "disk CPU deleted 256 tokens",
			"disk Disk failed: why (502 no_effect)"}},
		{"delete a/? --tokens 1,2 --tier l1", nil, exitFailed, []string{"a/1 CPU deleted 0 tokens"}},
		{"pin * --tokens 1..300", map[string]string{"disk CPU": done}, exitFailed, []string{
			"a/1 CPU failed: the engine has not cached the prompt; send it a request with the prompt",
			"disk CPU pinned 256 of 300 tokens", "disk Disk pinned 0 of 300 tokens"}},
		{"pin d*/local_disk --tokens 1..300", map[string]string{"disk local_disk": done}, 0, []string{
			"disk local_disk pinned 256 of 300 tokens"}},
		{"unpin * --tokens 1,2", map[string]string{"disk Disk": done}, 0, []string{
			"a/1 CPU unpinned 0 tokens", "disk CPU unpinned 0 tokens", "disk Disk unpinned 256 tokens"}},
		{"unpin * --all", map[string]string{"disk ": done}, 0, []string{
			"a/1 all unpinned 0 tokens", "disk all unpinned 256 tokens"}},
		{"delete b* --tokens 1,2", nil, exitFailed, nil},
		{"pin b* --tokens 1,2", nil, exitFailed, nil},
		{"delete * --tokens []", nil, exitConfig, nil},
		{"delete * --tokens 1,2 --force", nil, exitConfig, nil},
		{"pin * --tokens 1,2 --event-id e", nil, exitConfig, nil},
		{"pin * --tokens 1,2 --wait=false", nil, exitConfig, nil},
	} {
		abbreviate := regexp.MustCompile(`Local|Backend|operation "[^"]+": `)
		url := startFakeFleet(t, []string{"a/1", "disk"}, func(r fleetRequest) string {
			if response, ok := tt.responses[abbreviate.ReplaceAllString(r.Instance+" "+r.Location, "")]; ok {
				return response
			}
			return nothing
		})
		code, stdout, stderr := kvctrld(append(strings.Fields(tt.line), "--addr", url)...)
		var rows []string
		for line := range strings.Lines(abbreviate.ReplaceAllString(stdout, "")) {
			if !strings.HasPrefix(line, "INSTANCE") {
				rows = append(rows, strings.Join(strings.Fields(line), " "))
			}
		}
		if slices.Sort(rows); code != tt.wantCode || !slices.Equal(rows, tt.wantRows) {
			t.Errorf("%s: got exit code %d, the rows %q and %q, want %d and %q",
				tt.line, code, rows, stderr, tt.wantCode, tt.wantRows)
		}
	}
}

// For L2, an MP server also counts the keys that it did not have.
func TestPattern_DeleteFailsIfNoServerHasThePrompt(t *testing.T) {
	const absent = `{"requested":4,"affected":4,"warnings":["delete probably did nothing: the index listed none"]}`
	for second, wantCode := range map[string]int{
		absent:                         exitFailed,
		`{"requested":4,"affected":4}`: 0,
		`{"requested":4,"skipped":4}`:  0,
	} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			response := `{"node_id":"n1","leader":{"node_id":"n1"},"plane":"mp_servers","servers":2}`
			var request fleetRequest
			switch _ = json.NewDecoder(r.Body).Decode(&request); {
			case r.URL.Path == "/instances":
				response = `{"instances":[{"instance_id":"mp-1"},{"instance_id":"mp-2"}]}`
			case request.Instance == "mp-1":
				response = absent
			case request.Instance == "mp-2":
				response = second
			}
			_, _ = io.WriteString(w, response)
		}))
		t.Cleanup(server.Close)
		code, stdout, stderr := kvctrld("delete", "mp-*", "--tokens=1,2", "--model=m", "--ranks=1", "--tenant=t",
			"--addr", server.URL)
		if code != wantCode || strings.Contains(stderr, "no instance has the prompt") != (wantCode != 0) {
			t.Errorf("%s: got exit code %d, %q and %q, want %d", second, code, stdout, stderr, wantCode)
		}
	}
}

func TestPattern_IDWithWildcardNamesOneEngine(t *testing.T) {
	url := startFakeFleet(t, []string{"a*", "ab"}, func(r fleetRequest) string {
		if r.Instance != "a*" {
			t.Errorf("%s got a command", r.Instance)
		}
		return `{"num_tokens":256}`
	})
	for _, command := range []string{"delete", "pin", "unpin"} {
		if code, _, stderr := kvctrld(command, "a*", "--tokens=1,2", "--addr", url); code != 0 {
			t.Errorf("%s: got exit code %d and %q, want 0", command, code, stderr)
		}
	}
}

func TestPattern_WaitsForARateLimit(t *testing.T) {
	var wasLimited sync.Map
	url := startFakeFleet(t, []string{"a", "b"}, func(r fleetRequest) string {
		if _, isRetry := wasLimited.LoadOrStore(r.Instance, true); !isRetry {
			return `{"detail":"rate limit exceeded","code":"too_often"}`
		}
		return `{"num_tokens":256}`
	})
	if code, stdout, stderr := kvctrld("delete", "*", "--tokens=1,2", "--addr", url); code != 0 {
		t.Errorf("got exit code %d, %q and %q, want 0", code, stdout, stderr)
	}
}

// The hung engines come first, take all turns, and respond only after all others have.
func TestPattern_HungEnginesHoldUpNoOther(t *testing.T) {
	const healthy = 200
	var engines []string
	for i := range maxFleetRequests + healthy {
		engines = append(engines, fmt.Sprintf("%t-%d", i < maxFleetRequests, i))
	}
	var others sync.WaitGroup
	others.Add(healthy)
	url := startFakeFleet(t, engines, func(r fleetRequest) string {
		if isHung := strings.HasPrefix(r.Instance, "true"); isHung {
			others.Wait()
			return `{"detail":"no response","code":"timeout"}`
		}
		others.Done()
		return `{"num_tokens":256}`
	})
	code, stdout, stderr := kvctrld("pin", "*", "--tokens=1,2", "--json", "--addr", url)
	var got struct {
		Operations []fleetRow
		Failed     int `json:"failed_instances"`
	}
	err := json.Unmarshal([]byte(stdout), &got)
	if err != nil || code != exitFailed || got.Failed != maxFleetRequests || len(got.Operations) != len(engines) {
		t.Errorf("got exit code %d, %d failures in %d rows, %v and %q, want a failure for each hung engine",
			code, got.Failed, len(got.Operations), err, stderr)
	}
}
