package trace

import "slices"

const noNode = -1

// node is a run of a prompt that begins where its parent ends. Each model has its own root, which is empty.
type node struct {
	parent int32
	end    int32
}

// blockID is a fingerprint of a hash in the input. A block is compared only with blocks that follow the same prefix, so
// 32 bits are enough: among a million first blocks, about a hundred match by accident.
type blockID uint32

// edge identifies a child by its parent and the first block of its label.
type edge struct {
	parent int32
	first  blockID
}

// tree builds the prefix tree. While the input is read, positions count blocks, because the size of a block may not be
// known yet. After toChunks, they count tokens.
type tree struct {
	nodes    []node
	labels   [][]blockID // by node: the blocks between its parent's end and its own
	children map[edge]int32
}

func (t *tree) add(parent, end int32) int32 {
	t.nodes = append(t.nodes, node{parent: parent, end: end})
	return int32(len(t.nodes) - 1)
}

func (t *tree) addLabeled(parent, end int32, label []blockID) int32 {
	t.labels = append(t.labels, label)
	return t.add(parent, end)
}

// insert adds a prompt below a root, and returns the node at which it ends.
func (t *tree) insert(root int32, blocks []blockID) int32 {
	at := root
	for len(blocks) > 0 {
		key := edge{parent: at, first: blocks[0]}
		child, found := t.children[key]
		if !found {
			child = t.addLabeled(at, t.nodes[at].end+int32(len(blocks)), slices.Clone(blocks))
			t.children[key] = child
			return child
		}
		label := t.labels[child]
		shared := 1
		for shared < min(len(label), len(blocks)) && label[shared] == blocks[shared] {
			shared++
		}
		if shared < len(label) {
			// Split the child. The new node takes the shared part, so that prompts that ended at child still do.
			upper := t.addLabeled(at, t.nodes[at].end+int32(shared), label[:shared])
			t.nodes[child].parent = upper
			t.labels[child] = label[shared:]
			t.children[key] = upper
			t.children[edge{parent: upper, first: label[shared]}] = child
			child = upper
		}
		at = child
		blocks = blocks[shared:]
	}
	return at
}

// toChunks converts positions from blocks to tokens, rounded down to whole chunks. Some nodes become empty. sizes
// returns the block size and the chunk size below a root. No prompt can be inserted afterwards.
func (t *tree) toChunks(sizes func(root int32) (block, chunk int)) {
	t.labels = nil
	t.children = nil
	roots := slices.Repeat([]int32{noNode}, len(t.nodes)) // by node; noNode until the node has been converted
	var pending []int32
	for id := range t.nodes {
		// Walk up to the root or to a converted node, and then convert the nodes on the way.
		at := int32(id)
		pending = pending[:0]
		for roots[at] == noNode && t.nodes[at].parent != noNode {
			pending = append(pending, at)
			at = t.nodes[at].parent
		}
		if roots[at] == noNode {
			roots[at] = at
		}
		block, chunk := sizes(roots[at])
		for _, below := range pending {
			roots[below] = roots[at]
			tokens := min(int(t.nodes[below].end)*block, maxPromptTokens)
			t.nodes[below].end = int32(tokens / chunk * chunk)
		}
	}
}

// resize returns a node that ends at a position. It is on the path to id if that path is long enough. Otherwise it is a
// new child of id, which no other prompt shares.
func (t *tree) resize(id, end int32) int32 {
	if t.nodes[id].end < end {
		return t.add(id, end)
	}
	// Find the highest node that reaches the position, and split it if it extends further.
	for parent := t.nodes[id].parent; parent != noNode && t.nodes[parent].end >= end; parent = t.nodes[id].parent {
		id = parent
	}
	if t.nodes[id].end == end {
		return id
	}
	upper := t.add(t.nodes[id].parent, end)
	t.nodes[id].parent = upper
	return upper
}

// compact returns the nodes that the requests use, without the empty ones, and updates the requests. The nodes are
// numbered in the order of their first use, so the result does not depend on the order of the input.
func (t *tree) compact(requests []Request) []node {
	var nodes []node
	renumbered := slices.Repeat([]int32{noNode}, len(t.nodes))
	var pending []int32
	for i := range requests {
		// Walk up to the first node that already has a new ID, and then number the nodes below it from the top.
		at := requests[i].leaf
		pending = pending[:0]
		for at != noNode && renumbered[at] == noNode {
			pending = append(pending, at)
			at = t.nodes[at].parent
		}
		last := int32(noNode) // the new ID of the lowest node so far; an empty node gets the ID of its parent
		if at != noNode {
			last = renumbered[at]
		}
		for _, id := range slices.Backward(pending) {
			if end := t.nodes[id].end; last == noNode || end > nodes[last].end {
				nodes = append(nodes, node{parent: last, end: end})
				last = int32(len(nodes) - 1)
			}
			renumbered[id] = last
		}
		requests[i].leaf = last
	}
	return nodes
}
