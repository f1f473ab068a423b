package lmckpt

import (
	"iter"
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
)

// keysPerGroup is the number of consecutive keys that Checkpoint.Batches groups by holder at a time.
const keysPerGroup = 8192

// Batches yields event batches that store the checkpoint's keys and restore their access counts, in a deterministic
// order. The batches include the token IDs of the most recently used chunks, up to maxTokenBytes.
func (c *Checkpoint) Batches(maxTokenBytes int64) iter.Seq[directory.Batch] {
	tokensByHash := c.mostRecentTokens(maxTokenBytes)
	return func(yield func(directory.Batch) bool) {
		for keys := range slices.Chunk(c.keys, keysPerGroup) {
			for _, b := range groupIntoBatches(keys, tokensByHash) {
				if !yield(b) {
					return
				}
			}
		}
	}
}

// mostRecentTokens returns the token IDs of the most recently used chunks, by chunk hash, up to maxBytes in total.
func (c *Checkpoint) mostRecentTokens(maxBytes int64) map[string]directory.ChunkTokens {
	selected := make(map[string]directory.ChunkTokens)
	remaining := maxBytes
	for _, k := range slices.Backward(c.keys) {
		content, hasTokens := c.tokensByHash[string(k.Hash)]
		_, isSelected := selected[string(k.Hash)]
		if !hasTokens || isSelected {
			continue
		}
		remaining -= int64(len(content.Packed))
		if remaining < 0 {
			break
		}
		selected[string(k.Hash)] = content
	}
	return selected
}

// groupIntoBatches returns one store batch per holder of the keys, followed by one access batch with their access
// counts. A chunk's token IDs are added to one batch and deleted from tokensByHash, so that they are imported once.
func groupIntoBatches(keys []checkpointKey, tokensByHash map[string]directory.ChunkTokens) (batches []directory.Batch) {
	type keyList struct {
		keys     []chunks.Key
		values   []int64 // for each key, its size in bytes or its access count
		contents []directory.ChunkTokens
	}
	var holders []chunks.Holder // in order of first appearance, which is deterministic
	var accessed keyList
	storedBy := map[chunks.Holder]*keyList{}
	for _, k := range keys {
		for _, p := range k.placements {
			stored := storedBy[p.Holder]
			if stored == nil {
				stored = &keyList{}
				storedBy[p.Holder] = stored
				holders = append(holders, p.Holder)
			}
			stored.keys = append(stored.keys, k.Key)
			stored.values = append(stored.values, max(p.Size, 0))
			if content, ok := tokensByHash[string(k.Hash)]; ok {
				stored.contents = append(stored.contents, content)
				delete(tokensByHash, string(k.Hash))
			}
		}
		if k.accesses > 0 {
			accessed.keys = append(accessed.keys, k.Key)
			accessed.values = append(accessed.values, k.accesses)
		}
	}
	for _, holder := range holders {
		stored := storedBy[holder]
		b := directory.Batch{Type: directory.Store, Holder: holder, Contents: stored.contents}
		b.Families, b.Runs = mpfsm.Runs(stored.keys, stored.values)
		batches = append(batches, b)
	}
	if len(accessed.keys) == 0 {
		return batches
	}
	// The accesses are reported for L1, because L1 accesses do not change the LRU order of L2.
	b := directory.Batch{Type: directory.Access, Tier: chunks.L1}
	b.Families, b.Runs = mpfsm.Runs(accessed.keys, accessed.values)
	for i := range b.Runs {
		b.Runs[i].Times = uint32(min(b.Runs[i].Size, math.MaxUint32))
	}
	return append(batches, b)
}

// Steps groups batches into import steps whose log entries have at most about maxBytes. A larger batch is split
// into independent batches.
func Steps(batches iter.Seq[directory.Batch], maxBytes int) iter.Seq[[]directory.Batch] {
	fragments := func(yield func(directory.Batch) bool) {
		for batch := range batches {
			for _, fragment := range mpfsm.SplitBatch(batch, maxBytes) {
				fragment.Part = 0
				fragment.More = false
				if !yield(fragment) {
					return
				}
			}
		}
	}
	return splitBySize(fragments, maxBytes, mpfsm.EventsSize)
}

// splitBySize yields consecutive items in groups of at most maxBytes. A larger item forms a group of its own.
func splitBySize[T any](items iter.Seq[T], maxBytes int, sizeOf func(*T) int) iter.Seq[[]T] {
	return func(yield func([]T) bool) {
		var group []T
		remaining := maxBytes
		for item := range items {
			size := sizeOf(&item)
			if size > remaining && len(group) > 0 {
				if !yield(group) {
					return
				}
				group = nil
				remaining = maxBytes
			}
			group = append(group, item)
			remaining -= size
		}
		if len(group) > 0 {
			yield(group)
		}
	}
}
