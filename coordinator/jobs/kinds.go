package jobs

import (
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/registry"
)

// kind describes how the leader runs one kind of job.
type kind struct {
	// noun names the kind in messages.
	noun string
	// run is the job's planner. Its error determines the job's result.
	run func(*plan.Task, *Run) error
	// hasServer is true if the job belongs to one server, and fails when that server leaves.
	hasServer bool
	// encodeUpdate returns the log entry that stores the job's status.
	encodeUpdate func(id string, status directory.JobStatus) []byte
	// logFields returns the key-value pairs that describe a finished job in the log.
	logFields func(*directory.Job) []any
}

// kinds describes every kind of job. The packages coordinator, directory and jobview have a table of their own.
var kinds = map[registry.CommandKind]kind{
	registry.CommandMove: {
		noun: "move", run: runMove, hasServer: true,
		encodeUpdate: mpfsm.EncodeUpdateJob, logFields: moveLogFields,
	},
	registry.CommandDrain: {
		noun: "drain", run: runDrain, hasServer: true,
		encodeUpdate: mpfsm.EncodeUpdateJob, logFields: drainLogFields,
	},
	registry.CommandWarm: {
		noun: "warm-up", run: runWarmUp, hasServer: true,
		encodeUpdate: mpfsm.EncodeUpdateJob, logFields: warmUpLogFields,
	},
	registry.CommandPurge: {
		noun: "purge", run: runPurge,
		encodeUpdate: mpfsm.EncodeUpdatePurge, logFields: purgeLogFields,
	},
}

// kindOf returns the description of a kind of job. A job of an unknown kind fails as soon as it starts.
func kindOf(name registry.CommandKind) kind {
	if k, known := kinds[name]; known {
		return k
	}
	return kind{
		noun:         "job",
		run:          func(*plan.Task, *Run) error { return errorf(CauseUnsupported, "unknown kind of job %q", name) },
		encodeUpdate: mpfsm.EncodeUpdateJob,
		logFields:    func(*directory.Job) []any { return []any{"kind", name} },
	}
}

// Noun returns the name of a kind of job in messages.
func Noun(name registry.CommandKind) string { return kindOf(name).noun }

func moveLogFields(job *directory.Job) []any {
	fields := []any{"instance", job.Server.ID, "target", job.Move.Target.ID, "keep_source", job.Move.KeepSource}
	if job.Move.KeepSource {
		return fields
	}
	return append(fields, "keys_deleted", job.MoveProgress.DeletedKeys, "keys_skipped", job.MoveProgress.SkippedKeys)
}

func drainLogFields(job *directory.Job) []any {
	progress := &job.CopyProgress
	return []any{"instance", job.Server.ID, "copied_bytes", progress.CopiedBytes,
		"saved_fraction", progress.SavedFraction(), "index_incomplete", progress.IndexIncomplete}
}

func warmUpLogFields(job *directory.Job) []any {
	return []any{"instance", job.Server.ID, "copied_bytes", job.CopyProgress.CopiedBytes}
}

func purgeLogFields(job *directory.Job) []any {
	progress := &job.PurgeProgress
	fields := []any{"keys_deleted", progress.DeletedKeys, "keys_left", progress.LeftKeys,
		"pins_released", progress.ReleasedPins}
	if job.Purge.BySalt {
		fields = append(fields, "tenant", job.Purge.Salt)
	}
	if job.Purge.Model != "" {
		fields = append(fields, "model", job.Purge.Model)
	}
	return fields
}
