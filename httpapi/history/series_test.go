package history

import (
	"encoding/json"
	"math"
	"testing"
	"time"
)

// TestMerge tests that the merged history has a sample every five seconds, with the median of the replicas' event
// rates, the sum of their lookup rates and the highest of their latencies.
func TestMerge(t *testing.T) {
	point := func(second int64, events, lookups, lookupMs float64) Point {
		return Point{At: time.Unix(second, 0), Events: events, Lookups: lookups, LookupMs: lookupMs}
	}
	// The third replica replays its log at 9,000 events per second, and then fails. Its only sample, from second 104,
	// arrives as JSON and from a clock that is a minute fast.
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
	const empty = `{"events":[],"lookup_ms":[],"lookups":[],"replicas":[],"time_ms":[]}`
	for _, tt := range []struct {
		after, now int64 // in seconds
		want       string
	}{
		{after: 0, now: 104, want: empty}, // No replica had a sample at second 100.
		{after: 0, now: 116, want: `{"events":[10,20,30],"lookup_ms":[5,9,5],"lookups":[7,7,3],` +
			`"replicas":[3,3,2],"time_ms":[105000,110000,115000]}`},
		{after: 110, now: 125, want: `{"events":[30,30,null],"lookup_ms":[5,5,null],"lookups":[3,3,null],` +
			`"replicas":[2,2,1],"time_ms":[115000,120000,125000]}`},
		{after: 0, now: 3800, want: empty}, // All samples are more than an hour old.
	} {
		s := Merge(replicas, time.Unix(tt.after, 0), time.Unix(tt.now, 0))
		got, _ := json.Marshal(map[string]any{
			"time_ms": s.Time, "events": s.Events, "lookups": s.Lookups, "lookup_ms": s.LookupMs,
			"replicas": s.Replicas,
		})
		if string(got) != tt.want {
			t.Errorf("after %d, at %d: got %s, want %s", tt.after, tt.now, got, tt.want)
		}
	}
}
