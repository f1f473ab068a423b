package coordinator

import (
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

type warm struct{ directory.Warm }

// EncodeWarm returns the entry that applies a step of a warm start. It must not become larger
// than fsm.MaxEntry. See EventsSize for its batches, and CursorSize.
func EncodeWarm(w directory.Warm) []byte { return encode(TypeWarm, versionOf(w.Batches...), &warm{w}) }

// CursorSize returns how much a cursor takes in an entry, at most.
func CursorSize(c *directory.Cursor) int {
	n := 160 + len(c.Instance) + 40*len(c.Holes) + 10*len(c.Ended)
	for _, d := range c.Capacities {
		n += 16 + len(d.Backend)
	}
	return n
}

func (w *warm) fields(f *codec.Fields) {
	f.Name("source", &w.Source)
	f.Count("step", &w.Step)
	f.Flags(&w.Last)
	f.Require(strings.HasPrefix(w.Source, directory.WarmSource),
		"source %q, want one that begins with %q", w.Source, directory.WarmSource)
	codec.List(f, "streams", 14, &w.Cursors, func(c *directory.Cursor) { cursor(f, c) })
	codec.List(f, "quotas", 2, &w.Quotas, func(q *directory.Quota) { (*quota)(q).fields(f) })
	f.Count("default quota", &w.DefaultQuota)
	batches(f, &w.Batches)
	for i := range w.Batches {
		t := w.Batches[i].Type
		f.Require(t == directory.Store || t == directory.Access, "batch of type %d in a warm start", t)
	}
}

func (w *warm) apply(d *directory.Directory) fsm.PlaneResult { return result(d.Warm(&w.Warm), number) }

// DecodeWarm reads the result of a step: which one is next (directory.Warm).
func DecodeWarm(result any) (next int64, err error) { return read(result, number) }
