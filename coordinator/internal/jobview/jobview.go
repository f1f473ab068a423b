// Package jobview presents a job in the forms that the REST API uses: as an operation in GET /events,
// and as the progress report of a move, drain or warm-up.
//
// Callers: coordinator lists jobs as operations; coordinator/servers reports their progress.
package jobview

import (
	"cmp"
	"encoding/json"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// Phases of a move.
const (
	PhaseLoad   = "load"
	PhaseDelete = "delete"
)

// Move is the progress report of a move. See servers.Moved for its fields.
type Move struct {
	Phase   string `json:"phase"`
	Chunks  int64  `json:"requested"`
	Loaded  int64  `json:"loaded"`
	Missing int64  `json:"missing"`
	Deleted int64  `json:"deleted"`
	Skipped int64  `json:"skipped"`
	Error   string `json:"error"`

	Unconfirmed int64 `json:"unconfirmed,omitempty"`
}

// Copy is the progress report of a drain or warm-up. See servers.Copied for its fields.
type Copy struct {
	Copied          int64     `json:"copied_bytes"`
	Left            int64     `json:"left_bytes"`
	Unsaved         []Unsaved `json:"unsaved"`
	SavedFraction   *float64  `json:"saved_fraction,omitempty"`
	IndexIncomplete bool      `json:"index_incomplete,omitempty"`
	FailureReason   string    `json:"failure_reason,omitempty"`
	Error           string    `json:"error,omitempty"`
}

// Unsaved is the amount that a job has given up for one reason.
type Unsaved struct {
	Reason string `json:"reason"`
	Keys   int64  `json:"keys"`
	Bytes  int64  `json:"bytes"`
}

// Message explains why a job failed. It is empty for a job that runs or has succeeded.
func Message(j *directory.Job) string {
	switch j.Result.Cause {
	case directory.CauseCancelled:
		return "stopped" // The CLI of earlier releases compares this text.
	case directory.CauseRestored:
		return "the job was cancelled because the cluster was restored from a backup"
	}
	return j.Result.Message
}

// Report returns the progress report of a job: a Move or a Copy, as JSON.
func Report(j *directory.Job) []byte {
	var report any
	if j.Kind == registry.CommandMove {
		report = moveReport(j)
	} else {
		report = copyReport(j)
	}
	encoded, err := json.Marshal(report)
	if err != nil {
		panic("bug: cannot encode a job report: " + err.Error())
	}
	return encoded
}

func moveReport(j *directory.Job) Move {
	p := &j.MoveProgress
	report := Move{
		Phase:   PhaseLoad,
		Chunks:  j.Move.Chunks(),
		Loaded:  p.LoadedKeys,
		Missing: p.MissingKeys,
		Deleted: p.DeletedKeys,
		Skipped: p.SkippedKeys,
		Error:   Message(j),

		Unconfirmed: p.UnconfirmedKeys,
	}
	if p.DeleteStarted {
		report.Phase = PhaseDelete
	}
	return report
}

func copyReport(j *directory.Job) Copy {
	p := &j.CopyProgress
	report := Copy{
		Copied:          p.CopiedBytes,
		Left:            p.LeftBytes,
		Unsaved:         []Unsaved{},
		IndexIncomplete: p.IndexIncomplete,
		FailureReason:   j.Result.Cause,
		Error:           Message(j),
	}
	for _, u := range p.Unsaved {
		report.Unsaved = append(report.Unsaved, Unsaved(u))
	}
	if j.Kind == registry.CommandDrain {
		report.SavedFraction = new(p.SavedFraction())
	}
	return report
}

// State returns the state of a job as an operation.
func State(j *directory.Job) registry.EventState {
	return cmp.Or(j.Result.State, registry.EventRunning)
}

// Event returns a job as an operation. The detail of a finished job is its Report.
func Event(j *directory.Job) registry.Event {
	event := registry.Event{
		ID:          j.ID,
		Kind:        j.Kind,
		State:       State(j),
		Source:      registry.Target{Instance: j.Server.ID},
		Fingerprint: j.Fingerprint,
		Tokens:      j.Move.TokenCount,
		Cause:       j.Result.Cause,
		Created:     j.Created,
		Finished:    j.Result.Finished,
	}
	if !j.Running() {
		event.Detail = string(Report(j))
	}
	outcome := func(server string, amount int64, failure string) registry.WorkerOutcome {
		return registry.WorkerOutcome{
			WorkerRef: registry.WorkerRef{Instance: server},
			State:     event.State,
			NumTokens: amount,
			Error:     failure,
		}
	}
	if j.Kind != registry.CommandMove {
		event.NumTokens = j.CopyProgress.CopiedBytes
		event.Workers = []registry.WorkerOutcome{outcome(j.Server.ID, event.NumTokens, "")}
		return event
	}
	event.Source.Location = "l1"
	event.Dest = registry.Target{Instance: j.Move.Target.ID, Location: "l1"}
	event.NumTokens = j.MoveProgress.LoadedKeys
	event.Workers = []registry.WorkerOutcome{
		outcome(j.Move.Target.ID, j.MoveProgress.LoadedKeys, Message(j)),
		outcome(j.Server.ID, j.MoveProgress.DeletedKeys, ""),
	}
	return event
}
