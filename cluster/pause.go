package cluster

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
)

const (
	// GraceTime is how long after its start work is safe from a planned change of leader: a second, and some time for
	// its commits.
	GraceTime = 1250 * time.Millisecond
	// BriefHold is the longest time for which one source of slow work can hold back all other work.
	BriefHold = 100 * time.Millisecond
	// maxPauseOverrun is how long after its timeout PauseTasks returns at the latest.
	maxPauseOverrun = 2 * GraceTime
)

// OpenWork is what a Pause has left after a hold. A higher value includes the lower ones.
type OpenWork int

// The values of OpenWork.
const (
	NoWork   OpenWork = iota
	LongWork          // It has had its GraceTime.
	NewWork           // It has not.
)

// Pause prepares a LeaderTask for a planned change of leader. Its methods are called by one goroutine at a time, and
// return early if ctx ends.
type Pause interface {
	// Drain waits until the work that is open now has ended, or has outlasted both the deadline and its GraceTime. New
	// work continues, unless it would wait for that work or could not finish in time.
	Drain(ctx context.Context)
	// Hold holds back all new work until the next call, and waits until the open work has ended or had its GraceTime.
	Hold(ctx context.Context) OpenWork
	// Resume ends the pause.
	Resume()
}

// PauseTasks returns once the tasks have no open work, or the timeout has passed and all of it has had its GraceTime.
// They hold back new work until resume is called.
//
// The tasks take each step together, so that one with slow work neither stops the others nor uses up their time.
func PauseTasks(ctx context.Context, tasks []LeaderTask, timeout time.Duration) (resume func()) {
	deadline := time.Now().Add(timeout)
	var pauses []Pause
	for _, task := range tasks {
		if task.Pause != nil {
			pauses = append(pauses, task.Pause(deadline))
		}
	}
	// If a single source outlasts the first hold, the second drain waits for it while the others continue. If slow work
	// comes from ever new sources, only a full hold ends it.
	for holdTime := BriefHold; len(pauses) > 0 && ctx.Err() == nil; holdTime = GraceTime {
		parallel.Map(pauses, func(p Pause) Pause { p.Drain(ctx); return p })
		holding, cancel := context.WithTimeout(ctx, holdTime)
		open := slices.Max(parallel.Map(pauses, func(p Pause) OpenWork { return p.Hold(holding) }))
		cancel()
		hasHadGrace := open == LongWork || holdTime == GraceTime
		if open == NoWork || hasHadGrace && !time.Now().Before(deadline) {
			break
		}
	}
	return func() {
		for _, p := range pauses {
			p.Resume()
		}
	}
}
