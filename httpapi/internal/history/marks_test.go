package history

import (
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/telemetry/charts"
)

type marks = []charts.Mark

func start(ms int64) charts.Mark { return charts.Mark{Time: ms, Kind: charts.MarkStart, Subject: "a"} }

func leader(id string, term uint64, ms int64) charts.Mark {
	return charts.Mark{Time: ms, Kind: charts.MarkLeader, Subject: id, Term: term}
}

func TestRecorder_Marks(t *testing.T) {
	first, second, elected := start(1000), start(17_000), leader("n2", 3, 11_000)
	var r Recorder
	for _, tt := range []struct {
		name   string
		second int64
		sample Counters
		want   marks
	}{
		{"the first leader is no change", 5, Counters{Leader: leader("n1", 2, 0), Marks: marks{first}}, marks{first}},
		{"an election is under way", 10, Counters{Leader: leader("", 3, 10_000), Marks: marks{first}}, marks{first}},
		{"a new leader, and a server whose clock is fast", 15,
			Counters{Leader: elected, Marks: marks{second}}, marks{first, elected}},
		{"the same leader after a partition", 20,
			Counters{Leader: leader("n2", 3, 19_000), Marks: marks{second}},
			marks{first, elected, second}},
		{"an hour later", 3615, Counters{Leader: leader("n2", 3, 19_000)}, marks{second}},
	} {
		now := time.Unix(tt.second, 0)
		r.add(now, tt.sample)
		if got := r.Series(now).Marks; !slices.Equal(got, tt.want) {
			t.Errorf("%s: got %v, want %v", tt.name, got, tt.want)
		}
	}
}

func TestMerge_ListsEachMarkOnce(t *testing.T) {
	drain := charts.Mark{Time: 5000, Kind: charts.MarkDrain, Subject: "a"}
	remote := Series{Marks: marks{drain, leader("n2", 3, 67_000)}}
	remote.Shift(-time.Minute)
	replicas := []Series{{Marks: marks{drain, leader("n2", 3, 7040)}}, remote, {}}
	got, want := Merge(replicas, time.Unix(90, 0), time.Unix(100, 0)).Marks, marks{drain, leader("n2", 3, 7000)}
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestRecentMarks_RolloutDisplacesOnlyOlderStarts(t *testing.T) {
	all := marks{leader("n2", 3, 1)}
	for i := range int64(3 * charts.MaxMarks) {
		all = append(all, start(2+i))
	}
	want := slices.Concat(all[:1], all[len(all)-charts.MaxMarks:])
	if got := recentMarks(all, time.Unix(100, 0)); !slices.Equal(got, want) {
		t.Errorf("got %v, want the leader change and the newest %d starts", got, charts.MaxMarks)
	}
}
