package history

import (
	"slices"
	"testing"
	"time"
)

type marks = []Mark

func start(ms int64) Mark {
	return Mark{Time: ms, Kind: MarkStart, Subject: "a"}
}

func leader(id string, term uint64, ms int64) Mark {
	return Mark{Time: ms, Kind: MarkLeader, Subject: id, Term: term}
}

func TestRecorder_Marks(t *testing.T) {
	firstStart := start(1000)
	secondStart := start(17_000)
	elected := leader("n2", 3, 11_000)
	var r Recorder
	for _, tt := range []struct {
		name   string
		second int64 // the time of the sample; the times of marks are in milliseconds
		sample Counters
		want   marks
	}{
		{
			name: "the first leader is no change", second: 5,
			sample: Counters{Leader: leader("n1", 2, 0), Marks: marks{firstStart}},
			want:   marks{firstStart},
		},
		{
			name: "an election is under way", second: 10,
			sample: Counters{Leader: leader("", 3, 10_000), Marks: marks{firstStart}},
			want:   marks{firstStart},
		},
		{
			name: "a new leader, and a server whose clock is fast", second: 15,
			sample: Counters{Leader: elected, Marks: marks{secondStart}},
			want:   marks{firstStart, elected}, // secondStart is still in the future.
		},
		{
			name: "the same leader after a partition", second: 20,
			sample: Counters{Leader: leader("n2", 3, 19_000), Marks: marks{secondStart}},
			want:   marks{firstStart, elected, secondStart},
		},
		{
			name: "an hour later", second: 3600 + 15,
			sample: Counters{Leader: leader("n2", 3, 19_000)},
			want:   marks{secondStart},
		},
	} {
		now := time.Unix(tt.second, 0)
		r.add(now, tt.sample)
		if got := r.Series(now).Marks; !slices.Equal(got, tt.want) {
			t.Errorf("%s: got %v, want %v", tt.name, got, tt.want)
		}
	}
}

func TestMerge_ListsEachMarkOnce(t *testing.T) {
	drain := Mark{Time: 5000, Kind: MarkDrain, Subject: "a"}
	// Two replicas have seen the same election, 40 ms apart. The remote one's clock is a minute fast.
	remote := Series{Marks: marks{drain, leader("n2", 3, 67_000)}}
	remote.Shift(-time.Minute)
	replicas := []Series{{Marks: marks{drain, leader("n2", 3, 7040)}}, remote, {}}
	got := Merge(replicas, time.Unix(90, 0), time.Unix(100, 0)).Marks
	want := marks{drain, leader("n2", 3, 7000)}
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestRecentMarks_RolloutDisplacesOnlyOlderStarts(t *testing.T) {
	all := marks{leader("n2", 3, 1)}
	for i := range int64(3 * MaxMarks) {
		all = append(all, start(2+i))
	}
	want := slices.Concat(all[:1], all[len(all)-MaxMarks:])
	if got := recentMarks(all, time.Unix(100, 0)); !slices.Equal(got, want) {
		t.Errorf("got %v, want the leader change and the newest %d starts", got, MaxMarks)
	}
}
