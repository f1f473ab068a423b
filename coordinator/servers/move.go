package servers

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/jobview"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// This file submits moves and reports their progress. move_run.go carries them out.

// acceptPollInterval is how often a request checks whether the target has accepted its move.
const acceptPollInterval = 10 * time.Millisecond

// Move is a request to move a prompt from one server's L1 to another's.
type Move struct {
	EventID  string
	From, To string
	Prompt   Prompt
	// Keep makes the move a copy: the source keeps its chunks.
	Keep    bool
	Timeout time.Duration
	// Chunks holds the hashes of the prompt's chunks.
	Chunks chunks.Prompt
	// Keys are the prompt's keys in object group 0, ordered by chunk and then by rank.
	Keys []chunks.Key
	// ChunkSize is the number of tokens per chunk with which the prompt was hashed. 0 means the fleet's.
	ChunkSize int64
}

// Moved is the progress of a move.
type Moved struct {
	Phase   string `json:"phase"`     // "load" or "delete"
	Chunks  int64  `json:"requested"` // chunks in the prompt
	Loaded  int64  `json:"loaded"`    // keys that the target has reported
	Missing int64  `json:"missing"`   // keys that the target lacks
	Deleted int64  `json:"deleted"`   // keys that the source has deleted
	// Skipped is the number of keys that the source has kept, because they were locked or because the
	// target's copy may be temporary.
	Skipped int64  `json:"skipped"`
	Error   string `json:"error"` // why the move failed
	// Unconfirmed is the number of keys that the target had before the move and that may be temporary.
	Unconfirmed int64 `json:"unconfirmed,omitempty"`
}

func (m *Move) fingerprint() [16]byte { return fingerprint(m.From, m.To, m.Prompt, m.Keep) }

// Begun reports whether the registry has a move with this ID. The error is set if that move was
// rejected, or is a different one.
//
// Deprecated: from format level 4 on, moves are not in the registry. Use Commander.MoveAccepted.
func (m *Move) Begun(r *registry.Registry) (known bool, err error) {
	event, known := r.Event(m.EventID)
	if !known {
		return false, nil
	}
	return true, m.rejection(&event)
}

// MoveAccepted reports, from this replica's own state, whether a move has been accepted or rejected.
//
// Errors: *lifecycle.CommandError if the target rejected the move, and *lifecycle.ConflictError if the
// ID belongs to another operation.
func (c *Commander) MoveAccepted(m *Move) (known bool, err error) {
	job, isJob := c.opts.Directory.Job(m.EventID)
	if !isJob {
		return m.Begun(c.opts.Registry())
	}
	event := jobview.Event(&job)
	switch {
	case job.Fingerprint != m.fingerprint():
		return true, &lifecycle.ConflictError{Event: event}
	case job.MoveProgress.Accepted:
		return true, nil
	}
	return !job.Running(), m.rejection(&event)
}

// rejection returns the error for the request that submitted a move, given the move's record.
func (m *Move) rejection(event *registry.Event) error {
	if event.Fingerprint != m.fingerprint() {
		return &lifecycle.ConflictError{Event: *event}
	}
	progress := movedOf(event)
	requestFailed := event.Cause == lifecycle.CauseUnsent
	for _, cause := range causeCodes {
		requestFailed = requestFailed || event.Cause == cause
	}
	if !requestFailed || progress.Phase != jobview.PhaseLoad {
		return nil
	}
	failed := *event
	failed.Detail = cmp.Or(progress.Error, failed.Detail)
	return &lifecycle.CommandError{Event: failed}
}

// Move starts a move, and returns when the target has accepted the prefetch. It is idempotent: a retry
// with the same ID starts nothing.
//
// Errors: *UnknownServerError, *DrainingError, and those of lifecycle.Runner.Do and of the log.
func (c *Commander) Move(ctx context.Context, m Move) error {
	if known, err := c.MoveAccepted(&m); known {
		return err
	}
	job, err := c.moveJob(&m)
	if err != nil {
		return err
	}
	if !c.opts.Directory.KnowsLevel4() {
		return c.level3.move(ctx, &m, job)
	}
	if err := c.submitMove(ctx, job); err != nil {
		return err
	}
	for backoff.For(ctx, acceptPollInterval) {
		if known, err := c.MoveAccepted(&m); known {
			return err
		}
		if !c.jobs.leading.Load() {
			return fmt.Errorf("move %q: %w", m.EventID, lifecycle.ErrOutcomeUnknown)
		}
	}
	return ctx.Err()
}

// moveJob returns the job for a move.
func (c *Commander) moveJob(m *Move) (directory.Job, error) {
	d := c.opts.Directory
	_, sourceErr := Registered(d, m.From)
	_, targetErr := Receiving(d, m.To)
	if err := cmp.Or(sourceErr, targetErr); err != nil {
		return directory.Job{}, err
	}
	if m.Chunks.Width == 0 || len(m.Chunks.Hashes) == 0 {
		return directory.Job{}, errors.New("the prompt of a move needs at least one chunk")
	}
	source, _ := d.Process(m.From)
	target, _ := d.Process(m.To)

	prompt := directory.MovePrompt{
		Space:     m.Chunks.Space,
		WorldSize: m.Prompt.WorldSize,
		HashBytes: int64(m.Chunks.Width),
		Hashes:    slices.Clone(m.Chunks.Hashes),
	}
	for _, token := range m.Prompt.Tokens {
		prompt.Tokens = append(prompt.Tokens, uint32(token))
	}
	chunkCount := len(m.Chunks.Hashes) / m.Chunks.Width
	for _, key := range m.Keys[:len(m.Keys)/chunkCount] {
		prompt.KVRanks = append(prompt.KVRanks, key.Rank)
	}
	return directory.Job{
		ID:          m.EventID,
		Kind:        registry.CommandMove,
		Fingerprint: m.fingerprint(),
		Created:     nowMicros(),
		Server:      source,
		Move: directory.MoveSpec{
			Target:         target,
			KeepSource:     m.Keep,
			TimeoutSeconds: int64((m.Timeout + time.Second - 1) / time.Second),
			ChunkSize:      cmp.Or(m.ChunkSize, d.ChunkSize(), int64(len(prompt.Tokens)/chunkCount)),
			TokenCount:     int64(len(prompt.Tokens)),
			Prompt:         prompt,
		},
	}, nil
}

// submitMove commits a move job with its whole prompt. If an earlier attempt has committed a part, it
// adds the rest.
func (c *Commander) submitMove(ctx context.Context, job directory.Job) error {
	tokens, hashes := job.Move.Prompt.Tokens, job.Move.Prompt.Hashes
	partAt := func(tokenOffset, hashOffset int) directory.PromptPart {
		return directory.PromptPart{
			JobID:       job.ID,
			TokenOffset: int64(tokenOffset),
			HashOffset:  int64(hashOffset),
			Tokens:      tokens[tokenOffset:min(tokenOffset+coordinator.MaxPartTokens, len(tokens))],
			Hashes:      hashes[hashOffset:min(hashOffset+coordinator.MaxPartHashBytes, len(hashes))],
		}
	}
	first := partAt(0, 0)
	job.Move.Prompt.Tokens = first.Tokens
	job.Move.Prompt.Hashes = first.Hashes
	if err := c.jobs.create(ctx, job); err != nil {
		return err
	}
	for {
		stored, known := c.opts.Directory.Job(job.ID)
		same := known && stored.Fingerprint == job.Fingerprint && stored.Move.ChunkSize == job.Move.ChunkSize
		if !same || !stored.Running() || stored.Move.PromptComplete() {
			return nil
		}
		part := partAt(len(stored.Move.Prompt.Tokens), len(stored.Move.Prompt.Hashes))
		verdict, err := c.jobs.propose(ctx, coordinator.EncodeJobPrompt(part))
		if err != nil {
			return err
		}
		if verdict == directory.JobLimit || len(part.Tokens)+len(part.Hashes) == 0 {
			return errors.New("the chunk hashes of the move do not match its tokens")
		}
	}
}

// Moved returns the progress or the result of a move.
func (c *Commander) Moved(ctx context.Context, event *registry.Event) Moved {
	moved := movedOf(event)
	c.readProgress(ctx, event, &moved)
	if moved.Chunks == 0 {
		moved.Chunks = event.Tokens / max(c.opts.Directory.ChunkSize(), 1)
	}
	return moved
}

// movedOf returns what a move's record says about its result.
func movedOf(event *registry.Event) Moved {
	moved := Moved{Phase: jobview.PhaseLoad}
	switch {
	case event.State == registry.EventInterrupted:
		moved.Error = "the leader changed before the cluster reached format level 4. " +
			"Chunks that the target has not reported are still on the source: retry the move with a new event ID"
	case event.State.Final() && json.Unmarshal([]byte(event.Detail), &moved) != nil:
		moved.Error = event.Detail // The move never started.
	}
	return moved
}

// readProgress fills a Moved or Copied from the job with the event's ID. Below format level 4, only the
// leader knows the progress of a running job.
func (c *Commander) readProgress(ctx context.Context, event *registry.Event, into any) {
	if job, isJob := c.opts.Directory.Job(event.ID); isJob {
		_ = json.Unmarshal(jobview.Report(&job), into) // The report has the same fields.
	} else if !event.State.Final() {
		c.level3.askLeader(ctx, event.ID, into)
	}
}
