package jobs

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// This file tracks the chunks of a move's prompt, and looks up their keys in the directory.

// movedChunk is what a move knows about the target's copy of one chunk.
type movedChunk struct {
	hash   string
	origin copyOrigin
	// deleted is true if the target has deleted the chunk since the latest survey.
	deleted bool
}

// copyOrigin says who loaded the target's copy of a chunk. A copy that the move did not load may be temporary, so it
// needs stronger evidence.
type copyOrigin uint8

const (
	loadedByMove copyOrigin = iota
	// inherited means that the target may have had the chunk before the move's prefetch.
	inherited
	// repaired means that the chunk was indexed without a store event. Unlike inherited, this outlasts a survey.
	repaired
)

// watchTarget records, for the rest of the move, which chunks the target deletes and which an index repair adds.
func (m *move) watchTarget() {
	watch := &plan.Watch{Server: m.job.Move.Target.ID, Chunks: map[plan.Chunk]bool{}}
	indexOf := map[string]int{}
	for i, chunk := range m.chunks {
		watch.Chunks[plan.Chunk{Namespace: m.prompt.Namespace, Hash: chunk.hash}] = true
		indexOf[chunk.hash] = i
	}
	m.Watch(watch, func(events plan.Events) {
		for _, held := range events.Deleted {
			m.chunks[indexOf[held.Hash]].deleted = true
		}
		for _, held := range events.Repaired {
			i := indexOf[held.Hash]
			m.chunks[i].origin = repaired
			m.progress.InheritedChunks = max(m.progress.InheritedChunks, int64(i+1))
		}
	})
}

// countTargetKeys updates the numbers of the prompt's keys that the target has and lacks. The first never decreases.
func (m *move) countTargetKeys() {
	var loaded, missing int64
	for i := range m.chunks {
		atTarget := len(m.keysInL1(m.target.ID, i))
		expected := max(len(m.keysInL1(m.source, i)), len(m.job.Move.Prompt.KVRanks))
		loaded += int64(atTarget)
		missing += int64(max(expected-atTarget, 0))
	}
	m.progress.LoadedKeys = max(m.progress.LoadedKeys, loaded)
	m.progress.MissingKeys = missing
}

// countUnconfirmedKeys updates the number of the target's keys that are inherited and not confirmed.
func (m *move) countUnconfirmedKeys(inheritedState directory.CopyState) {
	m.progress.UnconfirmedKeys = 0
	for i, chunk := range m.chunks {
		if chunk.origin != loadedByMove && inheritedState != directory.CopyConfirmed {
			m.progress.UnconfirmedKeys += int64(len(m.keysInL1(m.target.ID, i)))
		}
	}
}

// targetReportedAll reports whether the directory lists, in the target's L1, all keys that an engine needs to read the
// prompt.
func (m *move) targetReportedAll() bool {
	return slices.ContainsFunc(m.Directory.Chunks().Usable(m.prompt, nil), func(p chunks.Prefix) bool {
		return p.Instance == m.target.ID && p.L1 == len(m.chunks)
	})
}

// indexedChunkBytes returns the size of one chunk with all ranks and object groups, or 0 if it is unknown.
func (m *move) indexedChunkBytes() (total int64) {
	table := m.Directory.Chunks()
	var entry chunks.Entry
	for i := 0; i < len(m.chunks) && total == 0; i++ {
		for _, kvRank := range m.job.Move.Prompt.KVRanks {
			key := m.key(i, kvRank)
			for _, key.Group = range append([]int64{0}, table.Groups(key)...) {
				if !table.Find(key, &entry) {
					continue
				}
				var size int64
				for _, placement := range entry.Placements {
					size = max(size, placement.Size)
				}
				total += size
			}
		}
	}
	return total
}

// key returns the key, in object group 0, for one rank of a chunk of the prompt.
func (m *move) key(chunk int, kvRank int64) chunks.Key {
	space := m.prompt.Namespace
	hash := []byte(m.chunks[chunk].hash)
	return chunks.Key{Hash: hash, Model: space.Model, Salt: space.Salt, Tags: space.Tags, Rank: kvRank}
}

// keysInL1 returns the keys of a chunk, in all ranks and object groups, that the directory lists in a server's L1.
func (m *move) keysInL1(server string, chunk int) (keys []chunks.Key) {
	table := m.Directory.Chunks()
	for _, kvRank := range m.job.Move.Prompt.KVRanks {
		key := m.key(chunk, kvRank)
		for _, key.Group = range append([]int64{0}, table.Groups(key)...) {
			if listedInL1(table, server, key) {
				keys = append(keys, key)
			}
		}
	}
	return keys
}
