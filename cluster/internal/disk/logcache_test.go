package disk

import (
	"errors"
	"testing"

	"github.com/hashicorp/raft"
)

// countingStore counts the reads that reach a store, and can fail its writes.
type countingStore struct {
	raft.LogStore
	reads    int
	writeErr error
}

func (s *countingStore) GetLog(index uint64, l *raft.Log) error {
	s.reads++
	return s.LogStore.GetLog(index, l)
}

func (s *countingStore) StoreLogs(logs []*raft.Log) error {
	if s.writeErr != nil {
		return s.writeErr
	}
	return s.LogStore.StoreLogs(logs)
}

// The cache holds as many of the newest entries as fit into both of its limits.
func TestLogCache_Limits(t *testing.T) {
	const written = 2 * maxCachedEntries
	for size, want := range map[int]int{100: maxCachedEntries, maxCachedBytes / 8: 8, maxCachedBytes + 1: 0} {
		store, data := &countingStore{LogStore: raft.NewInmemStore()}, make([]byte, size)
		cache := NewLogCache(store)
		for index := uint64(1); index <= written; index++ {
			if err := cache.StoreLog(&raft.Log{Index: index, Data: data}); err != nil {
				t.Fatal(err)
			}
		}
		for index := uint64(1); index <= written; index++ {
			var got raft.Log
			if err := cache.GetLog(index, &got); err != nil || got.Index != index {
				t.Fatalf("entry %d: got entry %d and error %v", index, got.Index, err)
			}
		}
		if got := written - store.reads; got != want {
			t.Errorf("entries of %d bytes: got %d from the cache, want %d", size, got, want)
		}
	}
}

// The cache agrees with the store after deletions, overwrites, gaps and failed writes.
func TestLogCache_AgreesWithStore(t *testing.T) {
	store := &countingStore{LogStore: raft.NewInmemStore()}
	cache := NewLogCache(store)
	write := func(term, first, last uint64) error {
		var logs []*raft.Log
		for index := first; index <= last; index++ {
			logs = append(logs, &raft.Log{Index: index, Term: term})
		}
		return cache.StoreLogs(logs)
	}
	check := func(step string, err error) {
		t.Helper()
		if !errors.Is(err, store.writeErr) {
			t.Fatalf("%s: got error %v, want %v", step, err, store.writeErr)
		}
		for index := range uint64(30) {
			var got, want raft.Log
			gotErr, wantErr := cache.GetLog(index, &got), store.GetLog(index, &want)
			if gotErr != wantErr || got.Index != want.Index || got.Term != want.Term {
				t.Errorf("%s: got %+v, %v, want %+v, %v", step, got, gotErr, want, wantErr)
			}
		}
	}
	check("append", write(1, 1, 10))
	check("truncation", cache.DeleteRange(8, 10))
	check("new term", write(2, 8, 12))
	check("overwrite", write(3, 11, 13))
	check("gap", write(3, 20, 22))
	check("compaction", cache.DeleteRange(1, 20))
	store.writeErr = errors.New("disk full")
	check("failed write", write(3, 23, 24))
}
