package problem

import (
	"strings"
	"testing"
	"time"
)

func TestTracker_ReportsAConditionOnceItHasOutlastedItsNormalTime(t *testing.T) {
	silent := func(node string) []Finding { return []Finding{ReplicaSilent.New("").On(node)} }
	withoutPods := ServerWithoutPods.New("").Of(Server, "mp-1")
	type step struct {
		second  int
		current []Finding
		want    string // the reported codes; a problem has the suffix "!"
	}
	for name, steps := range map[string][]step{
		"no normal time": {{0, []Finding{SameID.New("")}, "same_id!"}},
		"crash": {
			{0, silent("n1"), ""}, {29, silent("n1"), ""}, {30, silent("n1"), "replica_silent!"}, {31, nil, ""},
		},
		"rolling restart": {{0, silent("n1"), ""}, {20, silent("n2"), ""}, {40, silent("n3"), ""}},
		"second restart":  {{0, silent("n1"), ""}, {20, nil, ""}, {35, silent("n1"), ""}},
		"hidden by an election": {
			{0, silent("n1"), ""}, {30, silent("n1"), "replica_silent!"}, {32, nil, ""}, {34, nil, ""},
			{36, silent("n1"), "replica_silent!"},
		},
		"early notice": {{0, []Finding{Forming.New("")}, "forming"}, {30, []Finding{Forming.New("")}, "forming!"}},
		"notice with its own time": {
			{0, []Finding{withoutPods.NoticeIf(true)}, ""}, {599, []Finding{withoutPods.NoticeIf(true)}, ""},
			{600, []Finding{withoutPods.NoticeIf(true)}, "server_without_pods"},
			{601, []Finding{withoutPods}, ""}, {631, []Finding{withoutPods}, "server_without_pods!"},
		},
	} {
		var tracker Tracker
		for _, s := range steps {
			var got []string
			for _, f := range tracker.Lasting(s.current, time.Unix(int64(s.second), 0)) {
				got = append(got, f.Code+map[bool]string{true: "!"}[f.Urgent])
			}
			if strings.Join(got, " ") != s.want {
				t.Errorf("%s, after %d s: got %q, want %q", name, s.second, got, s.want)
			}
		}
		tracker.Lasting(nil, time.Unix(1000, 0))
		tracker.Lasting(nil, time.Unix(2000, 0))
		if len(tracker.conditions) > 0 {
			t.Errorf("%s: %d conditions are still tracked after they have ended", name, len(tracker.conditions))
		}
	}
}
