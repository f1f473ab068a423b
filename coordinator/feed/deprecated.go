package feed

import (
	"context"

	"github.com/kvctrl/kvctrl/coordinator/internal/prefixstore"
)

// Texts is a view of the directory's prefix store. It holds no data of its own.
//
// Deprecated: use Feed.FollowPlacements and Feed.TokenIDs.
type Texts struct{ store *prefixstore.Store }

// Texts returns a view of the directory's prefix store. The error is always nil.
//
// Deprecated: use Feed.FollowPlacements and Feed.TokenIDs.
func (f *Feed) Texts() (*Texts, error) { return &Texts{f.directory.Prefixes()}, nil }

// Read makes the store resolve the parents that are still unknown.
func (t *Texts) Read(ctx context.Context) { t.store.ResolveOrphans(ctx) }

// Parent returns the hash of the preceding chunk, or "" for the first chunk of a prompt. known is false if the
// token IDs or the parent of the chunk are unknown.
func (t *Texts) Parent(hash string) (parent string, known bool) {
	info, found := t.store.Lookup([]byte(hash))
	return string(info.Parent), found && info.ParentKnown
}

// Append appends the token IDs of a chunk. It appends nothing if they are not available.
func (t *Texts) Append(dst []uint32, hash string) []uint32 {
	dst, _ = t.store.AppendTokens(dst, []byte(hash))
	return dst
}
