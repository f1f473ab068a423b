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
	after := fmt.Sprintf(`],"model_name":%q`, model)
	if path != pathQuery {
		after += fmt.Sprintf(`,"world_size":%d`, ranks)
	}
	return &StoredPrompts{newPrompts(seed, prompts, size, path, `{"token_ids":[`, after+"}"), path, ranks}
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

// StorePrompts makes an MP server report prompts to the first replica, with all ranks of an engine. They are for POST
// path: /directory/lookup, /directory/match or /query.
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
		digits := hex.AppendEncode(nil, hasher.Hashes(nil, ids))
		n := len(p.Tokens) / chunkSize
		r.entries = r.entries[:0]
		for rank := range ranks {
			for i := range n {
				r.entries = s.entry(r.entries, digits[i*len(digits)/n:(i+1)*len(digits)/n], rank, []byte("[]"), i)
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
		n := len(p.Tokens) / chunkSize
		found := 0
		whole := fmt.Appendf(nil, `"tiers":{"l1":%d,"l2":%d}`, n*chunkSize, n*chunkSize)
		if all.path == pathQuery {
			whole = fmt.Appendf(nil, `"longest_matched":%d,`, n*chunkSize)
		}
		switch {
		case all.path == "/directory/lookup":
			found = bytes.Count(response, []byte(`"tier":"l2"`)) / all.ranks
		case bytes.Contains(response, whole),
			bytes.Contains(response, binary.BigEndian.AppendUint32([]byte("longest_matched\xce"), uint32(n*chunkSize))):
			found = n
		}
		if status != http.StatusOK || found != n {
			return fmt.Errorf("a lookup of a stored prompt of %d chunks returned status %d and %d chunks: %.200s",
				n, status, found, response)
		}
		return nil
	})
}
