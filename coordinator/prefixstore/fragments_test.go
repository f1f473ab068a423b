package prefixstore

import (
	"os"
	"testing"
	"testing/synctest"
)

func countIndexed(s *Store, chunks []Chunk) (n int) {
	for _, c := range chunks {
		if s.IsFragment(c.Hash) {
			n++
		}
	}
	return n
}

func TestLargeStoreIndexesItsNewestChunksInTheBackground(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const capacity = 100
		s := newStore(t, Options{Memory: capacity * (3*chunkSize + fragmentOverhead)})
		prompt := extend(seeded(), nil, 12000)
		putAll(s, prompt)
		synctest.Wait()
		// A rebuild that reads the oldest chunks detects this damage.
		if file, err := os.OpenFile(s.opts.Path, os.O_WRONLY, 0); err != nil {
			t.Fatal(err)
		} else if _, err := file.Write(make([]byte, segmentSize)); err != nil || file.Close() != nil {
			t.Fatal("cannot overwrite the first segment:", err)
		}

		s.IndexFragments(chunkSize)
		if got := countIndexed(s, prompt); got != 0 {
			t.Errorf("got %d chunks indexed by the caller, want 0", got)
		}
		go s.fragmentLoop(t.Context())
		synctest.Wait()
		newest, all := countIndexed(s, prompt[len(prompt)-capacity:]), countIndexed(s, prompt)
		if newest != capacity || all != capacity {
			t.Errorf("got %d indexed chunks, %d of them among the newest, want %d of both", all, newest, capacity)
		}
		if got := s.Stats().Damaged; got != 0 {
			t.Errorf("the rebuild read %d chunks that do not fit into the index, want 0", got)
		}
	})
}

func TestZeroMemoryDisablesTheFragmentIndex(t *testing.T) {
	s := newStore(t, Options{})
	s.IndexFragments(chunkSize)
	putAll(s, extend(seeded(), nil, 3))
	if got := s.Fragments(); len(got) != 0 {
		t.Errorf("got %d indexes, want none", len(got))
	}
}
