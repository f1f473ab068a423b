package history

import (
	"encoding/json"
	"math"
	"testing"
	"time"
)

func TestMerge(t *testing.T) {
	point := func(second int64, events, lookups, lookupMs float64) Point {
		return Point{At: time.Unix(second, 0), Events: events, Lookups: lookups, LookupMs: lookupMs}
	}
	// The third replica replays its log and then fails. Its history has crossed the network, from a clock that is fast.
	var remote Series
	encoded, err := json.Marshal(SeriesOf([]Point{point(164, 9000, 4, math.NaN())}))
	if err != nil || json.Unmarshal(encoded, &remote) != nil {
		t.Fatalf("cannot encode and decode %s: %v", encoded, err)
	}
	remote.Shift(-time.Minute)
	replicas := []Series{
		SeriesOf([]Point{point(101, 10, 1, 5), point(106, 20, 1, 5), point(111, 30, 1, 5)}),
		SeriesOf([]Point{point(103, 10, 2, 1), point(108, 20, 2, 9), point(113, 30, 2, 1)}),
		remote,
		{Time: []int64{124_000}}, // a version without any known column
	}
	for _, tt := range []struct {
		after, now int64
		want       string // times, events, lookups, latencies, replicas
	}{
		{0, 104, `[[],[],[],[],[]]`},
		{0, 116, `[[105000,110000,115000],[10,20,30],[7,7,3],[5,9,5],[3,3,2]]`},
		{110, 125, `[[115000,120000,125000],[30,30,null],[3,3,null],[5,5,null],[2,2,1]]`},
		{0, 3800, `[[],[],[],[],[]]`},
	} {
		s := Merge(replicas, time.Unix(tt.after, 0), time.Unix(tt.now, 0))
		got, _ := json.Marshal([]any{s.Time, s.Events, s.Lookups, s.LookupMs, s.Replicas})
		if string(got) != tt.want {
			t.Errorf("after %d, at %d: got %s, want %s", tt.after, tt.now, got, tt.want)
		}
	}
}
