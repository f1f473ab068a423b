package registry

import (
	"fmt"
	"strings"
	"testing"
)

// TestEvents_HistoryIsBounded tests that the registry keeps all open commands but only the newest MaxEvents finished
// ones, and that listing, counting and interrupting them still work beyond that limit.
func TestEvents_HistoryIsBounded(t *testing.T) {
	const kept, all = 100, 1000
	opts := Options{MaxEvents: kept}
	reg := New(opts)
	reg.BeginTerm(TermBegin{Term: 1})
	var open []string
	for i := range all {
		id := fmt.Sprint("e", i)
		if res := reg.CreateEvent(EventCreate{ID: id, Kind: CommandPin, Term: 1}); res.Rejected != "" || res.Existing {
			t.Fatalf("CreateEvent(%s) = %+v, want a new event", id, res)
		}
		if i%5 == 0 {
			open = append(open, id)
			continue
		}
		if err := reg.FinishEvent(EventFinish{ID: id, Term: 1, State: EventDone}); err != nil {
			t.Fatal(err)
		}
	}
	if totals := reg.Totals(); totals.OpenEvents != len(open) || totals.Events != len(open)+kept {
		t.Fatalf("got %d open of %d, want %d of %d", totals.OpenEvents, totals.Events, len(open), len(open)+kept)
	}
	events := reg.Events(EventFilter{}, 3)
	for i, want := range []string{"e999", "e998", "e997"} {
		if events[i].ID != want {
			t.Errorf("events[%d] = %s, want %s", i, events[i].ID, want)
		}
	}
	for _, tt := range []struct {
		filter EventFilter
		limit  int
		want   string
	}{
		{EventFilter{State: EventPending}, 2, "e995 e990"},
		{EventFilter{State: EventDone, Kind: CommandPin}, 2, "e999 e998"},
		{EventFilter{Kind: CommandMove}, 0, ""},
	} {
		var ids []string
		for _, e := range reg.Events(tt.filter, tt.limit) {
			ids = append(ids, e.ID)
		}
		if got := strings.Join(ids, " "); got != tt.want {
			t.Errorf("%+v: got %q, want %q", tt.filter, got, tt.want)
		}
	}
	if n := len(reg.Events(EventFilter{State: EventPending}, 0)); n != len(open) {
		t.Errorf("got %d pending events, want %d", n, len(open))
	}
	reg = reload(t, reg, opts)
	interrupted := reg.BeginTerm(TermBegin{Term: 2})
	if fmt.Sprint(interrupted) != fmt.Sprint(open) {
		t.Errorf("got interrupted %v\nwant %v", interrupted, open)
	}
	if totals := reg.Totals(); totals.OpenEvents != 0 || totals.Events != kept {
		t.Fatalf("got %d open of %d, want none of %d", totals.OpenEvents, totals.Events, kept)
	}
	if e, ok := reg.Event(open[len(open)-1]); !ok || e.State != EventInterrupted {
		t.Errorf("last open event = %v, %t, want it interrupted", e, ok)
	}
	reload(t, reg, opts)
}

// TestMove_FutureTimestampIsClamped tests that a liveness report resets the times of a move that was stamped by a fast
// clock, so that its wait for confirmation can end.
func TestMove_FutureTimestampIsClamped(t *testing.T) {
	reg := New(Options{})
	const ahead = hour
	reg.CreateEvent(EventCreate{ID: "m", Kind: CommandMove, At: ahead})
	err := reg.FinishEvent(EventFinish{ID: "m", State: EventDone, At: ahead + second,
		Confirm: &Confirmation{Ranks: []int64{0}}})
	if err != nil {
		t.Fatal(err)
	}
	reg.ApplyLivenessReport(LivenessReport{At: second})
	if e, _ := reg.Event("m"); e.Finished != second || e.Created > e.Finished {
		t.Errorf("Created = %d, Finished = %d, want Created <= Finished = %d", e.Created, e.Finished, second)
	}
}
