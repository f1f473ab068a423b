package mpfsm

import (
	"iter"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// blockVolatile is the kind of the snapshot blocks that name the volatile L2 adapters. They need format level 7.
const blockVolatile = 23

// volatileAdapters is the Cursor.Volatile of one server.
type volatileAdapters struct {
	server string
	types  []string
}

// volatileSection lists the servers that have volatile adapters, sorted by ID.
var volatileSection = optionalSection{
	kind: blockVolatile,
	blocks: func(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
		var all []volatileAdapters
		for i := range w.Cursors {
			if stream := &w.Cursors[i]; len(stream.Volatile) > 0 {
				all = append(all, volatileAdapters{server: stream.Instance, types: stream.Volatile})
			}
		}
		return func(yield func(func(*codec.Fields)) bool) {
			for block := range slices.Chunk(all, perBlock) {
				if !yield(func(f *codec.Fields) { volatileFields(f, &block) }) {
					return
				}
			}
		}
	},
	read: func(f *codec.Fields, w *directory.FullState) {
		var block []volatileAdapters
		volatileFields(f, &block)
		for _, adapters := range block {
			i, found := slices.BinarySearchFunc(w.Cursors, adapters.server, func(c directory.Cursor, id string) int {
				return strings.Compare(c.Instance, id)
			})
			f.Require(found, "volatile adapters of %q, which has no stream", adapters.server)
			if found {
				w.Cursors[i].Volatile = adapters.types
			}
		}
	},
}

func volatileFields(f *codec.Fields, all *[]volatileAdapters) {
	codec.List(f, "servers with volatile adapters", 2, all, func(adapters *volatileAdapters) {
		f.Name("server", &adapters.server)
		codec.List(f, "volatile adapters", 1, &adapters.types, func(name *string) { f.Name("adapter", name) })
	})
}
