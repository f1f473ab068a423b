package mpfsm

import (
	"iter"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
	"github.com/kvctrl/kvctrl/fsm/companion"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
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

// UseCompanion implements fsm.PlaneState. The snapshot then refers to the prefix store's file for token IDs.
func (s *captured) UseCompanion() companion.Writer {
	store := s.prefixes
	if !s.fullState().PrefixStoreOnly || !store.IsDurable() {
		return nil
	}
	s.prefixes = nil
	return store.WriteCheckpoint
}

// LoadCompanion implements fsm.PlaneLoader.
func (l *loader) LoadCompanion(snapshot string) error {
	return l.target.Prefixes().LoadCheckpoint(snapshot)
}
