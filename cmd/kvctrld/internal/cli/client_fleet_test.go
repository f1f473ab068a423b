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
	"sync/atomic"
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
		listed = append(listed, fmt.Sprintf(`{"instance_id":%q,"workers":[{"plugin_protocol":99,`+
			`"locations":[{"location":%q}]}]}`,
			name, location))
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		response := `{"node_id":"n1","leader":{"node_id":"n1"},"plane":"engines","ports":{"engines":9000},"workers":1}`
		var request fleetRequest
		if r.URL.Path == "/instances" {
			response = `{"instances":[` + strings.Join(listed, ",") + `]}`
		} else if r.URL.Path == "/diagnose" {
			response = `{"reasons":[{"code":"short_prompt","detail":"too short","advice":"No action needed"}]}`
		} else if r.URL.Path == "/pins" {
			response = respond(fleetRequest{Instance: r.URL.Query().Get("instance_id")})
		} else if json.NewDecoder(r.Body).Decode(&request) == nil {
			response = respond(request)
		}
		if strings.HasPrefix(response, `{"detail"`) {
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
		kept    = `{"num_tokens":0,"remaining_chunks":1,"warnings":["they are pinned, in use or stored again"]}`
	)
	failure := func(code string) string { return fmt.Sprintf(`{"detail":"why","code":%q,"status":"failed"}`, code) }
	for _, tt := range []struct {
		line string
		// responses are by "INSTANCE LOCATION", with the locations abbreviated. The default is nothing.
		responses map[string]string
		wantCode  int
		wantRows  []string // in any order, without operation IDs
	}{
		{"delete * --tokens 1,2", map[string]string{"a/1 CPU": done, "disk Disk": done, "disk CPU": kept}, 0, []string{
			"a/1 CPU deleted 256 tokens", "disk CPU deleted 0 tokens, and kept 1 pinned or busy chunk",
			"disk Disk deleted 256 tokens"}},
		{"delete * --tokens 1,2", map[string]string{"a/1 Disk": failure("timeout"), "disk Disk": failure("no_effect"),
			"disk CPU": done}, exitFailed, []string{
			"a/1 CPU failed: not tried", "a/1 Disk failed: why (502 timeout)", "disk CPU deleted 256 tokens",
			"disk Disk failed: why (502 no_effect)"}},
		{"delete a/? --tokens 1,2 --tier l1", nil, 0, []string{"a/1 CPU deleted 0 tokens"}},
		{"pin * --tokens 1..300", map[string]string{"disk CPU": done}, exitFailed, []string{
			"a/1 CPU failed: pinned 0 of 300 tokens: too short",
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
		{"pin * --tokens 1,2 --id p", nil, exitConfig, nil},
		{"unpin * --id p", nil, exitConfig, nil},
		{"unpin a* --tokens 1,2", nil, exitFailed, []string{"a/1 CPU unpinned 0 tokens"}},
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

func TestPattern_ListsPins(t *testing.T) {
	url := startFakeFleet(t, []string{"a", "ab", "broken"}, func(r fleetRequest) string {
		if r.Instance == "broken" {
			return `{"detail":"why","code":"worker_error"}`
		}
		return fmt.Sprintf(`{"instance_id":%q,"total":1,"pins":[{"event_id":"of-%[1]s"}]}`, r.Instance)
	})
	for pattern, want := range map[string]struct{ code, pins int }{
		"a?": {0, 1}, "a*": {0, 2}, "*": {exitFailed, 2}, "c*": {exitFailed, 0},
	} {
		code, stdout, stderr := kvctrld("pins", pattern, "--addr", url)
		if code != want.code || strings.Count(stdout, "of-a") != want.pins {
			t.Errorf("%s: got exit code %d, %q and %q, want %+v", pattern, code, stdout, stderr, want)
		}
	}
	checkExit(t, exitFailed, "take a pattern", "health", "*", "--addr",
		startFakeFleet(t, nil, func(fleetRequest) string { return "{}" }))
}

// A command for one engine is repeated after a change of leader if that is safe, and its ID is not the user's.
func TestOneEngine_RepeatsWhatIsSafeToRepeat(t *testing.T) {
	for line, want := range map[string]struct{ code, requests int }{
		"pin a":              {exitFailed, 2}, // It has pinned nothing.
		"unpin a":            {0, 2},
		"delete a --tier l1": {0, 2},
		"pin a --event-id e": {exitFailed, 1},
		"compress a":         {exitFailed, 1},
		"clear a":            {exitFailed, 1},
	} {
		var requests atomic.Int32
		url := startFakeFleet(t, []string{"a"}, func(fleetRequest) string {
			if requests.Add(1) == 1 {
				return `{"detail":"why","code":"interrupted","status":"interrupted"}`
			}
			return `{"num_tokens":0}`
		})
		code, _, stderr := kvctrld(append(strings.Fields(line), "--tokens=1,2", "--addr", url)...)
		if code != want.code || int(requests.Load()) != want.requests {
			t.Errorf("%s: got exit code %d, %q and %d requests, want %+v", line, code, stderr, requests.Load(), want)
		}
	}
}

func TestOneEngine_WarnsOfAPinThatLacksChunks(t *testing.T) {
	url := startFakeFleet(t, []string{"a"}, func(fleetRequest) string {
		return `{"num_tokens":256,"missing_chunks":3}`
	})
	checkExit(t, 0, "pinned only 256 of 1024 tokens: too short", "pin", "a", "--tokens=0..1023", "--addr", url)
}
