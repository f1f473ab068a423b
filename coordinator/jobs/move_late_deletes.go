package jobs

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// lateDeleteWindow is how long a server is assumed to be able to execute a delete to which it has not responded.
const lateDeleteWindow = 2 * time.Minute

// lateDeletes holds, by job ID, the moves whose source may execute a delete after the move has finished. A move to
// such a server must not rely on its copy yet.
//
// Those are the moves whose delete has timed out, and those that a leader change or a panic interrupted while they were
// deleting. The latter keep their claim when they finish, so that every later leader knows of them.
//
// The wait counts from the moment at which this leader first saw the move, by its own monotonic clock. The job's
// timestamps come from other machines, so a new leader starts every wait again.
//
// Ownership: the map is never modified, so the reconciler shares it with the planners that it spawns.
type lateDeletes map[string]lateDelete

type lateDelete struct {
	source directory.ServerProcess
	since  time.Time
	// unanswered is false for an inherited move. If its next delete gets no response, the wait starts again.
	unanswered bool
}

// inheritLateDeletes returns the late deletes at the start of a leader term. They include the moves that are still
// deleting, because the response to the previous leader's request is lost.
func inheritLateDeletes(d Directory, now time.Time) lateDeletes {
	late := lateDeletes{}
	for _, job := range d.ActiveJobs() {
		if job.Running() && job.MoveProgress.DeleteStarted {
			late[job.ID] = lateDelete{source: job.Server, since: now}
		}
	}
	return late.update(d, now)
}

// lacksResponse reports whether a job has failed while a request may have been in flight.
func lacksResponse(job *directory.Job) bool {
	return job.Result.Cause == plan.Cause(plan.NoResponse) || job.Result.Cause == CauseInternal
}

// update returns a copy with the moves whose delete got no response, and without those whose record has expired.
func (l lateDeletes) update(d Directory, now time.Time) lateDeletes {
	unanswered := func(job *directory.Job) bool {
		return job.MoveProgress.DeleteStarted && lacksResponse(job)
	}
	isLate := func(job *directory.Job) bool {
		_, known := l[job.ID]
		interrupted := !job.Running() && job.MoveProgress.DeleteStarted && job.MoveProgress.ClaimsSource
		return known || unanswered(job) || interrupted
	}
	updated := lateDeletes{}
	for _, job := range d.NewestJobs(isLate, 0) {
		late, known := l[job.ID]
		if !known || (unanswered(&job) && !late.unanswered) {
			late = lateDelete{source: job.Server, since: now, unanswered: unanswered(&job)}
		}
		updated[job.ID] = late
	}
	return updated
}

// pending reports whether a server may still execute one of the deletes. A process that has ended cannot.
func (l lateDeletes) pending(d Directory, server string, now time.Time) bool {
	for _, late := range l {
		if late.source.ID != server || now.Sub(late.since) >= lateDeleteWindow {
			continue
		}
		if state, _ := d.ProcessState(late.source); state != directory.ProcessEnded {
			return true
		}
	}
	return false
}
