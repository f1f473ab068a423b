package jobs

import (
	"errors"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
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

// load calls then once a prefetch has found all keys of the prompt on the target.
func (m *move) load(then func()) {
	m.chunkBytes = max(m.chunkBytes, m.indexedChunkBytes())
	m.loadAfter(0, 0, then)
}

// loadAfter prefetches the next prefix. The target is known to have the first loaded chunks, and the latest failures
// prefetches have missed keys.
func (m *move) loadAfter(loaded, failures int, then func()) {
	end, added := m.nextPrefix(loaded)
	began := m.Now()
	m.prefetchPrefix(end, m.newRetryBudget(), func(result plan.PrefetchResult, err error) {
		took, bytes := m.Since(began), int64(added)*m.chunkBytes
		switch failure := plan.FailureOf(err); {
		case failure != 0 && failure != plan.Refused && m.progress.Accepted:
			m.waitingFor = err.Error() // The target has responded before, so this may pass.
		case errors.Is(err, errTargetLeft):
			m.stop(serverLeftError(m.target.ID))
			return
		case err != nil:
			m.stop(err)
			return
		case result.FoundAll() && end == len(m.chunks):
			then()
			return
		case result.FoundAll():
			m.sizer.succeeded(m.target.Lease, bytes, took)
			m.loadAfter(end, 0, then)
			return
		case took >= slowFailure && bytes > m.chunkBytes: // The load has probably exceeded LMCache's deadline.
			m.sizer.failed(m.target.Lease, bytes)
			m.waitingFor = "the transfers to " + Quote(m.target.ID) + " are too slow"
		case m.peersMayBeMissing():
			m.waitingFor = Quote(m.target.ID) + " may not have found its P2P peers yet"
		default:
			if failures++; failures == maxIncompletePrefetches {
				m.stop(m.incompleteLoadError(result))
				return
			}
		}
		m.pause(directory.ReportLag, func() { m.loadAfter(loaded, failures, then) })
	})
}

// nextPrefix returns the length in chunks of the next prefix to prefetch, and how many of them the target lacks.
func (m *move) nextPrefix(loaded int) (end, added int) {
	limit := len(m.chunks)
	if m.chunkBytes > 0 {
		limit = int(max(m.sizer.size(m.target.Lease)/m.chunkBytes, 1))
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

// indexedChunkBytes returns the size of one chunk with all ranks and object groups, or 0 if it is unknown.
func (m *move) indexedChunkBytes() (total int64) {
	table := m.Directory.Chunks()
	var entry chunks.Entry
	for i := 0; i < len(m.chunks) && total == 0; i++ {
		for _, kvRank := range m.job.Move.Prompt.KVRanks {
			key := m.key(i, kvRank)
			for _, key.Group = range append([]int64{0}, table.Groups(key)...) {
				if !table.Find(key, &entry) {
					continue
				}
				var size int64
				for _, placement := range entry.Placements {
					size = max(size, placement.Size)
				}
				total += size
			}
		}
	}
	return total
}

// prefetchPrefix has the target prefetch the first chunks of the prompt. Once the target has accepted the request, it
// stores that in the job, which lets the submitter's request return.
func (m *move) prefetchPrefix(length int, budget *retryBudget, done func(plan.PrefetchResult, error)) {
	request := m.request
	if length < len(m.chunks) {
		request.Tokens = request.Tokens[:int64(length)*m.job.Move.ChunkSize]
	}
	accept := func(then func()) {
		if m.progress.Accepted {
			then()
			return
		}
		m.progress.Accepted = true
		m.countTargetKeys()
		m.store(then)
	}
	// The move checks its deadline between the polls, so the prefetch's own timeout must not come first.
	timeout := m.deadline.Sub(m.Now()) + time.Hour
	p := m.prefetch(m.target, request, timeout, func(result plan.PrefetchResult, err error) {
		failure := plan.FailureOf(err)
		again := func() { m.prefetchPrefix(length, budget, done) } // A prefetch is idempotent.
		switch {
		case err == nil:
			accept(func() { done(result, nil) })
		case (failure == plan.Unreachable || failure == plan.NoAnswer) && m.retry(budget, again):
		default:
			done(result, err)
		}
	})
	p.beforePoll = func(poll func()) {
		m.waitingFor = Quote(m.target.ID) + " has not finished its prefetch"
		accept(func() { m.pause(0, poll) })
	}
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
