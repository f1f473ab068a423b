package simserver

import (
	"compress/gzip"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

// eventsByKind returns the text of the events in some reports, by their type, tier and backend. The order between those
// depends on the timing of LMCache's threads, as does that of writes to L2.
func eventsByKind(t *testing.T, reports []string, sortDeletes bool) map[string][]string {
	events := map[string][]string{}
	for _, text := range reports {
		var report struct {
			Batches []struct {
				Type          string `json:"event_type"`
				Tier, Backend string
				Entries       []json.RawMessage
			}
		}
		if err := json.Unmarshal([]byte(text), &report); err != nil {
			t.Fatal(err)
		}
		for _, b := range report.Batches {
			kind := strings.Join([]string{b.Type, b.Tier, b.Backend}, " ")
			for _, entry := range b.Entries {
				events[kind] = append(events[kind], string(entry))
			}
		}
	}
	slices.Sort(events["store l2 fs"])
	if sortDeletes {
		slices.Sort(events["delete l1 dram"])
	}
	return events
}

// bench/record_reports.py made the recording.
func TestReports_MatchARealServer(t *testing.T) {
	file, err := os.Open("testdata/reports-0.5.7.post1.jsonl.gz")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	unzipped, err := gzip.NewReader(file)
	if err != nil {
		t.Fatal(err)
	}
	var s *Server
	var prompt []int64
	for steps := json.NewDecoder(unzipped); steps.More(); {
		var recorded struct {
			Ranks, Tokens int
			Step          string
			Reports       []string
		}
		err := steps.Decode(&recorded)
		if err == nil && (s == nil || s.opts.Ranks != recorded.Ranks) {
			s, err = New(Options{ID: "mp-0", Coordinators: []string{"unused"}, Model: "m", Ranks: recorded.Ranks,
				ChunkBytes: 8 << 10})
		}
		if err != nil {
			t.Fatal(err)
		}
		isClear := recorded.Tokens == 0 // The real server was cleared, which has its own order.
		if isClear {
			s.Evict(prompt)
		} else {
			prompt = sequence(0, recorded.Tokens)
			s.Serve(prompt)
		}
		report := string(s.cache.TakeReport(s.now()).AppendJSON(nil, time.Now()))
		t.Run(fmt.Sprintf("%d ranks/%s", recorded.Ranks, recorded.Step), func(t *testing.T) {
			got, want := eventsByKind(t, []string{report}, isClear), eventsByKind(t, recorded.Reports, isClear)
			if diff := cmp.Diff(want, got); diff != "" {
				t.Errorf("the events differ (-real +simulated):\n%.3000s", diff)
			}
		})
	}
}
