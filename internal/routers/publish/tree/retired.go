package tree

import "github.com/kvctrl/kvctrl/internal/osutil/slabmap"

// retiredChunks holds what a closed view needs for its removals, because the tree may reuse the nodes.
type retiredChunks struct {
	chunks     []retiredChunk // the first one is unused
	namespaces interner[namespace, namespace]
	names      map[nodeID][]uint64 // the block hashes of the chunks that have any
}

type retiredChunk struct {
	key       slabmap.Key // its scope is a number of retiredChunks.namespaces
	numBlocks int32
}

// add copies a node, and returns the ID of the copy.
func (r *retiredChunks) add(t *Tree, node nodeID) nodeID {
	id := nodeID(len(r.chunks))
	ns := *t.namespaceOf(node)
	scope := r.namespaces.acquire(ns, func() namespace { return ns })
	r.chunks = append(r.chunks, retiredChunk{slabmap.KeyOf(scope, t.nodes.Key(node).Hash()), t.at(node).numBlocks})
	if names := t.extra(node).blockHashes; names != nil {
		if r.names == nil {
			r.names = map[nodeID][]uint64{}
		}
		r.names[id] = names
	}
	return id
}

// describe returns an Item that identifies a chunk, without any events.
func (r *retiredChunks) describe(id nodeID) Item {
	c := &r.chunks[id]
	ns := r.namespaces.get(c.key.Scope())
	return Item{
		Model: ns.model, Salt: ns.salt, Hash: string(c.key.Hash()) + ns.hashSuffix,
		Blocks: int(c.numBlocks), Names: r.names[id],
	}
}
