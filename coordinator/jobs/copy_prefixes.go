package jobs

import (
	"cmp"
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/order"
)

// A server computes the keys of a prefetch from token IDs, starting at the beginning of the prompt. This file therefore
// groups the chunks that a job wants to copy into prompt prefixes.

// storedTokens implements Tokens with the directory's prefix store.
type storedTokens struct{ directory Directory }

func (t storedTokens) Parent(hash string) (parent string, known bool) {
	info, _ := t.directory.Prefixes().Lookup([]byte(hash))
	// No prefetch can load the partial chunk at the end of a prompt.
	return string(info.Parent), info.ParentKnown && int64(info.NumTokens) >= t.directory.ChunkSize()
}

func (t storedTokens) Append(dst []uint32, hash string) []uint32 {
	dst, _ = t.directory.Prefixes().AppendTokens(dst, []byte(hash))
	return dst
}

func (env *Env) tokens() Tokens {
	if env.Tokens != nil {
		return env.Tokens
	}
	return storedTokens{env.Directory}
}

// IsPartial reports whether a chunk is the short last chunk of a prompt, which no lookup finds and no job copies.
func IsPartial(d Directory, hash string) bool {
	info, known := d.Prefixes().Lookup([]byte(hash))
	return known && int64(info.NumTokens) < d.ChunkSize()
}

// chain returns the hashes of a chunk and all of its ancestors, first chunk first, and false if one is unknown.
func (env *Env) chain(last string) (hashes []string, known bool) {
	for hash := last; hash != ""; {
		hashes = append(hashes, hash)
		hash, known = env.tokens().Parent(hash)
		if !known {
			return nil, false
		}
	}
	slices.Reverse(hashes)
	return hashes, true
}

// tokenIDs returns the concatenated token IDs of some chunks, and false if any cannot be read. It reads all chunks in
// any case, so that the store notices all damage and one fetch can repair it.
func (env *Env) tokenIDs(hashes []string) (tokens []int64, known bool) {
	known = true
	var ids []uint32
	for _, hash := range hashes {
		ids = ids[:0]
		if _, found := env.tokens().Parent(hash); found {
			ids = env.tokens().Append(ids, hash)
		}
		known = known && len(ids) > 0
		for _, id := range ids {
			tokens = append(tokens, int64(id))
		}
	}
	return tokens, known
}

// enqueue replaces the queue with prefixes that cover the chunks in toLoad. If token IDs are missing, it first asks the
// other replicas for them. A chunk that still has none is skipped with the reason that noTokens returns.
func (c *copier) enqueue(t *plan.Task, toLoad []*wantedChunk, noTokens func() string) error {
	c.queue = loadQueue{assignedTo: map[chunkRef]*target{}}
	if len(toLoad) == 0 {
		return nil
	}
	if err := resolveParents(t, plan.ResolveParents{}); err != nil {
		return err
	}
	prefixes, orphans := groupIntoPrefixes(toLoad, c.tokens())
	lacksTokens := func(w *wantedChunk) bool { return !IsPartial(c.Directory, w.Hash) }
	if slices.ContainsFunc(orphans, lacksTokens) && !c.tokensFetched {
		c.tokensFetched = true
		if err := resolveParents(t, plan.ResolveParents{Fetch: true}); err != nil {
			return err
		}
		prefixes, orphans = groupIntoPrefixes(toLoad, c.tokens())
	}
	if len(orphans) > 0 {
		c.skipOrphans(orphans, noTokens())
	}
	c.fillQueue(prefixes)
	return nil
}

func resolveParents(t *plan.Task, action plan.ResolveParents) error {
	t.Do(&action)
	return action.Err
}

func (c *copier) skipOrphans(orphans []*wantedChunk, noTokens string) {
	for _, w := range orphans {
		_, hasTokens := c.Directory.Prefixes().Lookup([]byte(w.Hash))
		switch {
		case IsPartial(c.Directory, w.Hash):
			w.state = chunkIgnored
		case hasTokens:
			w.skip(reasonParentUnknown)
		default:
			w.skip(noTokens)
		}
	}
}

// fillQueue queues the prefixes that the job has not given up on.
func (c *copier) fillQueue(prefixes []*prefix) {
	for _, p := range prefixes {
		p.needsStaging = p.needsStaging && c.isDrain
		if history := c.prefixes[p.last]; history != nil && history.skipReason != "" {
			p.skip(history.skipReason)
		} else if reason := c.stagingObstacle(p); reason != "" && !slices.ContainsFunc(p.wanted, inL1) {
			p.skip(reason)
		} else {
			c.queue.prefixes = append(c.queue.prefixes, p)
		}
	}
	// After pinned prompts come those that are only in memory: a restart destroys them, and no slow disk delays them.
	slices.SortStableFunc(c.queue.prefixes, func(a, b *prefix) int {
		return order.FalseFirst(a.needsStaging && a.age != pinnedAge, b.needsStaging && b.age != pinnedAge)
	})
}

func inL1(w *wantedChunk) bool { return w.InL1 }

// skip marks the prefix's chunks as skipped in this pass.
func (p *prefix) skip(reason string) {
	for _, w := range p.wanted {
		w.skip(reason)
	}
}

// giveUp skips a prefix in this pass and in later ones. setTargets reverses that if it was for lack of a target.
func (c *copier) giveUp(p *prefix, reason string) {
	c.historyOf(p).skipReason = reason
	p.skip(reason)
}

// engineKind identifies the inference engines that can use each other's chunks: those with the same namespace
// (model, cache salt and tags) and the same world size.
type engineKind struct {
	chunks.Namespace
	// worldSize is the number of GPU ranks across which the engine splits each chunk.
	worldSize int
}

// chunkRef identifies one chunk for one kind of engine. It covers all ranks and object groups of the chunk.
type chunkRef struct {
	engineKind
	// hash is the chunk hash as raw bytes.
	hash string
}

// chunkRefOf returns the identity of the chunk to which a copy candidate belongs.
func chunkRefOf(c *chunks.Candidate) chunkRef {
	return chunkRef{engineKind: engineKindOf(&c.Family), hash: c.Hash}
}

// engineKindOf returns the namespace and world size of the engines that use the keys of a key family.
func engineKindOf(family *chunks.Family) engineKind {
	return engineKind{Namespace: family.Namespace(), worldSize: worldSizeOf(family.Ranks)}
}

// prefix is a prompt prefix, the unit of work of a drain or warm-up. A prefetch of the prefix loads every chunk from
// the start of the prompt to the last chunk.
type prefix struct {
	// last is the final chunk of the prefix. It identifies the prefix.
	last chunkRef
	// wanted lists the chunks that are copied with this prefix. An ancestor that several prefixes share
	// belongs to the first of them.
	wanted []*wantedChunk
	// wantedHashes is the number of different hashes in wanted.
	wantedHashes int
	// bytes is the total size of the chunks in wanted.
	bytes int64
	// age is the lowest age of a chunk in wanted. See ageOf.
	age int64
	// needsStaging is true if a drained server has some of the wanted chunks only in L2.
	needsStaging bool
}

// bytesPerChunk estimates the size of one chunk of the prefix with all of its ranks.
func (p *prefix) bytesPerChunk() int64 { return max(p.bytes/int64(p.wantedHashes), 1) }

// groupIntoPrefixes covers the wanted chunks with prompt prefixes. It extends each prefix to a wanted chunk without
// wanted descendants, so that one prefetch loads as many chunks as possible. The prefixes follow the order of
// wanted. orphans are the chunks that cannot be traced to the start of a prompt; no prefix contains them.
func groupIntoPrefixes(wanted []*wantedChunk, reader Tokens) (all []*prefix, orphans []*wantedChunk) {
	trees := map[engineKind]*prefixTree{}
	var order []*prefixNode
	for _, w := range wanted {
		kind := engineKindOf(&w.Family)
		tree := trees[kind]
		if tree == nil {
			tree = &prefixTree{kind: kind, reader: reader, nodes: map[string]*prefixNode{}}
			trees[kind] = tree
		}
		node := tree.add(w.Hash)
		if node.wanted == nil {
			order = append(order, node)
		}
		node.wanted = append(node.wanted, w)
	}

	for _, node := range order {
		if !node.rooted {
			orphans = append(orphans, node.wanted...)
			continue
		}
		if node.wanted == nil {
			continue // The chunk is part of an earlier prefix.
		}
		for node.firstChild != nil {
			node = node.firstChild
		}
		p := &prefix{last: chunkRef{engineKind: node.tree.kind, hash: node.hash}, age: math.MaxInt64}
		for ; node != nil; node = node.parent {
			if node.wanted != nil {
				p.wantedHashes++
			}
			for _, w := range node.wanted {
				p.wanted = append(p.wanted, w)
				p.bytes += w.Bytes()
				p.age = min(p.age, ageOf(&w.Candidate))
				p.needsStaging = p.needsStaging || !w.InL1
			}
			node.wanted = nil
		}
		all = append(all, p)
	}
	return all, orphans
}

// prefixTree is the tree that the wanted chunks of one kind of engine form with their ancestors.
type prefixTree struct {
	kind   engineKind
	reader Tokens
	nodes  map[string]*prefixNode // by hash
}

// prefixNode is a chunk in a prefixTree.
type prefixNode struct {
	tree *prefixTree
	hash string
	// parent is as it was read, although the store may change meanwhile. firstChild is the child that was added first.
	parent, firstChild *prefixNode
	// rooted is true if the chain of parents reaches the first chunk of a prompt.
	rooted bool
	// wanted holds the chunk's rank blocks and object groups that no prefix contains yet.
	wanted []*wantedChunk
}

// add inserts a chunk and its ancestors into the tree, and returns the chunk's node.
func (t *prefixTree) add(hash string) *prefixNode {
	first := t.nodes[hash]
	if first != nil {
		return first
	}
	first = t.newNode(hash)
	var rooted bool
	last := first // the topmost new node
	for {
		parentHash, found := t.reader.Parent(last.hash)
		if !found || parentHash == "" {
			rooted = found
			break
		}
		if parent := t.nodes[parentHash]; parent != nil {
			last.parent = parent
			parent.firstChild = cmp.Or(parent.firstChild, last)
			rooted = parent.rooted
			break
		}
		parent := t.newNode(parentHash)
		last.parent = parent
		parent.firstChild = last
		last = parent
	}
	for node := first; node != last; node = node.parent {
		node.rooted = rooted
	}
	last.rooted = rooted
	return first
}

func (t *prefixTree) newNode(hash string) *prefixNode {
	t.nodes[hash] = &prefixNode{tree: t, hash: hash}
	return t.nodes[hash]
}
