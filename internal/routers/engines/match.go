package engines

import (
	"sync"

	"github.com/kvctrl/kvctrl/internal/routers"
)

// tierPrefixes holds a prefix length in tokens for each local tier. Each length counts its own tier and all faster
// tiers.
type tierPrefixes [numLocalTiers]int

// lookup holds the intermediate state and the result of matching one prompt against the index.
type lookup struct {
	// prefixHashes[n] is the rolling hash of the prompt's first n tokens. The slice grows on demand, so that a cache
	// miss does not hash the whole prompt.
	prefixHashes []uint64
	// prefixes holds each cache's longest cached prefixes, by rankCache.id.
	prefixes []tierPrefixes
	// connectorPrefixes holds the length of each cache's GPU prefix extended by its tierConnector chunks, by
	// rankCache.id. The length is 0 if no such chunk matches.
	connectorPrefixes []int
}

// lookupPool reuses the buffers of lookups between queries.
var lookupPool = sync.Pool{New: func() any { return new(lookup) }}

// positionAt returns the position after the first numTokens tokens of the prompt, in the given scope. It extends
// l.prefixHashes as far as necessary.
func (l *lookup) positionAt(prompt []uint32, numTokens int, scope uint64) promptPosition {
	if numHashed := len(l.prefixHashes) - 1; numHashed < numTokens {
		hashes := l.prefixHashes
		hash := hashes[numHashed]
		for _, token := range prompt[numHashed:numTokens] {
			hash = extendHash(hash, token)
			hashes = append(hashes, hash)
		}
		l.prefixHashes = hashes
	}
	return promptPosition{prefixHash: l.prefixHashes[numTokens], scope: scope, numTokens: numTokens}
}

// matchPrompt computes the longest prefix of a prompt that each cache holds in each tier, and stores the result in
// l.prefixes.
//
// Engines and tiers can use different block sizes. matchPrompt probes the blocks of all sizes in the order of their
// start offsets. A block extends a cache's prefix if the block starts within the prefix, whatever the size of the
// blocks before it.
func (idx *index) matchPrompt(q *routers.Query, l *lookup) {
	l.prefixes = append(l.prefixes[:0], make([]tierPrefixes, len(idx.caches))...)
	promptStart := idx.promptStart(q.LoRA, q.Salt)
	l.prefixHashes = append(l.prefixHashes[:0], promptStart.prefixHash)

	var nextStart [maxBlockSizes]int // offset of the next block to probe, for each entry of idx.blockSizes
	longest := 0                     // no cache has a longer prefix so far
	for {
		// Choose the block size whose next block starts first and fits into the prompt.
		chosen := -1
		for i, s := range idx.blockSizes {
			if nextStart[i]+s.size <= len(q.Tokens) && (chosen < 0 || nextStart[i] < nextStart[chosen]) {
				chosen = i
			}
		}
		if chosen < 0 || nextStart[chosen] > longest {
			break
		}
		size := idx.blockSizes[chosen].size
		start := nextStart[chosen]
		end := start + size
		nextStart[chosen] = end

		b := idx.blocks[l.positionAt(q.Tokens, end, promptStart.scope).blockKey(size)]
		if b == nil {
			continue
		}
		for i := range b.copies {
			bc := &b.copies[i]
			prefixes := &l.prefixes[bc.cacheID]
			switch {
			case bc.tier == tierGPU && start <= prefixes[tierGPU]:
				// Most copies take this path. The slower tiers are raised to the GPU prefix after the loop.
				prefixes[tierGPU] = max(prefixes[tierGPU], end)
				longest = max(longest, end)
			case bc.tier == tierRemote:
				idx.extendByRemoteBlock(l.prefixes, idx.caches[bc.cacheID].pod.model, start, end)
				longest = max(longest, end)
			default:
				// A copy extends the prefixes of its own tier and of the slower local tiers.
				for t := bc.tier; t < numLocalTiers; t++ {
					if start <= max(prefixes[t], prefixes[tierGPU]) {
						prefixes[t] = max(prefixes[t], end)
						longest = max(longest, end)
					}
				}
			}
		}
	}
	for i := range l.prefixes {
		prefixes := &l.prefixes[i]
		prefixes[tierCPU] = max(prefixes[tierCPU], prefixes[tierGPU])
		prefixes[tierDisk] = max(prefixes[tierDisk], prefixes[tierGPU])
	}
}

// extendByRemoteBlock extends the disk prefixes of all caches of a model by a block in shared storage. The block covers
// the tokens from start up to end. prefixes is indexed by rankCache.id.
func (idx *index) extendByRemoteBlock(prefixes []tierPrefixes, model string, start, end int) {
	for id, c := range idx.caches {
		if c != nil && c.pod.model == model && start <= max(prefixes[id][tierDisk], prefixes[id][tierGPU]) {
			prefixes[id][tierDisk] = max(prefixes[id][tierDisk], end)
		}
	}
}

// matchConnectorChunks extends each cache's GPU prefix by the cache's chunks in tierConnector, and stores the result in
// l.connectorPrefixes. matchPrompt must have been called with the same arguments.
func (idx *index) matchConnectorChunks(q *routers.Query, l *lookup) {
	l.connectorPrefixes = append(l.connectorPrefixes[:0], make([]int, len(idx.caches))...)
	size := idx.connectorBlockSize
	if size == 0 {
		return
	}
	longest := 0
	for i := range l.prefixes {
		longest = max(longest, l.prefixes[i][tierGPU])
	}
	for start := 0; start <= longest && start+size <= len(q.Tokens); start += size {
		end := start + size
		b := idx.blocks[l.positionAt(q.Tokens, end, unknownScope).blockKey(size)]
		if b == nil {
			continue
		}
		for _, bc := range b.copies {
			id := bc.cacheID
			if bc.tier == tierConnector && start <= max(l.connectorPrefixes[id], l.prefixes[id][tierGPU]) {
				l.connectorPrefixes[id] = end
				longest = max(longest, end)
			}
		}
	}
}
