package servers

import (
	"context"
	"math/bits"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Peers read only each other's L1, so a drained server must first load the chunks that it has only in
// L2. This is called staging. Staged chunks are deleted from L1 again as soon as the target has them:
// otherwise they would displace chunks that are not copied yet, or fill a buffer-only server permanently.

// stagingArea tracks the chunks that a drain has staged, that is, loaded from the drained server's L2 into its L1 so
// that a target can read them. It counts the loads that use each chunk, so that a chunk is deleted from L1 only
// after the last of them.
//
// Concurrency: all methods may be called from any goroutine.
type stagingArea struct {
	// mu guards chunks and its values.
	mu sync.Mutex
	// chunks keeps an entry after its chunk is unstaged, because the directory may list it in L1 for
	// another second.
	chunks map[chunkRef]*stagedChunk
}

// stagedChunk is the reference count and the keys of one chunk in a stagingArea.
type stagedChunk struct {
	// keys are the chunk's keys that the drained server's L1 lacked before staging. Only these are deleted
	// afterwards.
	keys []chunks.Key
	// loads is the number of running loads whose prefix contains the chunk.
	loads int
}

// add increments the reference count of every chunk in a load's prefix. For a chunk that is new to the staging area,
// it records the keys that table does not list in the drained server's L1. Each call must be paired with release.
func (s *stagingArea) add(table *chunks.Table, l *load) {
	engines := table.EnginesIn(l.last.Space)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, hash := range l.hashes {
		ref := chunkRef{engineKind: l.last.engineKind, hash: hash}
		staged := s.chunks[ref]
		if staged == nil {
			staged = &stagedChunk{keys: keysMissingInL1(table, engines, l.source.ID, ref)}
			s.chunks[ref] = staged
		}
		staged.loads++
	}
}

// keysMissingInL1 returns the keys of a chunk that table does not list in a server's L1. engines holds the rank
// layouts of the chunk's namespace; the layouts with the chunk's world size and hash length determine which keys
// exist.
func keysMissingInL1(table *chunks.Table, engines [][]chunks.RankSet, server string,
	chunk chunkRef) (keys []chunks.Key) {
	hash := []byte(chunk.hash)
	for _, parts := range engines {
		for _, part := range parts {
			if int(part.Ranks>>24&0xff) == chunk.worldSize && part.Width == len(hash) {
				missing := part.All &^ table.RanksAt(server, chunks.L1, part.Family, hash)
				keys = appendKeys(keys, part.Family, hash, missing)
			}
		}
	}
	return keys
}

// appendKeys appends to keys one key of the given family and chunk hash for each bit that is set in the rank bitmask
// ranks.
func appendKeys(keys []chunks.Key, family chunks.Family, hash []byte, ranks uint16) []chunks.Key {
	for ; ranks != 0; ranks &= ranks - 1 {
		keys = append(keys, family.Key(hash, chunks.JoinRank(family.Ranks, bits.TrailingZeros16(ranks))))
	}
	return keys
}

// release decrements the reference count of every chunk in a load's prefix. It returns the staged keys of the chunks
// that no running load uses any more, for the caller to delete from L1.
func (s *stagingArea) release(l *load) (keys []chunks.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, hash := range l.hashes {
		staged := s.chunks[chunkRef{engineKind: l.last.engineKind, hash: hash}]
		staged.loads--
		if staged.loads == 0 {
			keys = append(keys, staged.keys...)
		}
	}
	return keys
}

// unstage releases the staged chunks of a finished load, and deletes those that no other load uses from the drained
// server's L1.
func (c *copier) unstage(ctx context.Context, l *load) {
	c.deleteStaged(ctx, l.source, c.staging.release(l), l.err == nil)
}

// deleteStaged deletes staged keys from a server's L1. It deletes only keys that the directory also lists in that
// server's L2, so that no last copy is lost. targetLoaded is true if a target has just loaded these keys
// successfully. If it is false and the server's index is not complete, the L2 listing may be stale, and nothing is
// deleted. Nothing is deleted either if the server has registered again. Locked keys are retried up to lockedRetries
// times. Errors are logged.
func (deps *jobDeps) deleteStaged(ctx context.Context, server directory.Server, staged []chunks.Key,
	targetLoaded bool) {
	plan := func() (Deletion, error) {
		deletion := Deletion{Tier: "l1", Force: new(false)}
		current, _ := deps.directory.Server(server.ID)
		indexComplete := deps.directory.IndexState(server.ID) == directory.IndexComplete
		if current.Lease != server.Lease || !targetLoaded && !indexComplete {
			return deletion, nil
		}
		table := deps.directory.Chunks()
		for _, key := range staged {
			family, rank := key.Family()
			if table.RanksAt(server.ID, chunks.L2, family, key.Hash)&(1<<rank) != 0 {
				deletion.Keys = append(deletion.Keys, key)
			}
		}
		return deletion, nil
	}
	for retries := 0; len(staged) > 0; retries++ {
		result, err := deps.gate.delete(ctx, server, plan)
		if err != nil && ctx.Err() == nil {
			deps.logger.Warn("cannot delete the temporary L1 copies that a drain created",
				"instance", server.ID, "error", err)
		}
		if err != nil || result.Skipped == 0 || retries == lockedRetries || !backoff.Sleep(ctx, lockedRetryInterval) {
			return
		}
	}
}

// clearLeftoverStaging deletes from the drained server's L1 the chunks that are also in its L2, because a previous
// leader may have staged them. It acts only if the drain was resumed and the server never evicts from L1. A drain
// calls it at the start to free L1, and at the end for chunks that were reported late.
func (d *drainRun) clearLeftoverStaging(ctx context.Context) {
	if !d.previous.Surveyed || !d.ownStatus.bufferOnly {
		return
	}
	inL1, _ := d.directory.Chunks().Candidates(d.server.ID, chunks.PresentInL1, d.scope(), maxCandidates)
	var keys []chunks.Key
	for _, candidate := range inL1 {
		if candidate.InL2 {
			keys = appendKeys(keys, candidate.Family, []byte(candidate.Hash), candidate.Ranks)
		}
	}
	d.deleteStaged(ctx, d.server, keys, false)
}
