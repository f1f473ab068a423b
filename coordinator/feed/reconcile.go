package feed

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/routers"
)

// chunkState is what the subscriber should know about a chunk.
type chunkState struct {
	hash      string
	parent    string
	numTokens int
	copies    []routers.Copy // empty if the chunk must not be published
	checksum  uint64         // of copies; 0 if there are none
}

// reconcile publishes the current state of a chunk if it differs from the published state. It first reconciles
// the ancestors that must precede the chunk, and those whose state depends on the chunk.
//
// Each step up the prefix either changes state or ends the walk, so the total cost is linear in the changes.
func (s *subscription) reconcile(ns *namespace, hash string) {
	ns.refreshLayouts(s.table, s.generation)
	chain := s.chain[:0]
	for hash != "" {
		state, affectsParent := s.evaluate(ns, hash)
		chain = append(chain, state)
		parentGoesFirst := state.checksum != 0 && !ns.isPublished(hash) && !ns.isPublished(state.parent)
		if !affectsParent && !parentGoesFirst {
			break
		}
		hash = state.parent
	}
	for _, state := range slices.Backward(chain) {
		s.publishIfChanged(ns, state)
	}
	s.chain = chain
}

// evaluate computes the state of a chunk from the prefix store and the table. For a hybrid model it also updates
// the hybrid index, and affectsParent reports whether the parent must be evaluated again.
func (s *subscription) evaluate(ns *namespace, hash string) (state chunkState, affectsParent bool) {
	rawHash := []byte(hash)
	state.hash = hash
	info, found := s.store.Lookup(rawHash)
	resolved := found && info.ParentKnown
	if !resolved {
		s.hasUnresolved = true
	}
	// A partial chunk ends a prompt. No lookup can match it.
	if !resolved || info.NumTokens < s.feed.ChunkSize() {
		state.parent, affectsParent = ns.hybrid.clearRoutes(hash)
		return state, affectsParent
	}
	state.parent, state.numTokens = string(info.Parent), info.NumTokens

	var routes []route
	for layout, parts := range ns.layouts {
		if parts[0].Width != len(hash) {
			continue
		}
		holders, allGroups := s.findHolders(parts, rawHash)
		for i := range holders {
			holder, usableGroups := &holders[i], allGroups
			if ns.hybrid != nil {
				usableGroups = ns.hybrid.usableGroups(hash, layout, holder, allGroups)
				routes = appendRoutes(routes, layout, holder, usableGroups)
			}
			if usableGroups != 0 {
				s.copies.add(holder, allGroups, usableGroups)
			}
		}
	}
	state.copies, state.checksum = s.copies.build()
	return state, ns.hybrid != nil && ns.hybrid.setRoutes(hash, state.parent, routes)
}

// findHolders returns the servers and pools that have all ranks of at least one object group of a chunk, and
// the bit mask of the layout's groups. The slice is valid until the next call.
func (s *subscription) findHolders(parts []chunks.Part, hash []byte) (holders []chunks.Whole, allGroups uint32) {
	s.holders[0] = s.holders[0][:0]
	allGroups = s.table.Wholes(parts, hash, s.holders[:])
	return s.holders[0], allGroups
}

func (s *subscription) publishIfChanged(ns *namespace, state chunkState) {
	key := ns.chunkKey(state.hash)
	if ns.published[key] == state.checksum {
		return
	}
	if state.checksum == 0 {
		delete(ns.published, key)
	} else {
		ns.published[key] = state.checksum
	}
	s.enqueue(routers.Chunk{
		ChunkID: routers.ChunkID{Model: ns.model, Salt: ns.space.Salt, Hash: key},
		Parent:  ns.chunkKey(state.parent), NumTokens: state.numTokens, Copies: state.copies,
	})
}
