package feed

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
	"github.com/kvctrl/kvctrl/internal/osutil/slabmap"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// chunkState is the current state of one chunk, in the form in which it is published to the subscriber.
type chunkState struct {
	// hash is the chunk hash without tags.
	hash string
	// node refers to the chunk in the prefix store, if the store knows it. reconcile releases it.
	node prefixstore.Handle
	// parent is the hash of the preceding chunk, or "" if there is none or it is unknown.
	parent string
	// parentNode is the parent's node. It is valid only if the chunk has copies.
	parentNode prefixstore.ID
	// numTokens is the number of tokens in the chunk, or 0 if the chunk is partial or unresolved.
	numTokens int
	// copies lists the servers that can serve the chunk. It is empty if the chunk must not be published.
	copies []routers.Copy
	// checksum is the hash of copies, or 0 if there are none.
	checksum uint64
}

// reconcile queues an update for the chunk with the given hash if the chunk's current state differs from the published
// state. It also walks up the chunk's ancestors, as long as a new chunk's parent is unpublished or a change in a hybrid
// model's resume paths affects the parent. The updates of ancestors are queued first.
//
// Each step up the prefix either changes state or ends the walk, so the total cost is linear in the changes.
func (s *subscription) reconcile(ns *namespace, hash string) {
	ns.refreshLayouts(s.table, s.feed.directory.Attached(), s.generation)
	chain := s.chain[:0]
	for hash != "" {
		state, affectsParent := s.computeChunkState(ns, hash)
		chain = append(chain, state)
		parentGoesFirst := state.checksum != 0 && !s.isPublished(ns, state.node.ID) &&
			!s.isPublished(ns, state.parentNode)
		if !affectsParent && !parentGoesFirst {
			break
		}
		hash = state.parent
	}
	for i := range slices.Backward(chain) {
		s.publishIfChanged(ns, &chain[i])
		chain[i].node.Release()
	}
	s.chain = chain
}

// computeChunkState reads a chunk's parent from the prefix store and its holders from the table, and returns the state
// to publish. The state has no copies if the chunk is partial (shorter than the chunk size) or unresolved (its token
// IDs or parent are unknown). Only an unresolved chunk sets hasUnresolved. For a hybrid model, it updates the chunk's
// resume paths. affectsParent is true if they changed, so that the parent's state must be computed again.
func (s *subscription) computeChunkState(ns *namespace, hash string) (state chunkState, affectsParent bool) {
	rawHash := []byte(hash)
	info := s.storeWatch.Acquire(rawHash)
	state.hash = hash
	state.node = info.Handle
	if !info.Resolved {
		s.hasUnresolved = true
	}
	// A partial chunk ends a prompt, so no lookup can match it. No supported algorithm has hashes above 32 bytes.
	if !info.Resolved || info.NumTokens < s.feed.ChunkSize() || len(hash) > slabmap.MaxHash {
		state.parent, affectsParent = ns.hybrid.clearResumePaths(hash)
		return state, affectsParent
	}
	state.parent = info.Parent
	state.parentNode = info.ParentID
	state.numTokens = info.NumTokens

	var paths []resumePath
	for layout, parts := range ns.layouts {
		if parts[0].Width != len(hash) {
			continue
		}
		holders, allGroups := s.findHolders(parts, rawHash)
		for i := range holders {
			holder := &holders[i]
			usableGroups := allGroups
			if ns.hybrid != nil {
				usableGroups = ns.hybrid.usableGroups(hash, layout, holder, allGroups)
				paths = appendResumePaths(paths, layout, holder, usableGroups)
			}
			if usableGroups != 0 {
				s.copies.add(&parts[0].Family, holder, allGroups, usableGroups)
			}
		}
	}
	state.copies, state.checksum = s.copies.build()
	return state, ns.hybrid != nil && ns.hybrid.setResumePaths(hash, state.parent, paths)
}

// findHolders returns the servers and shared pools that have all ranks of at least one object group of a chunk, and the
// bit mask of all groups of the layout. parts is an element of namespace.layouts. The returned slice is valid until the
// next call.
func (s *subscription) findHolders(parts []chunks.RankSet,
	hash []byte) (holders []chunks.CompleteGroups, allGroups uint32) {
	s.holders[0] = s.holders[0][:0]
	allGroups = s.table.FindCompleteGroups(parts, hash, s.holders[:])
	return s.holders[0], allGroups
}

// isPublished reports whether the latest update for the chunk with a node in the prefix store had at least one copy.
func (s *subscription) isPublished(ns *namespace, node prefixstore.ID) bool {
	return node != 0 && s.published.get(publishedKey{node, ns.scope}) != 0
}

// publishIfChanged queues an update for the subscriber if a chunk's copies differ from the published ones. An update
// without copies retracts the chunk. Each publication retains the chunk's node.
func (s *subscription) publishIfChanged(ns *namespace, state *chunkState) {
	key := publishedKey{state.node.ID, ns.scope}
	switch previous := s.published.get(key); {
	case previous == state.checksum:
		return
	case previous == 0:
		state.node.Retain()
		ns.numPublished++
	case state.checksum == 0:
		state.node.Release()
		ns.numPublished--
	}
	s.published.set(key, state.checksum)
	s.enqueue(routers.Chunk{
		Model: ns.model, Salt: ns.space.Salt, Hash: ns.chunkKey(state.hash),
		Parent: ns.chunkKey(state.parent), NumTokens: state.numTokens, Copies: state.copies,
	})
}
