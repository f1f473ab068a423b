package executor

import (
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// evict reports that a worker has removed a chunk.
func (w *world) evict(instance string, rank int64, location string, key registry.Key) {
	w.t.Helper()
	b := fsm.NewBatch(registry.SessionID{1})
	b.Ops(registry.Ops{Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: instance, Worker: rank},
		Location: location}, Keys: []registry.Key{key}, Evict: registry.Bitmap{1}, At: 1})
	w.log.Commit(w.t, b.Encode(w.nextBatch(), 1))
}

// A response of 0 tokens is an error if the index lists chunks that the command should have acted on.
func TestDo_NoEffect(t *testing.T) {
	for _, tt := range []struct {
		kind       registry.CommandKind
		location   string
		wantDetail string // "" for success
	}{
		{registry.CommandClear, cpu, "pinned"},
		{registry.CommandClear, disk, "can clear only LocalCPUBackend"},
		{registry.CommandPin, cpu, "see its log"},
		{registry.CommandMove, cpu, "see its log"},
		{registry.CommandCompress, cpu, `not "CacheGen"`},
		{registry.CommandDecompress, cpu, `not "CacheGen"`},
		{registry.CommandPin, disk, ""},
		{registry.CommandMove, disk, ""},
		{registry.CommandCompress, disk, ""},
	} {
		simulated(t, Options{KeysOf: keysOf}, func(t *testing.T, w *world) {
			w.fleet("a", say(0))
			w.fleet("b", silence)
			w.admit("a", 0, cpu, 4)   // the prompt's first chunk
			w.admit("a", 0, disk, 99) // another prompt
			c := moveOf("a", "b", 8)
			c.Kind, c.Source.Location, c.Method = tt.kind, tt.location, "CacheGen"
			ev, err := w.exec.Do(within(t, wait), c)
			if tt.wantDetail == "" {
				if err != nil {
					t.Errorf("%s in %s: got %v, want success", tt.kind, tt.location, err)
				}
			} else if err == nil || Cause(ev.Cause) != CauseNoEffect || !strings.Contains(ev.Detail, tt.wantDetail) {
				t.Errorf("%s in %s: got %+v, %v, want no_effect with %q", tt.kind, tt.location, ev, err, tt.wantDetail)
			}
		})
	}
}

// Clearing an empty cache succeeds, even if the index is briefly out of step with the worker.
func TestDo_ClearOfEmptyCache(t *testing.T) {
	simulated(t, Options{}, func(t *testing.T, w *world) {
		w.fleet("evicted", say(0))
		w.admit("evicted", 0, cpu, 4)
		time.AfterFunc(time.Second, func() { w.evict("evicted", 0, cpu, 4) })
		w.fleet("refilled", func(m lmcache.Message) []byte {
			w.admit("refilled", 0, cpu, 4)
			return say(0)(m)
		})
		for _, instance := range []string{"evicted", "refilled"} {
			if _, err := w.exec.Do(within(t, wait), clearOf(instance)); err != nil {
				t.Errorf("%s: got %v, want success", instance, err)
			}
		}
	})
}
