package directory

import (
	"bytes"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/registry"
)

// Job is a move, drain, warm-up or purge. The leader works on every running job and records its
// progress, so the next leader continues the same job.
//
// Ownership: the slices of a Job are shared with the state and must not be modified.
type Job struct {
	ID   string               // operation ID
	Kind registry.CommandKind // CommandMove, CommandDrain, CommandWarm or CommandPurge
	// Fingerprint identifies the request, which distinguishes a retry from a reused ID.
	Fingerprint [16]byte
	Created     registry.Micros

	// Server is the source of a move, or the server that is drained or warmed. A purge has none.
	Server ServerProcess
	Move   MoveSpec   // only for a move
	Copy   CopySpec   // only for a drain or warm-up
	Purge  purge.Spec // only for a purge

	// MarksServer is true while the job marks its server as draining, drained or warming. The mark
	// of a drain outlives the job: it ends when the drain is cancelled or the server restarts.
	MarksServer bool

	JobStatus
}

// ServerProcess identifies one process of an MP server.
type ServerProcess struct {
	ID             string // server ID
	RegistrationID uint64 // Registration.RegistrationID
	// Incarnation is the number in the process's event reports, or -1 if it has not reported yet.
	Incarnation int64
}

// MoveSpec describes a move, which copies a prompt's chunks to a target server and then deletes them on the source.
type MoveSpec struct {
	// Target is the server process that receives the chunks.
	Target ServerProcess
	// KeepSource is true if the move only copies, and deletes nothing on the source.
	KeepSource bool
	// TimeoutSeconds limits the duration of the move.
	TimeoutSeconds int64
	// ChunkSize is the number of tokens per chunk with which the prompt was hashed.
	ChunkSize int64
	// TokenCount is the length of the prompt. It is kept after the prompt itself has been dropped.
	TokenCount int64
	// Prompt is dropped when the job finishes.
	Prompt MovePrompt
}

// MovePrompt is the prompt of a move. A long prompt exceeds the size of a log entry, so the tokens
// and hashes are added in several entries (AppendJobPrompt).
type MovePrompt struct {
	chunks.Namespace
	WorldSize int64    // number of ranks of the engine
	KVRanks   []int64  // the kv_rank of each key of a chunk
	HashBytes int64    // the length of one chunk hash
	Tokens    []uint32 // token IDs
	Hashes    []byte   // concatenated hashes of the complete chunks
}

// Chunks returns the number of complete chunks in the prompt.
func (m *MoveSpec) Chunks() int64 { return m.TokenCount / max(m.ChunkSize, 1) }

// PromptComplete reports whether all tokens and hashes of the prompt are in the state.
func (m *MoveSpec) PromptComplete() bool {
	p := &m.Prompt
	return int64(len(p.Tokens)) == m.TokenCount && int64(len(p.Hashes)) == m.Chunks()*p.HashBytes
}

// sharesChunks reports whether two prompts have a chunk in common. A chunk's hash covers all tokens
// before it, so such prompts have the same first chunk.
func (p *MovePrompt) sharesChunks(other *MovePrompt) bool {
	firstHash := func(p *MovePrompt) []byte { return p.Hashes[:min(int(p.HashBytes), len(p.Hashes))] }
	return p.Namespace == other.Namespace && bytes.Equal(firstHash(p), firstHash(other))
}

// CopySpec holds the limits of a drain or warm-up. They can change while the job runs.
type CopySpec struct {
	BytesPerSecond int64 // 0 means unlimited
	MaxRequests    int64 // prefetch requests in flight
	// WindowSeconds selects the chunks that were used at most this long before the job was created.
	WindowSeconds int64
	// MinSavedPPM is the saved fraction, in parts per million, below which a drain fails.
	MinSavedPPM int64
}

// JobStatus is the part of a job that the leader updates.
type JobStatus struct {
	// Sequence counts the updates. An update with a lower or equal number is ignored.
	Sequence      int64
	MoveProgress  MoveProgress   // only for a move
	CopyProgress  CopyProgress   // only for a drain or warm-up
	PurgeProgress purge.Progress // only for a purge
	Result        JobResult      // the zero value while the job runs
}

// MoveProgress is the progress of a move.
type MoveProgress struct {
	// Accepted is true once the target has accepted a prefetch of the prompt.
	Accepted bool
	// Surveyed is true once InheritedChunks and BaselineTemporary have been recorded, which happens
	// before the first prefetch.
	Surveyed bool
	// InheritedChunks is the length of the prefix of which the target had keys before the move.
	InheritedChunks int64
	// BaselineTemporary is the number of temporary copies that the target had before the move, or
	// UnknownCount.
	BaselineTemporary int64
	// ClaimsSource is true once the move may delete from its source. See ConflictsWith. In a finished move, it means
	// that a leader change interrupted a delete, which the source may still execute.
	ClaimsSource bool
	// DeleteStarted is true once the move has reached the delete phase.
	DeleteStarted bool

	LoadedKeys  int64 // keys that the target has reported
	MissingKeys int64 // keys that the target lacks
	DeletedKeys int64 // keys that the source has deleted
	SkippedKeys int64 // keys that the source has kept
	// UnconfirmedKeys is the number of keys that the target had before the move and that may be
	// temporary copies.
	UnconfirmedKeys int64
}

// CopyProgress is the progress of a drain or warm-up.
type CopyProgress struct {
	// Surveyed is true once the job has scanned the directory.
	Surveyed bool
	// IndexIncomplete is true if events of the drained server were lost.
	IndexIncomplete bool
	// CopiedBytes is the amount that targets have loaded and reported. It never decreases.
	CopiedBytes int64
	// SavedBytes is the part of TotalBytes that is confirmed elsewhere.
	SavedBytes int64
	// ReportedBytes is SavedBytes plus the amount whose copies are reported but not confirmed yet.
	ReportedBytes int64
	// LeftBytes is the amount that is neither copied nor skipped.
	LeftBytes int64
	// Unsaved lists the amounts that the job has skipped, by reason.
	Unsaved []UnsavedChunks
	// Account is kept by the drains that were created at format level 7 or later.
	Account DrainAccount
}

// UnsavedChunks counts the keys and bytes that a drain or warm-up has skipped for one reason.
type UnsavedChunks struct {
	Reason      string
	Keys, Bytes int64
}

// AtRiskBytes returns the bytes that would be lost if the drained server stopped now: those left and those skipped.
func (p *CopyProgress) AtRiskBytes() int64 {
	total := p.LeftBytes
	for _, u := range p.Unsaved {
		total += u.Bytes
	}
	return total
}

// TotalBytes returns the bytes that were at risk when the server began to drain. Without an account, they cannot be
// told apart from those that the server has stored during the drain.
func (p *CopyProgress) TotalBytes() int64 {
	if p.Account.Kept {
		return p.Account.Bytes
	}
	return p.SavedBytes + p.AtRiskBytes()
}

// SavedFraction returns the share of TotalBytes that is confirmed elsewhere. It is 1 if nothing was at risk, and 0
// before the server's contents have been surveyed.
func (p *CopyProgress) SavedFraction() float64 {
	switch total := p.TotalBytes(); {
	case !p.Surveyed:
		return 0
	case total == 0:
		return 1
	default:
		return float64(p.SavedBytes) / float64(total)
	}
}

// JobResult is the outcome of a job. It is the zero value while the job runs.
type JobResult struct {
	State    registry.EventState // a final state
	Cause    string              // a stable code; empty if the job succeeded
	Message  string              // an explanation for operators; empty for the causes that Apply sets
	Finished registry.Micros
}

// Causes with which the state machine itself ends a job.
const (
	// CauseCancelled means that an operator cancelled the job, or that a drain replaced a warm-up.
	CauseCancelled = "cancelled"
	// CauseRestored means that the job was running when the backup was taken.
	CauseRestored = "restored"
)

// Running reports whether the job has not finished.
func (j *Job) Running() bool { return j.Result.State == "" }

// ConflictsWith reports whether the other job may be deleting chunks of this move's prompt from this
// move's target. This move must not delete from its source meanwhile: of two moves in opposite
// directions, each would rely on the copy that the other deletes.
func (j *Job) ConflictsWith(other *Job) bool {
	return other.Running() && other.MoveProgress.ClaimsSource && other.Server.ID == j.Move.Target.ID &&
		other.Move.Prompt.sharesChunks(&j.Move.Prompt)
}

// copyMark returns the CopyMark that a drain or warm-up puts on its server.
func (j *Job) copyMark() CopyMark {
	return CopyMark{
		Event:    j.ID,
		Drain:    j.Kind == registry.CommandDrain,
		Ended:    !j.Running(),
		Failed:   !j.Running() && j.Result.State != registry.EventDone,
		Bytes:    j.Copy.BytesPerSecond,
		Requests: j.Copy.MaxRequests,
		Window:   j.Copy.WindowSeconds,
	}
}
