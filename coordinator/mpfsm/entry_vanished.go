package mpfsm

import (
	"iter"
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/vanished"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// This file holds the entry and the snapshot blocks that record vanished servers. They need format level 6.

const (
	typeVanished  = fsm.TypePlane + 34
	blockVanished = 20
)

// changeVanished is the entry that expires servers as vanished, and removes the records of others.
type changeVanished struct{ vanished.Change }

// EncodeVanished returns the log entry for a change of the vanished servers. One entry holds 10,000 servers.
func EncodeVanished(change vanished.Change) []byte {
	return encode(typeVanished, version6, &changeVanished{change})
}

func (e *changeVanished) fields(f *codec.Fields) {
	f.Require(f.Version >= version6, "a change of the vanished servers of version %d", f.Version)
	codec.List(f, "timeouts", 9, &e.Add, func(t *vanished.Timeout) {
		f.Fixed(&t.RegistrationID)
		codec.Ints(f, &t.LastSeen)
	})
	codec.List(f, "ended records", 8, &e.Remove, f.Fixed)
	codec.Ints(f, &e.At)
}

func (e *changeVanished) apply(d *directory.Directory) fsm.PlaneResult {
	d.ChangeVanished(e.Change)
	return nil
}

// vanishedSection has the records of the vanished servers, oldest first.
var vanishedSection = optionalSection{
	kind: blockVanished,
	blocks: func(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
		return func(yield func(func(*codec.Fields)) bool) {
			for records := range slices.Chunk(w.Vanished, perBlock) {
				if !yield(func(f *codec.Fields) { vanishedFields(f, &records) }) {
					return
				}
			}
		}
	},
	read: func(f *codec.Fields, w *directory.FullState) { vanishedFields(f, &w.Vanished) },
}

func vanishedFields(f *codec.Fields, records *[]vanished.Server) {
	codec.List(f, "vanished servers", 12, records, func(s *vanished.Server) {
		f.Name("server", &s.ID)
		f.String("address", math.MaxInt16, &s.Address) // With its port, an address can be longer than a name.
		f.Fixed(&s.RegistrationID)
		codec.Ints(f, &s.RegisteredAt, &s.LastSeen)
	})
}
