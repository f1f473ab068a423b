package jobs

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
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

// move is the planner of a move. Every step is idempotent, so a new leader starts from the top:
//
//  1. Survey which chunks the target has already. Those may be temporary copies (move_confirm.go).
//  2. Have the target prefetch the prompt (move_load.go).
//  3. Observe the target until its copy is confirmed (move_confirm.go).
//  4. Claim the source, prefetch once more, and delete the confirmed chunks from the source (move_delete.go).
//
// If the target deletes a chunk or loses events meanwhile, the move starts again from step 1. It does one thing at a
// time, so it never ends while a delete request is in flight.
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

	streams         *streams
	temporaryCounts temporarySamples
	// loadBegan is when the move sent the latest prefetch that the target must report.
	loadBegan time.Time
	// newCopy is the evidence for the chunks that the move has loaded, and inheritedCopy that for the others.
	newCopy, inheritedCopy *observedCopy
}

// movedChunk is what a move knows about the target's copy of one chunk.
type movedChunk struct {
	hash   string
	origin copyOrigin
	// deleted is true if the target has deleted the chunk since the latest survey.
	deleted bool
}

// copyOrigin says who loaded the target's copy of a chunk. A copy that the move did not load may be temporary, so it
// needs stronger evidence.
type copyOrigin uint8

const (
	loadedByMove copyOrigin = iota
	// inherited means that the target may have had the chunk before the move's prefetch.
	inherited
	// repaired means that the chunk was indexed without a store event. Unlike inherited, this outlasts a survey.
	repaired
)

// startMove runs a move once its entire prompt is committed.
func startMove(r *Run) {
	began := r.Now()
	r.keepsClaim = r.job.MoveProgress.ClaimsSource && r.job.MoveProgress.DeleteStarted
	ready := func() bool { return r.job.Move.PromptComplete() || r.Since(began) > promptUploadWait }
	r.waitUntil(ready, time.Time{}, func() {
		if !r.job.Move.PromptComplete() {
			r.stop(errors.New("the move was not submitted completely: retry it with a new event ID"))
			return
		}
		m := newMove(r)
		r.stop = m.fail
		m.watchTarget()
		m.attempt(!m.progress.Surveyed)
	})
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
			Space: stored.Space, World: int(stored.WorldSize), Width: int(stored.HashBytes), Hashes: stored.Hashes,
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

// attempt runs the steps of the move.
func (m *move) attempt(needsSurvey bool) {
	m.pause(0, func() {
		if needsSurvey {
			m.survey(m.loadAndConfirm)
		} else {
			m.loadAndConfirm()
		}
	})
}

// startOver repeats all steps, because the move can no longer rely on the target's copy.
func (m *move) startOver() { m.pause(pollInterval, func() { m.attempt(true) }) }

func (m *move) loadAndConfirm() {
	epoch := m.Directory.Standing(m.target.ID).Epoch
	m.loadBegan = m.Now()
	m.streams.tracker(m.target.ID) // It must see the report of the prefetch.
	m.load(func() {
		m.confirm(epoch, func() {
			if m.job.Move.KeepSource {
				m.finish(nil)
			} else {
				m.leaveSource()
			}
		})
	})
}

// fail ends the move. A failed request determines the move's state and cause.
func (m *move) fail(err error) {
	if plan.FailureOf(err) != 0 {
		state, cause := plan.Outcome(err, m.progress.DeletedKeys)
		err = &Error{State: state, Cause: cause, Message: err.Error()}
	}
	m.finish(err)
}

// pause calls then after a delay, unless the move must end. It also stores the progress when that is due.
func (m *move) pause(delay time.Duration, then func()) {
	m.wait(delay, func() {
		if err := m.checkServers(); err != nil {
			m.stop(err)
			return
		}
		proceed := func() {
			if m.Now().After(m.deadline) {
				m.stop(fmt.Errorf("timed out after %d s, so %s keeps the prompt: %s",
					m.job.Move.TimeoutSeconds, Quote(m.source), m.waitingFor))
				return
			}
			then()
		}
		if m.progress.Accepted && m.progressDue() {
			m.countTargetKeys()
			m.store(proceed)
		} else {
			proceed()
		}
	})
}

// store saves the progress and calls then.
func (m *move) store(then func()) { m.save(func(directory.JobVerdict) { then() }) }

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

// retryBudget limits the retries of one request.
type retryBudget struct {
	left  int
	until time.Time
}

func (m *move) newRetryBudget() *retryBudget {
	return &retryBudget{left: maxRequestRetries, until: m.Now().Add(requestRetryWindow)}
}

// retry schedules again and returns true, unless the budget is used up.
func (m *move) retry(budget *retryBudget, again func()) bool {
	if budget.left == 0 || m.Now().After(budget.until) {
		return false
	}
	budget.left--
	m.After(requestRetryInterval, again)
	return true
}

// countTargetKeys updates the numbers of the prompt's keys that the target has and lacks. The first never decreases.
func (m *move) countTargetKeys() {
	var loaded, missing int64
	for i := range m.chunks {
		atTarget := len(m.keysInL1(m.target.ID, i))
		expected := max(len(m.keysInL1(m.source, i)), len(m.job.Move.Prompt.KVRanks))
		loaded += int64(atTarget)
		missing += int64(max(expected-atTarget, 0))
	}
	m.progress.LoadedKeys = max(m.progress.LoadedKeys, loaded)
	m.progress.MissingKeys = missing
}

// key returns the key, in object group 0, for one rank of a chunk of the prompt.
func (m *move) key(chunk int, kvRank int64) chunks.Key {
	space := m.prompt.Space
	hash := []byte(m.chunks[chunk].hash)
	return chunks.Key{Hash: hash, Model: space.Model, Salt: space.Salt, Tags: space.Tags, Rank: kvRank}
}

// keysInL1 returns the keys of a chunk, in all ranks and object groups, that the directory lists in a server's L1.
func (m *move) keysInL1(server string, chunk int) (keys []chunks.Key) {
	table := m.Directory.Chunks()
	for _, kvRank := range m.job.Move.Prompt.KVRanks {
		key := m.key(chunk, kvRank)
		for _, key.Group = range append([]int64{0}, table.Groups(key)...) {
			if listedInL1(table, server, key) {
				keys = append(keys, key)
			}
		}
	}
	return keys
}
