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
	// maxProbesPerStep limits the prefetch requests that one iteration of an L1 repair sends to verify that prompts are
	// in the server's L1.
	maxProbesPerStep = 8
	// maxProbeTokens is the maximum number of tokens in a prompt whose presence in an MP server's L1 a repair verifies
	// with a prefetch request.
	maxProbeTokens = 1 << 20
)

// chunkRef identifies a chunk with all of its keys, one per rank (GPU worker) and object group (kind of model layer).
// An L1 repair uses it to group the keys that one prefetch request verifies.
type chunkRef struct {
	// Space is the chunk's model, cache salt (tenant) and tags.
	chunks.Space
	// worldSize is the number of ranks (GPU workers) of the engine that stored the chunk.
	worldSize int64
	// hash is the chunk hash as raw bytes, not in hexadecimal.
	hash string
}

// chunkOf returns the chunk to which an L1 key belongs, so that the keys of all ranks (GPU workers) and layer groups of
// a chunk give the same result. The world size (the number of ranks) is in bits 24 to 31 of the key's rank.
func chunkOf(key *chunks.Key) chunkRef {
	return chunkRef{Space: key.Space(), worldSize: key.Rank >> 24 & 0xff, hash: string(key.Hash)}
}

// probeSurvivors sends prefetch requests to the server to verify c.survivors, the keys presumed to be in its L1
// although they had no store event since the repair last started over. It sets foundAt on the keys of each prompt that
// the server finds completely. It probes only keys that the index lists, skips prompts whose token IDs are unknown, and
// sends at most maxProbesPerStep requests per call. It does nothing if c.maxSurvivors, the upper bound on the number of
// such keys in L1, exceeds the number of indexed keys in c.survivors, because verifying those could not complete the
// repair.
//
// It returns the error of the first failed request. The keys of a prompt's last chunk are marked as probed, and the
// prompt is probed again only after a failure other than a rejection by the server.
func (r *l1Repair) probeSurvivors(ctx context.Context, server directory.Server, c residencyInference) error {
	indexed, _ := r.partitionSurvivorsByIndexed(c)
	if c.maxSurvivors > int64(len(indexed)) {
		return nil
	}
	unverified := map[chunkRef][]*survivorCandidate{}
	for _, survivor := range indexed {
		if !survivor.probed && survivor.foundAt.IsZero() {
			chunk := chunkOf(&survivor.key)
			unverified[chunk] = append(unverified[chunk], survivor)
		}
	}

	probes := 0
	for _, last := range r.leafChunks(unverified) {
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

// leafChunks returns the chunks in all that are not the parent (preceding chunk) of another chunk in all, in no
// particular order. Each of them ends a prompt whose presence in the server's L1 a prefetch request may verify. Only
// the keys of the map are used.
func (r *l1Repair) leafChunks(all map[chunkRef][]*survivorCandidate) (last []chunkRef) {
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

// promptEndingIn reconstructs the prompt that ends in the chunk last, for a prefetch request that verifies that the
// prompt is in the server's L1. It reads the prefix store, which holds each chunk's token IDs and parent (preceding
// chunk). chain holds the prompt's chunks, first to last. known is false if the chunk size is unknown, if a chunk does
// not have that many tokens, if its parent or token IDs are unknown, or if the prompt exceeds maxProbeTokens.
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
