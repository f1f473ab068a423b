package coordinator

import (
	"iter"
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/vanished"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// This file holds the entry and the snapshot blocks that record vanished servers. They need format level 6.

const (
	typeVanished  = vanished.EntryType
	blockVanished = 20
)

// changeVanished is the entry that expires servers as vanished, and removes the records of others.
type changeVanished struct{ change vanished.Change }

func (e *changeVanished) fields(f *codec.Fields) { e.change.Fields(f) }

func (e *changeVanished) apply(d *directory.Directory) fsm.PlaneResult {
	vanished.In(d).Apply(e.change)
	return nil
}

// vanishedSection has the records of the vanished servers, oldest first.
var vanishedSection = optionalSection{
	kind: blockVanished,
	blocks: func(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
		return func(yield func(func(*codec.Fields)) bool) {
			for records := range slices.Chunk(*vanished.InSnapshot(w), perBlock) {
				if !yield(func(f *codec.Fields) { vanishedFields(f, &records) }) {
					return
				}
			}
		}
	},
	read: func(f *codec.Fields, w *directory.FullState) { vanishedFields(f, vanished.InSnapshot(w)) },
}

func vanishedFields(f *codec.Fields, records *[]vanished.Server) {
	codec.List(f, "vanished servers", 12, records, func(s *vanished.Server) {
		f.Name("server", &s.ID)
		f.String("address", math.MaxInt16, &s.Address) // With its port, an address can be longer than a name.
		f.Fixed(&s.RegistrationID)
		codec.Ints(f, &s.RegisteredAt, &s.LastSeen)
	})
}
