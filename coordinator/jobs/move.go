package jobs

import (
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

const (
	// promptUploadWait is how long a move waits for the remaining log entries of a prompt that is too long for one.
	promptUploadWait = time.Minute
	// minResumedTimeout is the least time that a new leader allows a move, unless its entire timeout is shorter.
	minResumedTimeout = 30 * time.Second
)

// A move repeats a request after a connection error, so that one lost request does not fail it.
const (
	maxRequestRetries    = 2
	requestRetryInterval = 250 * time.Millisecond
	// requestRetryWindow allows one retry after a dial timeout and none after a request timeout, because the
	// submitter of the move may be waiting.
	requestRetryWindow = 6 * time.Second
)

// errEvidenceLost makes a move start over, because the target has deleted a chunk, lost events or become unusable.
var errEvidenceLost = errors.New("the target's copy is no longer confirmed")

// move is the planner that copies a prompt to a target server, and then deletes it from the source. Every step is
// idempotent, so a new leader starts from the top. A move never ends while its delete request is in flight.
type move struct {
	*Run
	progress *directory.MoveProgress // part of Run.job
	source   string
	target   directory.Server
	began    time.Time // in this leader term
	deadline time.Time
	// waitingFor describes the condition that the move is waiting for. The timeout error includes it.
	waitingFor string

	request plan.Prompt   // the prompt as token IDs, for prefetches
	prompt  chunks.Prompt // the prompt as chunk hashes, for the directory
	chunks  []movedChunk  // in prompt order

	// targetLacksSource is true if the target did not list the source as a P2P peer during the survey.
	targetLacksSource bool
	sizer             requestSizer
	chunkBytes        int64 // 0 if unknown
	// expectedCheckTime is the duration of the latest check of the target that was rejected as slow, or 0.
	expectedCheckTime time.Duration

	// streams tells whether the target's reports arrive on time.
	streams *streams
	// temporaryCounts holds the target's recent counts of temporary keys, which it deletes after one read.
	temporaryCounts temporarySamples
	// loadBegan is when the move sent the latest prefetch that the target must report.
	loadBegan time.Time
	// newCopy is the evidence for the chunks that the move has loaded, and inheritedCopy that for the others.
	newCopy, inheritedCopy *observedCopy
}

// runMove attempts a move, and starts over whenever it can no longer rely on the target's copy.
func runMove(t *plan.Task, r *Run) error {
	if err := awaitPrompt(t, r); err != nil {
		return err
	}
	m := newMove(r)
	m.watchTarget()
	needsSurvey := !m.progress.Surveyed
	for {
		if err := m.attempt(t, needsSurvey); !errors.Is(err, errEvidenceLost) {
			return m.withCause(err)
		}
		if err := m.pause(t, pollInterval); err != nil {
			return err
		}
		needsSurvey = true
	}
}

// attempt notes what the target has already, has it load the prompt, waits until its copy is confirmed, and deletes the
// prompt from the source.
func (m *move) attempt(t *plan.Task, needsSurvey bool) error {
	if err := m.checkpoint(t); err != nil {
		return err
	}
	if needsSurvey {
		if err := m.survey(t); err != nil {
			return err
		}
	}
	epoch := m.expectReport()
	if err := m.load(t); err != nil {
		return err
	}
	if err := m.confirm(t, epoch); err != nil {
		return err
	}
	if m.job.Move.KeepSource {
		return nil
	}
	return m.leaveSource(t)
}

// awaitPrompt waits until all log entries with the prompt of a move are committed.
func awaitPrompt(t *plan.Task, r *Run) error {
	began := r.Now()
	err := r.await(t, func() bool { return r.job.Move.PromptComplete() || r.Since(began) > promptUploadWait })
	if err == nil && !r.job.Move.PromptComplete() {
		return errors.New("the move was not submitted completely: retry it with a new event ID")
	}
	return err
}

// newMove builds the planner from the stored job.
func newMove(r *Run) *move {
	spec := &r.job.Move
	stored := &spec.Prompt
	timeout := time.Duration(spec.TimeoutSeconds) * time.Second
	remaining := timeout - r.age(r.job.Created)
	m := &move{
		Run:        r,
		progress:   &r.job.MoveProgress,
		source:     r.job.Server.ID,
		streams:    r.watchStreams(spec.Target.ID),
		began:      r.Now(),
		deadline:   r.Now().Add(min(max(remaining, minResumedTimeout), timeout)),
		waitingFor: "the target has not loaded the prompt",
		request:    plan.Prompt{Model: stored.Model, WorldSize: stored.WorldSize, Salt: stored.Salt, Tags: stored.Tags},
		prompt: chunks.Prompt{
			Namespace: stored.Namespace, World: int(stored.WorldSize), Width: int(stored.HashBytes),
			Hashes: stored.Hashes,
		},
	}
	for _, token := range stored.Tokens {
		m.request.Tokens = append(m.request.Tokens, int64(token))
	}
	for hash := range slices.Chunk(stored.Hashes, max(m.prompt.Width, 1)) {
		m.chunks = append(m.chunks, movedChunk{hash: string(hash)})
	}
	if m.progress.Surveyed && r.Directory.IndexState(spec.Target.ID) == directory.IndexIncomplete {
		// An index repair under the previous leader may have added chunks that the target had before the move.
		m.progress.InheritedChunks = int64(len(m.chunks))
	}
	for i := range m.chunks {
		if !m.progress.Surveyed || int64(i) < m.progress.InheritedChunks {
			m.chunks[i].origin = inherited
		}
	}
	return m
}

// withCause adds the move's final state and cause to the error of a failed request. It returns others unchanged.
func (m *move) withCause(err error) error {
	if plan.FailureOf(err) == 0 {
		return err
	}
	state, cause := plan.Outcome(err, m.progress.DeletedKeys)
	return &Error{State: state, Cause: cause, Message: err.Error()}
}

// pause waits for a delay, which ends with a checkpoint.
func (m *move) pause(t *plan.Task, delay time.Duration) error {
	if err := m.sleep(t, delay); err != nil {
		return err
	}
	return m.checkpoint(t)
}

// checkpoint stores the progress if that is due. It fails if the move was cancelled, cannot complete or has timed out.
func (m *move) checkpoint(t *plan.Task) error {
	if err := m.refresh(); err != nil {
		return err
	}
	if err := m.checkServers(); err != nil {
		return err
	}
	if m.progress.Accepted && m.progressDue() {
		m.countTargetKeys()
		if err := m.saveStatus(t); err != nil {
			return err
		}
	}
	if m.Now().After(m.deadline) {
		return fmt.Errorf("timed out after %d s, so %s keeps the prompt: %s",
			m.job.Move.TimeoutSeconds, Quote(m.source), m.waitingFor)
	}
	return nil
}

// checkServers reloads the target's registration, and returns an error if the two servers cannot complete the move.
func (m *move) checkServers() error {
	spec := &m.job.Move
	if state, _ := m.Directory.ProcessState(spec.Target); state != directory.ProcessRunning {
		return serverLeftError(spec.Target.ID)
	}
	m.target, _ = m.Directory.Server(spec.Target.ID)
	for _, id := range []string{m.source, spec.Target.ID} {
		if m.Directory.MultiNode(id) {
			return multiNodeError(id)
		}
	}
	if m.Directory.Draining(spec.Target.ID) {
		return fmt.Errorf("MP server %s is drained and accepts no copies", Quote(spec.Target.ID))
	}
	if size := m.Directory.ChunkSize(); size != 0 && size != spec.ChunkSize {
		return fmt.Errorf("the chunk size changed from %d to %d during the move", spec.ChunkSize, size)
	}
	return nil
}

// requestAttempts yields once for each attempt that a request is allowed, and sleeps in between.
func (m *move) requestAttempts(t *plan.Task) iter.Seq[int] {
	return func(yield func(retries int) bool) {
		began := m.Now()
		for retries := 0; yield(retries); retries++ {
			if retries == maxRequestRetries || m.Since(began) > requestRetryWindow {
				return
			}
			t.Sleep(requestRetryInterval)
		}
	}
}
