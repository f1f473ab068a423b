// Package jobview presents a job in the forms that the REST API uses: as an operation in GET /events,
// and as the progress report of a move, drain, warm-up or purge.
package jobview

import (
	"cmp"
	"encoding/json"
	"fmt"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/registry"
)

// Phases of a move.
const (
	// PhaseLoad is the first phase of a move, in which the target server loads the prompt's chunks.
	PhaseLoad = "load"
	// PhaseDelete is the second phase of a move, in which the source server deletes its copies.
	PhaseDelete = "delete"
)

// The reasons for which a job leaves a copy unconfirmed. While the job runs, such copies are only pending.
const (
	ReasonUnconfirmed    = "unconfirmed"     // the copy may be temporary, or keeps disappearing
	ReasonReportsDelayed = "reports_delayed" // the events of the server with the copy are late or missing
)

// Move is the progress report of a move, which transfers a prompt's chunks from a source MP server to a target.
// It is public API as jobview.Move, so its fields are fixed.
type Move struct {
	// Phase is PhaseLoad or PhaseDelete.
	Phase string `json:"phase"`
	// Chunks is the number of chunks in the prompt.
	Chunks int64 `json:"requested"`
	// Loaded is the number of keys that the target has reported as stored.
	Loaded int64 `json:"loaded"`
	// Missing is the number of keys that the target lacks.
	Missing int64 `json:"missing"`
	// Deleted is the number of keys that the source has deleted.
	Deleted int64 `json:"deleted"`
	// Skipped is the number of keys that the source has kept, because they were locked or because the target's copy may
	// be temporary.
	Skipped int64 `json:"skipped"`
	// Error explains why the move failed. It is empty if the move is running or has succeeded.
	Error string `json:"error"`

	// Unconfirmed is the number of keys that the target had before the move and that may be temporary.
	Unconfirmed int64 `json:"unconfirmed,omitempty"`
}

// Copy is the progress report of a drain or warm-up. It is public API as jobview.Copy, so its fields must stay.
type Copy struct {
	// Copied is the number of bytes that target servers have loaded and reported. It never decreases.
	Copied int64 `json:"copied_bytes"`
	// Left is the number of bytes that have been neither copied nor skipped.
	Left int64 `json:"left_bytes"`
	// Unsaved lists the data that the job has skipped, by reason.
	Unsaved []Unsaved `json:"unsaved"`
	// Pending is the number of bytes whose copies a running drain has yet to confirm.
	Pending int64 `json:"pending_bytes,omitempty"`
	// AtRisk is the number of bytes that were at risk when the server began to drain. It is 0 for a drain without an
	// account.
	AtRisk int64 `json:"at_risk_bytes,omitempty"`
	// SavedFraction is the share of those bytes that has a confirmed copy. It is nil for a warm-up, and for a drain
	// whose record, from an earlier release, lacks it.
	SavedFraction *float64 `json:"saved_fraction,omitempty"`
	// Restart is true if a drain counts the server's own persistent L2 as safe.
	Restart bool `json:"restart,omitempty"`
	// IndexIncomplete is true if cache events of the drained server were lost, so that the server may hold chunks that
	// the directory does not list.
	IndexIncomplete bool `json:"index_incomplete,omitempty"`
	// FailureReason is a stable, machine-readable code for the cause of a failure.
	FailureReason string `json:"failure_reason,omitempty"`
	// Error explains why the job failed. It is empty if the job is running or has succeeded.
	Error string `json:"error,omitempty"`
}

// Unsaved is the amount of data that a drain or warm-up has skipped for one reason.
type Unsaved struct {
	// Reason is a stable code, such as "no_room" or "tokens_forgotten".
	Reason string `json:"reason"`
	// Keys is the number of skipped keys.
	Keys int64 `json:"keys"`
	// Bytes is the total size of the skipped keys.
	Bytes int64 `json:"bytes"`
}

// Message returns a human-readable explanation of why a job failed or was cancelled. It returns "" for a job that is
// running or has succeeded.
func Message(j *directory.Job) string {
	switch j.Result.Cause {
	case directory.CauseCancelled:
		return "stopped" // Clients may compare this text.
	case directory.CauseRestored:
		return "the job was cancelled because the cluster was restored from a backup"
	}
	return j.Result.Message
}

// view describes how the REST API presents one kind of job.
type view struct {
	// report returns the job's progress report.
	report func(*directory.Job) any
	// describe sets the fields of the job's operation that depend on the kind.
	describe func(*directory.Job, *registry.Event)
}

var views = map[registry.CommandKind]view{
	registry.CommandMove:  {func(j *directory.Job) any { return moveReport(j) }, describeMove},
	registry.CommandDrain: {func(j *directory.Job) any { return drainReport(j) }, describeCopy},
	registry.CommandWarm:  {func(j *directory.Job) any { return copyReport(j) }, describeCopy},
	registry.CommandPurge: {func(j *directory.Job) any { return purgeSummary(j) }, describePurge},
}

// viewOf returns the view of a job. The state holds no job of an unknown kind.
func viewOf(j *directory.Job) view {
	v, known := views[j.Kind]
	if !known {
		panic(fmt.Sprintf("bug: job %q has the unknown kind %q", j.ID, j.Kind))
	}
	return v
}

// Report returns the progress report of a job: a Move, a Copy or a purge.Report, as JSON.
func Report(j *directory.Job) []byte {
	encoded, err := json.Marshal(viewOf(j).report(j))
	if err != nil {
		panic("bug: cannot encode a job report: " + err.Error())
	}
	return encoded
}

// Purge returns the progress report of a job of kind registry.CommandPurge.
func Purge(j *directory.Job) purge.Report {
	report := purgeSummary(j)
	report.Scope = purge.Scope
	report.Inspected, report.InspectedOmitted = j.PurgeProgress.Inspected.List()
	return report
}

// purgeSummary omits the inspections, which grow with the fleet.
func purgeSummary(j *directory.Job) purge.Report {
	report := purge.NewReport(j.Purge, &j.PurgeProgress)
	report.FailureReason = j.Result.Cause
	report.Error = Message(j)
	return report
}

// moveReport returns the progress report of a job of kind registry.CommandMove.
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

// copyReport returns the progress report of a drain or warm-up job.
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
		if j.Running() && (u.Reason == ReasonUnconfirmed || u.Reason == ReasonReportsDelayed) {
			report.Pending += u.Bytes
		} else {
			report.Unsaved = append(report.Unsaved, Unsaved(u))
		}
	}
	return report
}

// drainReport adds the account to copyReport.
func drainReport(j *directory.Job) Copy {
	report := copyReport(j)
	report.SavedFraction = new(j.CopyProgress.SavedFraction())
	report.AtRisk = j.CopyProgress.Account.Bytes
	report.Restart = j.CopyProgress.Account.Restart
	return report
}

// State returns the operation state that GET /events shows for a job: the final state of a finished job, and
// registry.EventRunning otherwise.
func State(j *directory.Job) registry.EventState {
	return cmp.Or(j.Result.State, registry.EventRunning)
}

// Event converts a job to the operation record that GET /events lists. For a finished job, Detail holds the job's
// Report. The NumTokens fields do not count tokens: they hold bytes for a drain or warm-up, and keys otherwise. For a
// move, Workers lists the target with its loaded keys and then the source with its deleted keys.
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
	viewOf(j).describe(j, &event)
	return event
}

func describeMove(j *directory.Job, event *registry.Event) {
	event.Source.Location = "l1"
	event.Dest = registry.Target{Instance: j.Move.Target.ID, Location: "l1"}
	event.Options = registry.CommandOptions{Recorded: true, Copy: j.Move.KeepSource}
	event.NumTokens = j.MoveProgress.LoadedKeys
	event.Workers = []registry.WorkerOutcome{
		outcome(j, j.Move.Target.ID, j.MoveProgress.LoadedKeys, Message(j)),
		outcome(j, j.Server.ID, j.MoveProgress.DeletedKeys, ""),
	}
}

func describeCopy(j *directory.Job, event *registry.Event) {
	event.NumTokens = j.CopyProgress.CopiedBytes
	event.Workers = []registry.WorkerOutcome{outcome(j, j.Server.ID, event.NumTokens, "")}
}

func describePurge(j *directory.Job, event *registry.Event) {
	event.NumTokens = j.PurgeProgress.DeletedKeys
}

// outcome returns one server's part in a job.
func outcome(j *directory.Job, server string, amount int64, failure string) registry.WorkerOutcome {
	return registry.WorkerOutcome{
		Instance:  server,
		State:     State(j),
		NumTokens: amount,
		Error:     failure,
	}
}
