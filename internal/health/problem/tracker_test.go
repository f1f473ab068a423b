package problem

import (
	"strings"
	"testing"
	"time"
)

func TestTracker_ReportsAConditionOnceItHasOutlastedItsNormalTime(t *testing.T) {
	silent := func(node string) []Finding { return []Finding{ReplicaSilent.New("").On(node)} }
	forming := []Finding{Forming.New("")}
	noLeader, noQuorum := []Finding{NoLeader.New("")}, []Finding{NoQuorum.New("")}
	withoutPods := ServerWithoutPods.New("").Of(Server, "mp-1")
	asProblem, asNotice := []Finding{withoutPods}, []Finding{withoutPods.NoticeIf(true)}

	type step struct {
		second  int
		current []Finding
		want    string // the reported codes; a problem has the suffix "!"
	}

	// ReplicaSilent, Forming and ServerWithoutPods have a normal time of 30 s. As a notice, the last has 600 s.
	for name, steps := range map[string][]step{
		"no normal time": {
			{second: 0, current: []Finding{SameID.New("")}, want: "same_id!"},
		},
		"crash": {
			{second: 0, current: silent("n1")},
			{second: 29, current: silent("n1")},
			{second: 30, current: silent("n1"), want: "replica_silent!"},
			{second: 31},
		},
		"rolling restart": {
			{second: 0, current: silent("n1")},
			{second: 20, current: silent("n2")},
			{second: 40, current: silent("n3")},
		},
		"second restart": {
			{second: 0, current: silent("n1")},
			{second: 20},
			{second: 35, current: silent("n1")},
		},
		"hidden by an election": {
			{second: 0, current: silent("n1")},
			{second: 30, current: silent("n1"), want: "replica_silent!"},
			{second: 32},
			{second: 34},
			{second: 36, current: silent("n1"), want: "replica_silent!"},
		},
		"second failure": {
			{second: 0, current: silent("n1")},
			{second: 30, current: silent("n1"), want: "replica_silent!"},
			{second: 31, current: noLeader, want: "no_leader!"},
			{second: 32, current: noQuorum, want: "no_quorum!"},
			{second: 100, current: noQuorum, want: "no_quorum!"},
			{second: 101, current: silent("n1"), want: "replica_silent!"},
		},
		"election during a restart": {
			{second: 0, current: silent("n1")},
			{second: 5, current: noLeader},
			{second: 6, current: noQuorum, want: "no_quorum"},
			{second: 7, current: silent("n1")},
		},
		"election after a recovery": {
			{second: 0, current: silent("n1")},
			{second: 30, current: silent("n1"), want: "replica_silent!"},
			{second: 31},
			{second: 41, current: noLeader},
		},
		"early notice": {
			{second: 0, current: forming, want: "forming"},
			{second: 30, current: forming, want: "forming!"},
		},
		"notice with its own time": {
			{second: 0, current: asNotice},
			{second: 599, current: asNotice},
			{second: 600, current: asNotice, want: "server_without_pods"},
			{second: 601, current: asProblem},
			{second: 631, current: asProblem, want: "server_without_pods!"},
		},
	} {
		var tracker Tracker
		for _, s := range steps {
			var got []string
			for _, f := range tracker.Lasting(s.current, time.Unix(int64(s.second), 0)) {
				if f.Urgent {
					f.Code += "!"
				}
				got = append(got, f.Code)
			}
			if strings.Join(got, " ") != s.want {
				t.Errorf("%s, after %d s: got %q, want %q", name, s.second, got, s.want)
			}
		}

		// The first call ends the conditions, and the second forgets them.
		tracker.Lasting(nil, time.Unix(1000, 0))
		tracker.Lasting(nil, time.Unix(2000, 0))
		if len(tracker.conditions) > 0 {
			t.Errorf("%s: %d conditions are still tracked after they have ended", name, len(tracker.conditions))
		}
	}
}
