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

// stagingArea tracks the chunks that a drain has staged.
//
// Concurrency: all methods may be called from any goroutine.
type stagingArea struct {
	mu sync.Mutex
	// chunks keeps an entry after its chunk is unstaged, because the directory may list it in L1 for
	// another second.
	chunks map[chunkRef]*stagedChunk
}

type stagedChunk struct {
	keys  []chunks.Key // the keys that the drained server's L1 lacked
	loads int          // running loads that need the chunk
}

// add records the chunks of a load that its source lacks in L1.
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

// keysMissingInL1 returns the keys of a chunk that the directory does not list in a server's L1.
func keysMissingInL1(table *chunks.Table, engines [][]chunks.Part, server string, chunk chunkRef) (keys []chunks.Key) {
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

// appendKeys appends the keys of some ranks of a chunk.
func appendKeys(keys []chunks.Key, family chunks.Family, hash []byte, ranks uint16) []chunks.Key {
	for ; ranks != 0; ranks &= ranks - 1 {
		keys = append(keys, family.Key(hash, chunks.JoinRank(family.Ranks, bits.TrailingZeros16(ranks))))
	}
	return keys
}

// release ends a load's use of its chunks, and returns the staged keys that no other load needs.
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

// unstage deletes the chunks that a finished load has staged from the drained server's L1.
func (c *copier) unstage(ctx context.Context, l *load) {
	c.deleteStaged(ctx, l.source, c.staging.release(l), l.err == nil)
}

// deleteStaged deletes keys from a server's L1, as far as the server also has them in L2. After lost
// events, the directory's word on L2 counts only if a target has just loaded the keys.
func (deps *jobDeps) deleteStaged(ctx context.Context, server directory.Server, staged []chunks.Key, loaded bool) {
	plan := func() (Deletion, error) {
		deletion := Deletion{Tier: "l1", Force: new(false)}
		current, _ := deps.directory.Server(server.ID)
		indexComplete := deps.directory.IndexState(server.ID) == directory.IndexComplete
		if current.Lease != server.Lease || !loaded && !indexComplete {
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
		if err != nil || result.Skipped == 0 || retries == lockedRetries || !backoff.For(ctx, lockedRetryInterval) {
			return
		}
	}
}

// clearLeftoverStaging deletes the chunks that an earlier leader may have left staged on a buffer-only
// server. A drain calls it at its start to make room, and at its end for the chunks that were reported late.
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
