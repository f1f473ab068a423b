package prefixstore

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
)

func TestExportLeavesTheReserveFree(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var free atomic.Int64
		free.Store(1 << 40)
		s := newStore(t, Options{FreeSpace: func(string) (int64, error) { return free.Load(), nil }})
		prompt := extend(seeded(), nil, 6000)
		putAll(s, prompt)
		synctest.Wait()

		free.Store(s.Stats().LiveBytes + exportReserve)
		for range s.Export() {
			t.Fatal("got a block, want none if only the token IDs fit, without the rest of their records")
		}

		free.Store(1 << 40)
		restored := New(Options{})
		for block := range s.Export() {
			free.Store(exportReserve) // Another writer fills the disk.
			if err := restored.Import(block); err != nil {
				t.Fatal(err)
			}
		}
		if got := restored.Stats().LiveBytes; got == 0 || got > exportCheckInterval {
			t.Errorf("got %d exported bytes, want between 1 and %d", got, exportCheckInterval)
		}
		if got := s.Stats().Condition; got != DiskFull {
			t.Errorf("got condition %s after a partial export, want %s", got, DiskFull)
		}
	})
}
