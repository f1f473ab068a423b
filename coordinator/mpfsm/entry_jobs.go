package mpfsm

import (
	"bytes"
	"iter"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the log entries and the snapshot section of jobs. All of them need format level 4, those of
// purges level 5, and those with a drain's account level 7.

// Limits of what one entry can say about a job.
const (
	// MaxPartTokens and MaxPartHashBytes limit a piece of a move's prompt, so that it fits into an entry.
	MaxPartTokens    = 60_000
	MaxPartHashBytes = 128 << 10

	maxKVRanks        = 1024 // the largest world_size that the API accepts
	maxUnsavedReasons = 32
	maxReasonBytes    = 64
	maxAccountBytes   = 256 << 10 // the fingerprints of 65,536 chunks
	maxJobSeconds     = 1 << 30
	maxJobCount       = 1 << 60 // bytes or keys; a sum of a few such counts cannot overflow
)

// jobFormat describes how entries and snapshots store one kind of job.
type jobFormat struct {
	kind registry.CommandKind
	// version is the version of the entry that creates such a job.
	version int
	// fields encodes or decodes what only this kind of job has.
	fields func(*codec.Fields, *directory.Job)
}

// jobFormats lists the kinds of job in the order of their numbers in entries. Only append to it.
var jobFormats = []jobFormat{
	{registry.CommandMove, version3, func(f *codec.Fields, j *directory.Job) { moveSpecFields(f, &j.Move) }},
	{registry.CommandDrain, version3, func(f *codec.Fields, j *directory.Job) { copySpecFields(f, &j.Copy) }},
	{registry.CommandWarm, version3, func(f *codec.Fields, j *directory.Job) { copySpecFields(f, &j.Copy) }},
	{registry.CommandPurge, version5, func(f *codec.Fields, j *directory.Job) {
		purgeSpecFields(f, &j.Purge)
		purgeProgressFields(f, &j.PurgeProgress)
	}},
}

// jobKinds holds the kinds in jobFormats.
var jobKinds = func() (kinds []registry.CommandKind) {
	for _, format := range jobFormats {
		kinds = append(kinds, format.kind)
	}
	return kinds
}()

// jobFormatOf returns the format of a kind of job. An unknown kind is encoded as number 0, which no decoder accepts.
func jobFormatOf(kind registry.CommandKind) jobFormat {
	if i := slices.Index(jobKinds, kind); i >= 0 {
		return jobFormats[i]
	}
	return jobFormat{kind: kind, version: version3, fields: func(*codec.Fields, *directory.Job) {}}
}

// blockJob is the kind of the snapshot blocks that hold one job each.
const blockJob = 7

var jobsSection = optionalSection{
	kind: blockJob,
	blocks: func(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
		return func(yield func(func(*codec.Fields)) bool) {
			for i := range w.Jobs {
				if !yield(func(f *codec.Fields) { jobFields(f, &w.Jobs[i]) }) {
					return
				}
			}
		}
	},
	read: func(f *codec.Fields, w *directory.FullState) {
		var job directory.Job
		jobFields(f, &job)
		w.Jobs = append(w.Jobs, job)
	},
}

func jobFields(f *codec.Fields, j *directory.Job) {
	f.Name("job id", &j.ID)
	codec.Enum(f, "job kind", jobKinds, &j.Kind)
	f.Array16(&j.Fingerprint)
	codec.Ints(f, &j.Created)
	processFields(f, &j.Server)
	f.Bool(&j.MarksServer)
	jobFormatOf(j.Kind).fields(f, j)
	jobStatusFields(f, &j.JobStatus)
}

// boundedCount is a number from 0 to a limit.
func boundedCount(f *codec.Fields, what string, limit int64, v *int64) {
	f.Count(what, v)
	f.Require(*v <= limit, "%s is %d, limit %d", what, *v, limit)
}

func processFields(f *codec.Fields, p *directory.ServerProcess) {
	f.Name("server", &p.ID)
	f.Fixed(&p.RegistrationID)
	f.Int(&p.Incarnation)
}

func moveSpecFields(f *codec.Fields, m *directory.MoveSpec) {
	processFields(f, &m.Target)
	f.Bool(&m.KeepSource)
	boundedCount(f, "timeout", maxJobSeconds, &m.TimeoutSeconds)
	boundedCount(f, "chunk size", directory.MaxMoveTokens, &m.ChunkSize)
	boundedCount(f, "token count", directory.MaxMoveTokens, &m.TokenCount)

	p := &m.Prompt
	f.Name("model", &p.Model)
	f.Name("salt", &p.Salt)
	tagsFields(f, &p.Tags)
	boundedCount(f, "world size", maxKVRanks, &p.WorldSize)
	codec.List(f, "ranks", 1, &p.KVRanks, func(rank *int64) { f.Int(rank) })
	f.Require(len(p.KVRanks) <= maxKVRanks, "%d ranks, limit %d", len(p.KVRanks), maxKVRanks)
	boundedCount(f, "hash length", chunks.MaxHash, &p.HashBytes)
	promptDataFields(f, &p.Tokens, &p.Hashes)
	f.Require(int64(len(p.Tokens)) <= m.TokenCount && int64(len(p.Hashes)) <= m.Chunks()*p.HashBytes,
		"%d tokens and %d bytes of hashes for a prompt of %d tokens", len(p.Tokens), len(p.Hashes), m.TokenCount)
}

func promptDataFields(f *codec.Fields, tokens *[]uint32, hashes *[]byte) {
	codec.List(f, "tokens", 1, tokens, func(token *uint32) { f.Uint32("token", token) })
	f.Bytes("hashes", directory.MaxMoveHashBytes, hashes)
	if f.In != nil {
		*hashes = bytes.Clone(*hashes) // The state outlives the entry.
		if len(*hashes) == 0 {
			*hashes = nil
		}
	}
}

func copySpecFields(f *codec.Fields, c *directory.CopySpec) {
	f.Count("bytes per second", &c.BytesPerSecond)
	boundedCount(f, "requests", 1<<16, &c.MaxRequests)
	boundedCount(f, "window", maxJobSeconds, &c.WindowSeconds)
	boundedCount(f, "minimum saved", 1e6, &c.MinSavedPPM)
}

func jobStatusFields(f *codec.Fields, s *directory.JobStatus) {
	boundedCount(f, "sequence", maxJobCount, &s.Sequence)

	m := &s.MoveProgress
	f.Flags(&m.Accepted, &m.Surveyed, &m.ClaimsSource, &m.DeleteStarted)
	f.Int(&m.BaselineTemporary)
	for _, n := range []*int64{
		&m.InheritedChunks, &m.LoadedKeys, &m.MissingKeys, &m.DeletedKeys, &m.SkippedKeys, &m.UnconfirmedKeys,
	} {
		boundedCount(f, "move progress", maxJobCount, n)
	}

	c := &s.CopyProgress
	f.Flags(&c.Surveyed, &c.IndexIncomplete, &c.Account.Kept)
	for _, n := range []*int64{&c.CopiedBytes, &c.SavedBytes, &c.ReportedBytes, &c.LeftBytes} {
		boundedCount(f, "copy progress", maxJobCount, n)
	}
	codec.List(f, "unsaved", 3, &c.Unsaved, func(u *directory.UnsavedChunks) {
		f.String("reason", maxReasonBytes, &u.Reason)
		boundedCount(f, "unsaved keys", maxJobCount/maxUnsavedReasons, &u.Keys)
		boundedCount(f, "unsaved bytes", maxJobCount/maxUnsavedReasons, &u.Bytes)
	})
	f.Require(len(c.Unsaved) <= maxUnsavedReasons, "%d reasons, limit %d", len(c.Unsaved), maxUnsavedReasons)
	if c.Account.Kept {
		accountFields(f, &c.Account)
	}

	r := &s.Result
	finished := r.State != ""
	f.Bool(&finished)
	if finished {
		codec.Enum(f, "job state", registry.EventStates, &r.State)
		f.Require(r.State.Final(), "job finished as %q", r.State)
		f.String("cause", maxReasonBytes, &r.Cause)
		f.Text("message", &r.Message)
		codec.Ints(f, &r.Finished)
	}
}

func accountFields(f *codec.Fields, a *directory.DrainAccount) {
	f.Flags(&a.Restart)
	boundedCount(f, "bytes at risk", maxJobCount, &a.Bytes)
	boundedCount(f, "window", maxJobSeconds, &a.WindowSeconds)
	boundedCount(f, "stored bytes", maxJobCount, &a.StoredBytes)
	f.String("fingerprints", maxAccountBytes, &a.Chunks)
	f.Require(len(a.Chunks)%4 == 0, "%d bytes of fingerprints", len(a.Chunks))
}

// statusVersion returns the oldest version of an entry that can hold a job's status.
func statusVersion(s *directory.JobStatus) int {
	if s.CopyProgress.Account.Kept {
		return version7
	}
	return version3
}

func jobVerdictFields(f *codec.Fields, v *directory.JobVerdict) { f.Byte((*uint8)(v)) }

// DecodeJobVerdict reads the result of any entry about a job.
func DecodeJobVerdict(result any) (directory.JobVerdict, error) {
	return decodeResult(result, jobVerdictFields)
}

type createJob struct{ job directory.Job }

// EncodeCreateJob returns the entry for directory.Directory.CreateJob. A move's prompt must be cut to
// MaxPartTokens and MaxPartHashBytes; EncodeJobPrompt adds the rest.
func EncodeCreateJob(job directory.Job) []byte {
	e := &createJob{job: job}
	return encode(TypeCreateJob, e.version(), e)
}

func (e *createJob) version() int {
	return max(jobFormatOf(e.job.Kind).version, statusVersion(&e.job.JobStatus))
}

func (e *createJob) fields(f *codec.Fields) {
	jobFields(f, &e.job)
	f.Require(e.job.ID != "", "a job without an id")
	f.Require(f.Version >= e.version(), "a %s in version %d", e.job.Kind, f.Version)
}

func (e *createJob) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.CreateJob(e.job), jobVerdictFields)
}

type jobPrompt struct{ part directory.PromptPart }

// EncodeJobPrompt returns the entry for directory.Directory.AppendJobPrompt.
func EncodeJobPrompt(part directory.PromptPart) []byte {
	return encode(TypeJobPrompt, version3, &jobPrompt{part: part})
}

func (e *jobPrompt) fields(f *codec.Fields) {
	f.Name("job id", &e.part.JobID)
	boundedCount(f, "token offset", directory.MaxMoveTokens, &e.part.TokenOffset)
	boundedCount(f, "hash offset", directory.MaxMoveHashBytes, &e.part.HashOffset)
	promptDataFields(f, &e.part.Tokens, &e.part.Hashes)
}

func (e *jobPrompt) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.AppendJobPrompt(&e.part), jobVerdictFields)
}

type updateJob struct {
	id     string
	status directory.JobStatus
}

// EncodeUpdateJob returns the entry for directory.Directory.UpdateJob.
func EncodeUpdateJob(id string, status directory.JobStatus) []byte {
	return encode(TypeUpdateJob, statusVersion(&status), &updateJob{id: id, status: status})
}

func (e *updateJob) fields(f *codec.Fields) {
	f.Name("job id", &e.id)
	jobStatusFields(f, &e.status)
	f.Require(f.Version >= statusVersion(&e.status), "a drain's account in version %d", f.Version)
	if f.Version == version5 || f.Version == version6 {
		purgeProgressFields(f, &e.status.PurgeProgress)
	}
}

func (e *updateJob) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.UpdateJob(e.id, e.status), jobVerdictFields)
}

// jobAction is what a controlJob entry does.
type jobAction string

const (
	actionCancel    jobAction = "cancel"
	actionSetLimits jobAction = "set limits"
	actionRebind    jobAction = "rebind"
)

// jobActions lists the actions in the order of their numbers in entries. Only append to it.
var jobActions = []jobAction{actionCancel, actionSetLimits, actionRebind}

type controlJob struct {
	id             string
	action         jobAction
	at             registry.Micros    // only for actionCancel
	limits         directory.CopySpec // only for actionSetLimits
	registrationID uint64             // only for actionRebind
}

// EncodeCancelJob returns the entry for directory.Directory.CancelJob.
func EncodeCancelJob(id string, at registry.Micros) []byte {
	return encode(TypeControlJob, version3, &controlJob{id: id, action: actionCancel, at: at})
}

// EncodeJobLimits returns the entry for directory.Directory.SetJobLimits.
func EncodeJobLimits(id string, limits directory.CopySpec) []byte {
	return encode(TypeControlJob, version3, &controlJob{id: id, action: actionSetLimits, limits: limits})
}

// EncodeRebindJob returns the entry for directory.Directory.RebindJob.
func EncodeRebindJob(id string, registrationID uint64) []byte {
	return encode(TypeControlJob, version3, &controlJob{id: id, action: actionRebind, registrationID: registrationID})
}

func (e *controlJob) fields(f *codec.Fields) {
	f.Name("job id", &e.id)
	codec.Enum(f, "job action", jobActions, &e.action)
	switch e.action {
	case actionCancel:
		codec.Ints(f, &e.at)
	case actionSetLimits:
		copySpecFields(f, &e.limits)
	case actionRebind:
		f.Fixed(&e.registrationID)
	}
}

func (e *controlJob) apply(d *directory.Directory) fsm.PlaneResult {
	var verdict directory.JobVerdict
	switch e.action {
	case actionCancel:
		verdict = d.CancelJob(e.id, e.at)
	case actionSetLimits:
		verdict = d.SetJobLimits(e.id, e.limits)
	case actionRebind:
		verdict = d.RebindJob(e.id, e.registrationID)
	}
	return encodeResult(verdict, jobVerdictFields)
}
