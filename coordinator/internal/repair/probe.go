package repair

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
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
	chunks.Space
	worldSize int64
	hash      string // raw bytes
}

func chunkOf(key *chunks.Key) chunkRef {
	return chunkRef{Space: key.Space(), worldSize: key.Rank >> 24 & 0xff, hash: string(key.Hash)}
}

func compareChunks(a, b chunkRef) int {
	return cmp.Or(cmp.Compare(a.hash, b.hash), cmp.Compare(a.Model, b.Model), cmp.Compare(a.Salt, b.Salt),
		cmp.Compare(a.Tags, b.Tags), cmp.Compare(a.worldSize, b.worldSize))
}

// probing is the state of the probes of one iteration.
type probing struct {
	server     directory.Server
	unverified map[chunkRef][]*candidate
	leaves     []chunkRef // the last chunks of the prompts that remain to be probed
	sent       int
	done       func(error)
}

// probeSurvivors prefetches the prompts of the presumed survivors that the index lists. It does nothing if verifying
// all of them could not complete the repair.
func (r *repair) probeSurvivors(server directory.Server, inferred inference, done func(error)) {
	indexed, _ := r.partitionSurvivors(inferred)
	if inferred.maxSurvivors > int64(len(indexed)) {
		done(nil)
		return
	}
	unverified := map[chunkRef][]*candidate{}
	for _, survivor := range indexed {
		if !survivor.probed && survivor.foundAt.IsZero() {
			chunk := chunkOf(&survivor.key)
			unverified[chunk] = append(unverified[chunk], survivor)
		}
	}
	r.probeNext(&probing{server: server, unverified: unverified, leaves: r.leafChunks(unverified), done: done})
}

// probeNext probes the next prompt whose token IDs are known. A prompt is probed again only after a failure other than
// a rejection.
func (r *repair) probeNext(p *probing) {
	// A probe loads a prompt that is not resident, and a drained server must not gain data.
	allowed := func() bool { return !r.Directory.Draining(r.id) }
	for len(p.leaves) > 0 && p.sent < maxProbesPerIteration && allowed() {
		last := p.leaves[0]
		p.leaves = p.leaves[1:]
		setProbed := func(probed bool) {
			for _, survivor := range p.unverified[last] {
				survivor.probed = probed
			}
		}
		setProbed(true)
		prompt, chain, known := r.promptEndingIn(last)
		if !known {
			continue
		}
		p.sent++
		probe := &plan.ProbeL1{Server: p.server, Prompt: prompt}
		r.request(probe, allowed, func(began time.Time) {
			switch {
			case r.Since(began) > slowSampleInterval:
				// The probe has kept its keys locked while no sample could show that, so evictions have skipped them.
				r.applyQueuedBatches()
				r.restartTracker()
				p.done(probe.Err)
				return
			case probe.Err != nil:
				setProbed(plan.FailureOf(probe.Err) == plan.Refused)
				p.done(fmt.Errorf("cannot verify a cached prompt with a prefetch: %w", probe.Err))
				return
			case probe.FoundAll:
				for _, chunk := range chain {
					for _, survivor := range p.unverified[chunk] {
						survivor.foundAt = r.Now()
					}
				}
			case !allowed():
				setProbed(false) // The drain may be cancelled.
			}
			r.probeNext(p)
		})
		return
	}
	p.done(nil)
}

// leafChunks returns, sorted, the chunks that are not the parent of another chunk in all.
func (r *repair) leafChunks(all map[chunkRef][]*candidate) (leaves []chunkRef) {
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
		if ids, known = store.AppendTokens(ids[:0], []byte(chunk.hash)); !known {
			return plan.Prompt{}, nil, false
		}
		for _, id := range ids {
			prompt.Tokens = append(prompt.Tokens, int64(id))
		}
	}
	return prompt, chain, true
}
