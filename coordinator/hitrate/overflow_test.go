package hitrate

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/client"
)

func TestReportOverflow_MarksEachOverflowOnce(t *testing.T) {
	inherited := &ledger{}
	for _, step := range []struct {
		name             string
		started, dropped int
		markErr          error
		wantMark         bool
	}{
		{name: "healthy", started: 1},
		{name: "overflow", started: 1, dropped: 5, wantMark: true},
		{name: "unchanged", started: 1, dropped: 5},
		{name: "failed commit", started: 1, dropped: 9, markErr: errors.New("no quorum"), wantMark: true},
		{name: "retry", started: 1, dropped: 9, wantMark: true},
		{name: "restart with the same count", started: 2, dropped: 9, wantMark: true},
		{name: "healthy restart", started: 3},
	} {
		// Each step has a new leader, which knows only its predecessor's ledger.
		marked := false
		l := &leadership{Meter: New(Options{MarkIncomplete: func(context.Context, string) error {
			marked = true
			return step.markErr
		}})}
		l.adopt(inherited.encode(), nil)
		r, err := parseReading(fmt.Appendf(nil, "%s %d\n%s %d\n",
			startTimeMetric, step.started, client.DroppedEventsMetric, step.dropped), time.Time{})
		if err != nil {
			t.Fatal(err)
		}
		l.reportOverflow(t.Context(), "mp-0", &r)
		if marked != step.wantMark {
			t.Errorf("%s: got marked %t, want %t", step.name, marked, step.wantMark)
		}
		inherited = inherited.next()
		inherited.record("mp-0", r)
		if got, want := inherited.report(false).Overflowed["mp-0"], step.dropped > 0; got != want {
			t.Errorf("%s: got overflowed %t in the report, want %t", step.name, got, want)
		}
	}
}
