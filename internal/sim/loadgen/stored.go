package loadgen

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"io"
	"net/http"
	"net/http/httputil"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

// StoredPrompts are prompts that an MP server has stored in L1 and L2.
type StoredPrompts struct {
	Prompts []*Prompt
	path    string
	ranks   int
}

// newStoredPrompts creates prompts whose lookup requests go to path.
func newStoredPrompts(seed uint64, prompts, size int, path string, ranks int) *StoredPrompts {
	// The body of a request is prefix, the token IDs, and suffix.
	const prefix = `{"token_ids":[`
	suffix := fmt.Sprintf(`],"model_name":%q`, model)
	if path != pathQuery {
		suffix += fmt.Sprintf(`,"world_size":%d`, ranks)
	}
	suffix += "}"
	return &StoredPrompts{Prompts: newPrompts(seed, prompts, size, path, prefix, suffix), path: path, ranks: ranks}
}

// pathQuery is the route that routers query.
const pathQuery = "/query"

// Pack re-encodes the requests in MessagePack, as vllm-router sends them. The prompts must be for POST /query.
func (all *StoredPrompts) Pack() {
	for _, p := range all.Prompts {
		var ids []byte
		for _, t := range p.Tokens {
			ids = binary.LittleEndian.AppendUint32(ids, uint32(t))
		}
		body, err := msgpack.Marshal(map[string]any{"model": model, "block_size": blockSize, "token_ids": ids})
		if err != nil {
			panic("bug: msgpack: " + err.Error())
		}
		p.contentType = "application/msgpack"
		p.body = body
	}
}

// StorePrompts generates prompts, and reports them to the first replica as an MP server would, for all ranks of an
// engine. path is the route on which they will be looked up: /directory/lookup, /directory/match or /query.
func (l *Lookups) StorePrompts(ctx context.Context, name, path string, seed uint64,
	prompts, size, ranks int) (*StoredPrompts, error) {
	all := newStoredPrompts(seed, prompts, size, path, ranks)
	hasher, err := tokens.New(tokens.Blake3, chunkSize)
	if err != nil {
		return nil, err
	}
	s := &Stores{Credentials: l.Credentials, URLs: l.URLs, Name: name, Ranks: ranks}
	r, err := s.reporter(ctx, 0)
	if err != nil {
		return nil, err
	}
	defer r.conn.Close()
	for _, p := range all.Prompts {
		ids := make([]uint32, len(p.Tokens))
		for i, t := range p.Tokens {
			ids[i] = uint32(t)
		}
		hexHashes := hex.AppendEncode(nil, hasher.Hashes(nil, ids))
		numChunks := len(p.Tokens) / chunkSize
		r.entries = r.entries[:0]
		for rank := range ranks {
			for i := range numChunks {
				hashLen := len(hexHashes) / numChunks
				r.entries = s.entry(r.entries, hexHashes[i*hashLen:][:hashLen], rank, []byte("[]"), i)
			}
		}
		r.entries = bytes.TrimSuffix(r.entries, []byte(","))
		if err := r.report(); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// LearnStored is Learn for prompts of MP servers.
func (l *Lookups) LearnStored(ctx context.Context, all *StoredPrompts, limit time.Duration) error {
	return l.learn(ctx, all.Prompts, limit, func(p *Prompt, status int, response []byte) error {
		p.layout = bytes.Clone(response)
		if all.path != pathQuery && status == http.StatusOK && response[0] != '{' { // The response is chunked.
			response, _ = io.ReadAll(httputil.NewChunkedReader(bytes.NewReader(response)))
		}
		numChunks := len(p.Tokens) / chunkSize
		found := all.chunksFound(response, numChunks)
		if status != http.StatusOK || found != numChunks {
			return fmt.Errorf("a lookup of a stored prompt of %d chunks returned status %d and %d chunks: %.200s",
				numChunks, status, found, response)
		}
		return nil
	})
}

// chunksFound returns how many of a prompt's chunks a lookup has found. On the routes that respond with a prefix
// length, anything less than a full match counts as 0.
func (all *StoredPrompts) chunksFound(response []byte, numChunks int) int {
	if all.path == "/directory/lookup" {
		return bytes.Count(response, []byte(`"tier":"l2"`)) / all.ranks
	}
	numTokens := numChunks * chunkSize
	fullMatchJSON := fmt.Appendf(nil, `"tiers":{"l1":%d,"l2":%d}`, numTokens, numTokens)
	if all.path == pathQuery {
		fullMatchJSON = fmt.Appendf(nil, `"longest_matched":%d,`, numTokens)
	}
	const msgpackUint32 = "\xce"
	fullMatchMsgpack := binary.BigEndian.AppendUint32([]byte("longest_matched"+msgpackUint32), uint32(numTokens))
	if bytes.Contains(response, fullMatchJSON) || bytes.Contains(response, fullMatchMsgpack) {
		return numChunks
	}
	return 0
}
