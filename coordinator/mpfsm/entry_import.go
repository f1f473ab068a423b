package mpfsm

import (
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// checkpointImport is the entry for one step of importing a checkpoint of LMCache's coordinator.
type checkpointImport struct{ directory.CheckpointImport }

// EncodeCheckpointImport returns the entry for one step of a checkpoint import. The entry must not exceed
// fsm.MaxEntry. Use EventsSize and CursorSize to estimate its size.
func EncodeCheckpointImport(w directory.CheckpointImport) []byte {
	return encode(TypeCheckpointImport, oldestVersionFor(w.Batches...), &checkpointImport{w})
}

// CursorSize returns an upper bound for the encoded size of an event stream's cursor, in bytes.
func CursorSize(c *directory.Cursor) int {
	n := 160 + len(c.Instance) + 40*len(c.Holes) + 10*len(c.Ended)
	for _, d := range c.Capacities {
		n += 16 + len(d.Backend)
	}
	return n
}

func (w *checkpointImport) fields(f *codec.Fields) {
	f.Name("source", &w.Source)
	f.Count("step", &w.Step)
	f.Flags(&w.Last)
	f.Require(strings.HasPrefix(w.Source, directory.ImportSourcePrefix),
		"source %q, want one that begins with %q", w.Source, directory.ImportSourcePrefix)
	codec.List(f, "streams", 14, &w.Cursors, func(c *directory.Cursor) { cursorFields(f, c) })
	codec.List(f, "quotas", 2, &w.Quotas, func(q *directory.Quota) { (*quota)(q).fields(f) })
	f.Count("default quota", &w.DefaultQuota)
	batchListFields(f, &w.Batches)
	for i := range w.Batches {
		t := w.Batches[i].Type
		f.Require(t == directory.Store || t == directory.Access, "batch of type %d in a warm start", t)
	}
}

func (w *checkpointImport) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.ImportCheckpoint(&w.CheckpointImport), int64Fields)
}

// DecodeCheckpointImport decodes the result of an import step: the number of the step that the state expects next.
func DecodeCheckpointImport(result any) (next int64, err error) {
	return decodeResult(result, int64Fields)
}
