package servers

import (
	"context"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// TokenReader provides the token IDs and the parent of a chunk, by chunk hash. A chunk's parent is the chunk that
// precedes it in the prompt. Drains and warm-ups use a TokenReader to reconstruct the prompts that they prefetch.
type TokenReader interface {
	// Read refreshes the reader, so that Parent and Append reflect the current directory. It returns no data. If ctx
	// ends during the call, the reader must be discarded.
	Read(ctx context.Context)
	// Parent returns the hash of the preceding chunk, or "" for the first chunk of a prompt. known is
	// false if the token IDs or the parent of the chunk are unknown.
	Parent(hash string) (parent string, known bool)
	// Append appends the token IDs of the chunk with the given hash to dst and returns the extended slice. Call it
	// only for a chunk that Parent reports as known.
	Append(dst []uint32, hash string) []uint32
}

// maxParentSearch limits how long one pass of a job searches for token IDs and parents.
const maxParentSearch = 20 * time.Second

// resolveParents performs a plan.ResolveParents.
func (c *Commander) resolveParents(ctx context.Context, a *plan.ResolveParents) {
	if custom, ok := c.jobs.env.Tokens.(*customTokens); ok {
		a.Err = custom.refresh(ctx)
		return
	}
	ctx, cancel := context.WithTimeout(ctx, maxParentSearch)
	defer cancel()
	if a.Fetch {
		c.opts.Directory.Prefixes().FetchMissing(ctx)
	}
	c.opts.Directory.Prefixes().ResolveOrphans(ctx)
}

// customTokens shares the TokenReader of Options.Texts among all jobs, and serializes the calls to it.
type customTokens struct {
	open func() (TokenReader, error)

	mu     sync.Mutex
	reader TokenReader // nil until the first refresh, and after an interrupted one
}

func (t *customTokens) refresh(ctx context.Context) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.reader == nil {
		reader, err := t.open()
		if err != nil {
			return err
		}
		t.reader = reader
	}
	t.reader.Read(ctx)
	if ctx.Err() != nil {
		t.reader = nil
	}
	return ctx.Err()
}

// Parent implements jobs.Tokens.
func (t *customTokens) Parent(hash string) (parent string, known bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.reader == nil {
		return "", false
	}
	return t.reader.Parent(hash)
}

// Append implements jobs.Tokens.
func (t *customTokens) Append(dst []uint32, hash string) []uint32 {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.reader == nil {
		return dst
	}
	return t.reader.Append(dst, hash)
}
