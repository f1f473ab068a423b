package mpfsm

import (
	"iter"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// blockRestored is the kind of the snapshot block that lists the unverified servers.
const blockRestored = 10

// restoredSection has one block as long as a restored cluster waits for contact or has unverified servers.
var restoredSection = optionalSection{
	kind: blockRestored,
	blocks: func(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
		return func(yield func(func(*codec.Fields)) bool) {
			if w.Restored.AwaitingContact || len(w.Restored.Unverified) > 0 {
				yield(func(f *codec.Fields) { restoredFields(f, w) })
			}
		}
	},
	read: restoredFields,
}

func restoredFields(f *codec.Fields, w *directory.FullState) {
	f.Flags(&w.Restored.AwaitingContact)
	codec.List(f, "unverified servers", 8, &w.Restored.Unverified, f.Fixed)
}
