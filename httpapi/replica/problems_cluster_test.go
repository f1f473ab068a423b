package replica

import (
	"testing"
	"time"
)

func TestUnstableLeader(t *testing.T) {
	for _, tt := range []struct {
		name              string
		voters, elections int
		apart, since      time.Duration
		want              bool
	}{
		{name: "no election", voters: 3},
		{name: "the most that a replica sees of rolling restarts", voters: 3, elections: 5, apart: time.Second},
		{name: "the same with five voters", voters: 5, elections: 9, apart: time.Second},
		{name: "an overloaded machine", voters: 3, elections: 18, apart: 17 * time.Second, want: true},
		{name: "one every 90 s", voters: 3, elections: 20, apart: 90 * time.Second, since: time.Minute, want: true},
		{name: "a few in an hour", voters: 3, elections: 12, apart: 5 * time.Minute},
		{name: "it has ended", voters: 3, elections: 18, apart: 17 * time.Second, since: stableTerm},
	} {
		now := time.Now()
		var elections []time.Time
		for i := tt.elections - 1; i >= 0; i-- {
			elections = append(elections, now.Add(-tt.since-time.Duration(i)*tt.apart))
		}
		var problems Problems
		addUnstableLeader(elections, tt.voters, now, &problems)
		if got := problems.List(); (len(got) == 1 && got[0].Urgent) != tt.want {
			t.Errorf("%s: got %v, want a problem: %t", tt.name, got, tt.want)
		}
	}
}
