package heal

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// late is how long the events about a chunk may take until they are applied.
	late = 10 * time.Second
	// few is the part of a pool, one of so many, that is removed though not all servers that have
	// the pool could be asked.
	few = 10
)

// unlisted returns a server of a shared pool that has keys which were not listed so far, or nil.
// LMCache names a pool by its type only, so servers with different buckets seem to share one. The
// error says that too few servers can be asked to remove what is missing.
//
// The first page of each is enough: a key there that no event has changed since the repair began is
// in another bucket, or its events are lost.
func (r *repair) unlisted(ctx context.Context) (*directory.Server, error) {
	if r.Instance != "" {
		return nil, nil
	}
	type more struct {
		from *directory.Server
		chunks.Key
	}
	var unknown []more
	unasked := r.opts.Directory.Away(r.Pool)
	for _, s := range r.opts.Directory.Mounting(r.Pool) {
		if slices.Contains(r.asked, s.ID) {
			continue
		}
		p, err := r.page(ctx, s, "", pageSize)
		if err != nil {
			unasked++
			continue
		}
		for _, k := range p.Entries {
			if !r.lists(k.Key) {
				unknown = append(unknown, more{&s, k.Key})
			}
		}
		if !backoff.For(ctx, pagePause) {
			return nil, ctx.Err()
		}
	}
	if len(unknown) > 0 && !backoff.For(ctx, late) {
		return nil, ctx.Err()
	}
	for _, k := range unknown {
		if !r.opts.Directory.Changed(k.Hash) {
			return k.from, nil
		}
	}
	if known, missing := r.missing(func(chunks.Key) {}); unasked > 0 && missing*few > known {
		return nil, fmt.Errorf("%d of %d indexed keys are missing from the listing, but %d unreachable servers "+
			"may store them in another bucket, so no keys are removed", missing, known, unasked)
	}
	return nil, nil
}

// missing calls do for all keys that are known in the pool, but neither listed nor changed since,
// and counts them, and those that are known. A key's hash is valid until do returns.
func (r *repair) missing(do func(chunks.Key)) (known, missing int) {
	d := r.opts.Directory
	d.Chunks().Walk(r.Holder(), func(k chunks.Key) {
		if known++; !r.lists(k) && !d.Changed(k.Hash) {
			missing++
			do(k)
		}
	})
	return known, missing
}

// lists reports whether a key was listed. They must be sorted.
func (r *repair) lists(k chunks.Key) bool {
	_, there := slices.BinarySearch(r.listed, r.sum(k))
	return there
}
