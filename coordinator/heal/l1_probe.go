package heal

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
)

// Some prompts are accessed constantly but never stored or deleted. Both a resident system prompt and a prompt that
// only the GPU holds produce this pattern. If the key count cannot distinguish them, a prefetch can: it finds a
// resident prompt without loading anything.

const (
	maxProbesPerStep = 8
	// maxProbeTokens limits the length of a probed prompt.
	maxProbeTokens = 1 << 20
)

// chunkRef identifies a chunk with all of its ranks and object groups.
type chunkRef struct {
	chunks.Space
	worldSize int64
	hash      string
}

func chunkOf(key *chunks.Key) chunkRef {
	return chunkRef{Space: key.Space(), worldSize: key.Rank >> 24 & 0xff, hash: string(key.Hash)}
}

// probeSurvivors prefetches the prompts of possible survivors, each at most once. It probes only keys that
// the index lists, and only if verifying them can account for all survivors.
func (r *l1Repair) probeSurvivors(ctx context.Context, server directory.Server, c l1Conclusion) error {
	indexed, _ := r.splitSurvivors(c)
	if c.maxSurvivors > int64(len(indexed)) {
		return nil
	}
	unverified := map[chunkRef][]*candidate{}
	for _, survivor := range indexed {
		if !survivor.probed && survivor.foundAt.IsZero() {
			chunk := chunkOf(&survivor.key)
			unverified[chunk] = append(unverified[chunk], survivor)
		}
	}

	probes := 0
	for _, last := range r.lastChunks(unverified) {
		if probes == maxProbesPerStep {
			break
		}
		for _, survivor := range unverified[last] {
			survivor.probed = true
		}
		prompt, chain, known := r.promptEndingIn(last)
		if !known {
			continue
		}
		probes++
		foundAll := false
		err := r.withRequestSlot(ctx, func() (err error) {
			foundAll, err = r.opts.L1Servers.ProbeL1(ctx, server, prompt)
			return err
		})
		if err != nil {
			for _, survivor := range unverified[last] {
				survivor.probed = servers.Refuses(err, "") // Retry unless the server has rejected the request.
			}
			return fmt.Errorf("cannot verify a cached prompt with a prefetch: %w", err)
		}
		if !foundAll {
			continue
		}
		for _, chunk := range chain {
			for _, survivor := range unverified[chunk] {
				survivor.foundAt = time.Now()
			}
		}
	}
	return nil
}

// lastChunks returns the chunks that are not the parent of another one of them.
func (r *l1Repair) lastChunks(all map[chunkRef][]*candidate) (last []chunkRef) {
	isParent := map[chunkRef]bool{}
	for chunk := range all {
		info, _ := r.directory.Prefixes().Lookup([]byte(chunk.hash))
		chunk.hash = string(info.Parent)
		isParent[chunk] = true
	}
	for chunk := range all {
		if !isParent[chunk] {
			last = append(last, chunk)
		}
	}
	return last
}

// promptEndingIn returns the prompt whose last chunk is given, and all of its chunks. known is false if the
// prefix store lacks any of their token IDs.
func (r *l1Repair) promptEndingIn(last chunkRef) (prompt servers.Prompt, chain []chunkRef, known bool) {
	store := r.directory.Prefixes()
	chunkSize := r.directory.ChunkSize()
	for chunk := last; chunk.hash != ""; {
		info, _ := store.Lookup([]byte(chunk.hash))
		complete := chunkSize > 0 && int64(info.NumTokens) == chunkSize
		if !info.ParentKnown || !complete || int64(len(chain))*chunkSize >= maxProbeTokens {
			return servers.Prompt{}, nil, false
		}
		chain = append(chain, chunk)
		chunk.hash = string(info.Parent)
	}
	slices.Reverse(chain)

	prompt = servers.Prompt{Model: last.Model, Salt: last.Salt, Tags: last.Tags, WorldSize: last.worldSize}
	var ids []uint32
	for _, chunk := range chain {
		if ids, known = store.AppendTokens(ids[:0], []byte(chunk.hash)); !known {
			return servers.Prompt{}, nil, false
		}
		for _, id := range ids {
			prompt.Tokens = append(prompt.Tokens, int64(id))
		}
	}
	return prompt, chain, true
}
