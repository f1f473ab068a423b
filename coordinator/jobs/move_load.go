package jobs

import (
	"errors"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// This file has the target of a move load the prompt. A long prompt is loaded as a series of growing prefixes, each of
// which adds as much as the requestSizer allows.

const (
	// maxIncompletePrefetches is how many prefetches in a row may miss keys before a move fails.
	maxIncompletePrefetches = 3
	// movePeerWait is how long a move waits for a target that does not list the source as a P2P peer yet. It is
	// LMCache's timeout for the handshake with a peer.
	movePeerWait = time.Minute
)

// load returns once a prefetch has found all keys of the prompt on the target.
func (m *move) load(t *plan.Task) error {
	m.chunkBytes = max(m.chunkBytes, m.indexedChunkBytes())
	loaded := 0     // leading chunks that the target is known to have
	incomplete := 0 // prefetches that have missed keys since then, for no known reason
	for {
		end, added := m.nextPrefix(loaded)
		began := m.Now()
		result, err := m.prefetchPrefix(t, end)
		took := m.Since(began)
		bytes := int64(added) * m.chunkBytes

		switch failure := plan.FailureOf(err); {
		case failure != 0 && failure != plan.Rejected && m.progress.Accepted:
			m.waitingFor = err.Error() // The target has responded before, so this may pass.
		case errors.Is(err, errTargetLeft):
			return serverLeftError(m.target.ID)
		case err != nil:
			return err
		case result.FoundAll() && end == len(m.chunks):
			return nil
		case result.FoundAll():
			m.sizer.succeeded(m.target.RegistrationID, bytes, took)
			loaded = end
			incomplete = 0
			continue
		case took >= slowFailure && bytes > m.chunkBytes: // The load has probably exceeded LMCache's deadline.
			m.sizer.failed(m.target.RegistrationID, bytes)
			m.waitingFor = "the transfers to " + Quote(m.target.ID) + " are too slow"
		case m.peersMayBeMissing():
			m.waitingFor = Quote(m.target.ID) + " may not have found its P2P peers yet"
		default:
			incomplete++
			if incomplete == maxIncompletePrefetches {
				return m.incompleteLoadError(result)
			}
		}
		if err := m.pause(t, directory.ReportLag); err != nil {
			return err
		}
	}
}

// nextPrefix returns the length in chunks of the next prefix to prefetch, and how many of them the target lacks.
func (m *move) nextPrefix(loaded int) (end, added int) {
	limit := len(m.chunks)
	if m.chunkBytes > 0 {
		limit = int(max(m.sizer.size(m.target.RegistrationID)/m.chunkBytes, 1))
	}
	// After lost events, a chunk that the directory lists on the target may still need a transfer.
	trustsIndex := m.Directory.IndexState(m.target.ID) == directory.IndexComplete
	for end = loaded; end < len(m.chunks); end++ {
		if trustsIndex && len(m.keysInL1(m.target.ID, end)) >= len(m.job.Move.Prompt.KVRanks) {
			continue
		}
		if added == limit {
			break
		}
		added++
	}
	return end, added
}

// prefetchPrefix has the target prefetch the first chunks of the prompt. Only the move's deadline limits the wait.
func (m *move) prefetchPrefix(t *plan.Task, length int) (result plan.PrefetchResult, err error) {
	request := m.request
	if length < len(m.chunks) {
		request.Tokens = request.Tokens[:int64(length)*m.job.Move.ChunkSize]
	}
	for range m.requestAttempts(t) { // A prefetch is idempotent.
		result, err = m.prefetchWhile(t, m.target, request, m.beforePoll)
		if failure := plan.FailureOf(err); failure != plan.Unreachable && failure != plan.NoResponse {
			break
		}
	}
	if err != nil {
		return result, err
	}
	return result, m.markAccepted(t)
}

// beforePoll keeps the job's record current while the target works on a prefetch, and fails if the move must end.
func (m *move) beforePoll(t *plan.Task) error {
	m.waitingFor = Quote(m.target.ID) + " has not finished its prefetch"
	if err := m.markAccepted(t); err != nil {
		return err
	}
	return m.checkpoint(t)
}

// markAccepted stores that the target has accepted a prefetch, which lets the request that submitted the move return.
func (m *move) markAccepted(t *plan.Task) error {
	if m.progress.Accepted {
		return nil
	}
	m.progress.Accepted = true
	m.countTargetKeys()
	return m.saveStatus(t)
}

// peersMayBeMissing reports whether a prefetch may have failed only because P2P discovery is not complete. That
// happens after a server has started, and when the source is drained and was offered again for this move.
func (m *move) peersMayBeMissing() bool {
	source, _ := m.Directory.Server(m.source)
	justStarted := min(m.age(source.At), m.age(m.target.At)) < peerAttachGrace && m.Since(m.began) < peerAttachGrace
	return justStarted || m.targetLacksSource && m.Since(m.began) < movePeerWait
}

// incompleteLoadError returns the error for a move whose prefetches keep missing keys, with the most likely cause.
func (m *move) incompleteLoadError(result plan.PrefetchResult) error {
	hint := "the source may have evicted it, or the servers may lack P2P and shared storage"
	if len(m.Directory.Chunks().Groups(m.key(0, m.job.Move.Prompt.KVRanks[0]))) > 0 && result.FoundKeys == 0 {
		hint = "LMCache cannot prefetch models with sliding-window or recurrent object groups"
	}
	return fmt.Errorf("%s loaded %d of %d keys, so %s keeps the prompt: %s",
		Quote(m.target.ID), result.FoundKeys, result.TotalKeys, Quote(m.source), hint)
}
