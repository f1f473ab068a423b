package trace

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

// A server writes one log file after another, so files that overlap in time come from different servers.
func TestReadFiles_SeparatesServersThatShareADirectory(t *testing.T) {
	lookupsAt := func(seconds ...int) (text string) {
		for _, second := range seconds {
			text += lookup(second, "m", "0xa")
		}
		return text
	}
	inTree(t, map[string]string{
		// One server has written the files 1 and 3, and another the files 2 and 4.
		"all/lookup_hashes_1.jsonl": lookupsAt(0, 20),
		"all/lookup_hashes_3.jsonl": lookupsAt(21, 60),
		"all/lookup_hashes_2.jsonl": lookupsAt(5, 40),
		"all/lookup_hashes_4.jsonl": lookupsAt(41, 65),
		// An overlap of one second is too short to indicate a second server.
		"one/lookup_hashes_1.jsonl": lookupsAt(0, 30),
		"one/lookup_hashes_2.jsonl": lookupsAt(29, 60),
	})
	for _, tt := range []struct {
		dir         string
		wantServers []int32 // of the requests, in order of time
		wantNotes   int     // about overlapping files
	}{
		{dir: "all", wantServers: []int32{0, 1, 0, 0, 1, 1, 0, 1}, wantNotes: 1},
		{dir: "one", wantServers: []int32{0, 0, 0, 0}, wantNotes: 0},
	} {
		trace, err := ReadFiles(t.Context(), []string{tt.dir}, Format{}, nil)
		if err != nil {
			t.Fatal(err)
		}
		var servers []int32
		for _, request := range trace.Requests {
			servers = append(servers, request.Server)
		}
		if !slices.Equal(servers, tt.wantServers) {
			t.Errorf("%s: got the servers %v, want %v", tt.dir, servers, tt.wantServers)
		}
		if got := strings.Count(fmt.Sprint(trace.Notes), "overlap in time"); got != tt.wantNotes {
			t.Errorf("%s: got %d notes about an overlap, want %d", tt.dir, got, tt.wantNotes)
		}
	}
}
