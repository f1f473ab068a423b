package feed

import (
	"iter"

	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
	"github.com/kvctrl/kvctrl/internal/osutil/hugemem"
)

// publishedKey identifies a chunk in a namespace by its node in the prefix store, and by the namespace's scope.
type publishedKey struct {
	node  prefixstore.ID
	scope uint32
}

// publishedChunks maps each published chunk to the checksum of its copies, which is never 0. Most chunks are published
// in one namespace, and need only an element of two arrays that are indexed by node ID.
type publishedChunks struct {
	region    *hugemem.Region // holds the arrays
	checksums []uint64
	scopes    []uint32
	// overflow holds the chunks whose array element belonged to another namespace when they were published.
	overflow map[publishedKey]uint64
}

func newPublishedChunks() *publishedChunks {
	return &publishedChunks{region: hugemem.NewWithBasePages(), overflow: map[publishedKey]uint64{}}
}

// inArrays reports whether the arrays hold a chunk.
func (p *publishedChunks) inArrays(k publishedKey) bool {
	return int(k.node) < len(p.checksums) && p.checksums[k.node] != 0 && p.scopes[k.node] == k.scope
}

// get returns the checksum of a chunk, or 0 if the chunk is not published.
func (p *publishedChunks) get(k publishedKey) uint64 {
	if p.inArrays(k) {
		return p.checksums[k.node]
	}
	return p.overflow[k]
}

// set changes the checksum of a chunk. A checksum of 0 removes the chunk.
func (p *publishedChunks) set(k publishedKey, checksum uint64) {
	for int(k.node) >= len(p.checksums) {
		p.checksums = hugemem.Append(p.region, p.checksums, 0)
		p.scopes = hugemem.Append(p.region, p.scopes, 0)
	}
	switch {
	case p.inArrays(k) || p.checksums[k.node] == 0 && p.overflow[k] == 0:
		p.checksums[k.node] = checksum
		p.scopes[k.node] = k.scope
	case checksum == 0:
		delete(p.overflow, k)
	default:
		p.overflow[k] = checksum
	}
}

// all yields the published chunks. Chunks may be changed meanwhile, and those that are added may be missed.
func (p *publishedChunks) all() iter.Seq[publishedKey] {
	return func(yield func(publishedKey) bool) {
		for node := prefixstore.ID(1); int(node) < len(p.checksums); node++ {
			if p.checksums[node] != 0 && !yield(publishedKey{node, p.scopes[node]}) {
				return
			}
		}
		for k := range p.overflow {
			if !yield(k) {
				return
			}
		}
	}
}
