package executor

import (
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

func TestClear(t *testing.T) {
	for _, name := range []string{"a", "old-a"} {
		withFleet(t, "waits for the evictions of "+name, func(t *testing.T, f *fleet) {
			f.store(name, cpu, key1, key2)
			ev := f.wantDone(clearOf(name), twoChunks)
			keys := f.log.Registry().Totals().Keys
			if keys != 0 || !slices.Equal(ev.Warnings, clearOf(name).Caveats()) {
				t.Errorf("got %d keys and warnings %q, want no keys, and the hazard of a clear", keys, ev.Warnings)
			}
		})
	}
	withFleet(t, "reports kept chunks, but not new ones", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.store("b", cpu, otherKey1)
		f.wantDone(moveOf("a", "b", twoChunks), twoChunks) // Without the plugin, a clear skips received chunks.
		newKeys := []registry.Key{204, 208, 212}           // stored just after the clear
		time.AfterFunc(reportDelay/2, func() { f.admit("b", 0, cpu, newKeys...) })
		began := time.Now()
		ev := f.wantDone(clearOf("b"), oneChunk)
		if took := time.Since(began); ev.Remaining != 2 || took >= eventLag {
			t.Errorf("got %d remaining chunks after %s, want 2 within %s", ev.Remaining, took, eventLag)
		}
		wantWarnings(t, ev, "2 of its chunks")
	})
	withFleet(t, "waits for every batch of evictions", func(t *testing.T, f *fleet) {
		f.startEngine("small chunks", replyTokens(twoChunks))
		f.admit("small chunks", 0, cpu, key1, key2)
		time.AfterFunc(time.Millisecond, func() { f.evict("small chunks", 0, cpu, key1) })
		time.AfterFunc(50*time.Millisecond, func() { f.evict("small chunks", 0, cpu, key2) })
		if ev := f.wantDone(clearOf("small chunks"), twoChunks); ev.Remaining != 0 {
			t.Errorf("got %d remaining chunks, want 0", ev.Remaining)
		}
	})
	withFleet(t, "a lossy index causes no error", func(t *testing.T, f *fleet) {
		f.admit("a", 0, cpu, key1)
		f.loseEvent("a")
		wantWarnings(t, f.wantDone(clearOf("a"), 0), "lost events")
		for _, c := range []Command{
			pinOf("a", oneChunk), moveOf("a", "b", oneChunk), compressOf("a", oneChunk), decompressOf("a", oneChunk),
		} {
			f.wantDone(c, 0)
		}
	})
}
