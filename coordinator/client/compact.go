package client

import (
	"context"
	"encoding/binary"
	"encoding/hex"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// CompactPrompt is a Prompt that takes about three bytes per token instead of eight, for a command that may have to
// wait for its server.
type CompactPrompt struct {
	prompt plan.Prompt // without its tokens
	count  int
	tokens []byte // varints
	// hashes names the chunks instead, if width is not 0.
	hashes []byte
	width  int
}

// Compact returns the compact form of a prompt, which does not refer to its tokens.
func Compact(p plan.Prompt) CompactPrompt {
	compact := CompactPrompt{prompt: p, count: len(p.Tokens), tokens: make([]byte, 0, 3*len(p.Tokens))}
	compact.prompt.Tokens = nil
	for _, id := range p.Tokens {
		compact.tokens = binary.AppendUvarint(compact.tokens, uint64(id))
	}
	return compact
}

// Expand returns the original prompt. Its tokens are never nil.
func (p CompactPrompt) Expand() plan.Prompt {
	prompt := p.prompt
	rest := p.tokens
	prompt.Tokens = make([]int64, p.count)
	for i := range prompt.Tokens {
		id, size := binary.Uvarint(rest)
		prompt.Tokens[i] = int64(id)
		rest = rest[size:]
	}
	return prompt
}

// WithTags returns the prompt with other tags.
func (p CompactPrompt) WithTags(tags chunks.Tags) CompactPrompt {
	p.prompt.Tags = tags
	return p
}

// WithChunks returns a prompt that names its chunks by their concatenated hashes. Only servers of LMCache 0.5.9 and
// later can prefetch it.
func (p CompactPrompt) WithChunks(hashes []byte, width int) CompactPrompt {
	p.hashes, p.width = hashes, width
	return p
}

// body returns the body of a prefetch. One key of a chunk stands for all of its ranks.
func (p CompactPrompt) body() any {
	if p.width == 0 {
		return p.Expand()
	}
	var keys []objectKey
	for hash := range slices.Chunk(p.hashes, p.width) {
		keys = append(keys, objectKey{
			Hash: hex.EncodeToString(hash), Model: p.prompt.Model, Rank: chunks.KVRank(int(p.prompt.WorldSize), 0),
			Salt: p.prompt.Salt, Tags: p.prompt.Tags,
		})
	}
	return map[string]any{"keys": keys}
}

// Prefetch is like Client.Prefetch, but expands the prompt only when the request has a slot.
func (p CompactPrompt) Prefetch(ctx context.Context, c *Client, server directory.Server) (Submitted, error) {
	p.prompt.Model, p.prompt.Tags = chunks.ToServer(p.prompt.Model, p.prompt.Tags)
	return c.submitPrefetch(ctx, server, p)
}
