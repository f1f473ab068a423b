package l1repair

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// Some prompts are accessed constantly but never stored or deleted. Both a resident system prompt and a prompt that
// only the GPU holds produce this pattern. If the key count cannot distinguish them, a prefetch can: it finds a
// resident prompt without loading anything.

const (
	maxProbesPerIteration = 8
	maxProbeTokens        = 1 << 20
)

// chunkRef identifies a chunk with the keys of all its ranks and object groups.
type chunkRef struct {
	chunks.Namespace
	worldSize int64
	hash      string // raw bytes
}

func chunkOf(key *chunks.Key) chunkRef {
	return chunkRef{Namespace: key.Namespace(), worldSize: key.Rank >> 24 & 0xff, hash: string(key.Hash)}
}

func compareChunks(a, b chunkRef) int {
	return cmp.Or(cmp.Compare(a.hash, b.hash), cmp.Compare(a.Model, b.Model), cmp.Compare(a.Salt, b.Salt),
		cmp.Compare(a.Tags, b.Tags), cmp.Compare(a.worldSize, b.worldSize))
}

// survivorsByChunk groups presumed survivors by their chunk.
type survivorsByChunk map[chunkRef][]*candidate

func (s survivorsByChunk) setProbed(chunk chunkRef, probed bool) {
	for _, survivor := range s[chunk] {
		survivor.probed = probed
	}
}

func (s survivorsByChunk) setFound(chain []chunkRef, now time.Time) {
	for _, chunk := range chain {
		for _, survivor := range s[chunk] {
			survivor.foundAt = now
		}
	}
}

// probeSurvivors prefetches the prompts of presumed survivors, as far as their token IDs are known. A prompt is probed
// again only after a failure other than a rejection.
func (r *repair) probeSurvivors(t *plan.Task, server directory.Server, inferred inference) error {
	unverified := r.unverifiedSurvivors(inferred)
	sent := 0
	for _, last := range r.leafChunks(unverified) {
		if sent == maxProbesPerIteration || !r.mayProbe() {
			break
		}
		unverified.setProbed(last, true)
		prompt, chain, known := r.promptEndingIn(last)
		if !known {
			continue
		}
		sent++
		switch found, took, err := r.probe(t, server, prompt); {
		case took > slowSampleInterval:
			// The probe has kept its keys locked while no sample could show that, so evictions have skipped them.
			r.applyQueuedBatches()
			r.restartTracker()
			return err
		case err != nil:
			unverified.setProbed(last, plan.FailureOf(err) == plan.Rejected)
			return fmt.Errorf("cannot verify a cached prompt with a prefetch: %w", err)
		case found:
			unverified.setFound(chain, r.Now())
		case !r.mayProbe():
			unverified.setProbed(last, false) // The drain may be cancelled.
		}
	}
	return nil
}

// unverifiedSurvivors returns the presumed survivors that the index lists and that no probe has covered. It returns
// none if verifying all of them could not complete the repair.
func (r *repair) unverifiedSurvivors(inferred inference) survivorsByChunk {
	indexed, _ := r.partitionSurvivors(inferred)
	if inferred.maxSurvivors > int64(len(indexed)) {
		return nil
	}
	unverified := survivorsByChunk{}
	for _, survivor := range indexed {
		if !survivor.probed && survivor.foundAt.IsZero() {
			chunk := chunkOf(&survivor.key)
			unverified[chunk] = append(unverified[chunk], survivor)
		}
	}
	return unverified
}

// mayProbe is false for a drained server, which must not gain data: a probe loads a prompt that is not resident.
func (r *repair) mayProbe() bool { return !r.Directory.Draining(r.id) }

// probe prefetches a prompt, unless the server is drained by the time that a request slot is free.
func (r *repair) probe(t *plan.Task, server directory.Server,
	prompt plan.Prompt) (foundAll bool, took time.Duration, err error) {
	r.requestSlots.Acquire(t)
	defer r.requestSlots.Release()
	if !r.mayProbe() {
		return false, 0, nil
	}
	probe := &plan.ProbeL1{Server: server, Prompt: prompt}
	began := r.Now()
	t.Do(probe)
	return probe.FoundAll, r.Since(began), probe.Err
}

// leafChunks returns, sorted, the chunks that are not the parent of another chunk in all.
func (r *repair) leafChunks(all survivorsByChunk) (leaves []chunkRef) {
	isParent := map[chunkRef]bool{}
	for chunk := range all {
		info, _ := r.Directory.Prefixes().Lookup([]byte(chunk.hash))
		chunk.hash = string(info.Parent)
		isParent[chunk] = true
	}
	for chunk := range all {
		if !isParent[chunk] {
			leaves = append(leaves, chunk)
		}
	}
	slices.SortFunc(leaves, compareChunks)
	return leaves
}

// promptEndingIn rebuilds a prompt from the prefix store, and returns it with its chunks in order. known is false if
// the store lacks a part of it, or if it exceeds maxProbeTokens.
func (r *repair) promptEndingIn(last chunkRef) (prompt plan.Prompt, chain []chunkRef, known bool) {
	store := r.Directory.Prefixes()
	chunkSize := r.Directory.ChunkSize()
	for chunk := last; chunk.hash != ""; {
		info, _ := store.Lookup([]byte(chunk.hash))
		complete := chunkSize > 0 && int64(info.NumTokens) == chunkSize
		if !info.ParentKnown || !complete || int64(len(chain))*chunkSize >= maxProbeTokens {
			return plan.Prompt{}, nil, false
		}
		chain = append(chain, chunk)
		chunk.hash = string(info.Parent)
	}
	slices.Reverse(chain)

	prompt = plan.Prompt{Model: last.Model, Salt: last.Salt, Tags: last.Tags, WorldSize: last.worldSize}
	var ids []uint32
	for _, chunk := range chain {
		ids, known = store.AppendTokens(ids[:0], []byte(chunk.hash))
		if !known {
			return plan.Prompt{}, nil, false
		}
		for _, id := range ids {
			prompt.Tokens = append(prompt.Tokens, int64(id))
		}
	}
	return prompt, chain, true
}
