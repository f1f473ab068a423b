package jobs

import (
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/plan"
)

func TestRateLimiter_KeepsOrderWhenLimitIsLifted(t *testing.T) {
	var admitted []string
	limit := int64(1)
	limiter := &rateLimiter{bytesPerSecond: func() int64 { return limit }}
	request := func(name string) func(*plan.Task) {
		return func(task *plan.Task) {
			limiter.wait(task, 100)
			admitted = append(admitted, name)
		}
	}
	limiter.agenda = plan.New(func(task *plan.Task) {
		task.Go(request("first"))
		task.Go(request("withdrawn")).Stop()
		task.Go(request("waiting"))
		limit = 0
		task.Go(request("last"))
	})
	limiter.agenda.Step(time.Unix(1, 0), plan.Start{})

	if want := []string{"first", "waiting", "last"}; !slices.Equal(admitted, want) {
		t.Errorf("admitted %q, want %q", admitted, want)
	}
}
