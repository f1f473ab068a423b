package coordinator

import (
	"iter"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/prefixstore"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/internal/osutil/sidecar"
)

const (
	// blockPrefixStore is the kind of the snapshot block that marks a migrated state. In such a state, only the prefix
	// store holds token IDs.
	blockPrefixStore = 11
	// blockPrefixes is the kind of the blocks with the content of the prefix store. They follow blockPrefixStore. They
	// differ between replicas, and the digest does not cover them.
	blockPrefixes = prefixstore.BlockKind
)

// prefixStoreSection has one block from the first events entry of format level 4 on.
var prefixStoreSection = optionalSection{
	kind: blockPrefixStore,
	blocks: func(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
		return func(yield func(func(*codec.Fields)) bool) {
			if w.PrefixStoreOnly {
				yield(func(f *codec.Fields) { prefixStoreFields(f, w) })
			}
		}
	},
	read: prefixStoreFields,
}

func prefixStoreFields(f *codec.Fields, w *directory.FullState) { f.Flags(&w.PrefixStoreOnly) }

var (
	_ sidecar.State  = (*captured)(nil)
	_ sidecar.Loader = (*loader)(nil)
)

// UseSidecar implements sidecar.State. The snapshot then refers to the prefix store's file for token IDs.
func (s *captured) UseSidecar() sidecar.Writer {
	store := s.prefixes
	if !s.fullState().PrefixStoreOnly || !store.IsDurable() {
		return nil
	}
	s.prefixes = nil
	return store.WriteCheckpoint
}

// LoadSidecar implements sidecar.Loader.
func (l *loader) LoadSidecar(snapshot string) error {
	return l.target.Prefixes().LoadCheckpoint(snapshot)
}
