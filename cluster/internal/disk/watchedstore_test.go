package disk

import (
	"errors"
	"fmt"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	wal "github.com/hashicorp/raft-wal"

	"github.com/kvctrl/kvctrl/internal/osutil/boltlog"
)

var errDisk = errors.New("no space left on device")

// memStore is a log store in memory whose calls fail while fault is set.
type memStore struct {
	*raft.InmemStore
	fault error
}

func newMemStore() *memStore { return &memStore{InmemStore: raft.NewInmemStore()} }

func (s *memStore) Close() error { return nil }

func (s *memStore) StoreLogs(logs []*raft.Log) error {
	if s.fault != nil {
		return s.fault
	}
	return s.InmemStore.StoreLogs(logs)
}

func (s *memStore) GetLog(i uint64, l *raft.Log) error {
	if s.fault != nil {
		return s.fault
	}
	return s.InmemStore.GetLog(i, l)
}

func (s *memStore) SetUint64(k []byte, v uint64) error {
	if s.fault != nil {
		return s.fault
	}
	return s.InmemStore.SetUint64(k, v)
}

// watched gives a store above f with an OnFatal that counts.
func watched(f *memStore, told *atomic.Int32) *WatchedStore {
	w := &WatchedStore{Store: f, Path: "memory", Limit: time.Minute, Fatal: func(error) { told.Add(1) }}
	w.Armed.Store(true)
	return w
}

func TestWatchedStore_EndsGoroutineThatRaftWouldPanicOn(t *testing.T) {
	f := newMemStore()
	var told atomic.Int32
	w := watched(f, &told)
	f.fault = errDisk
	for name, call := range map[string]func() error{
		"read an entry": func() error { return w.GetLog(1, new(raft.Log)) },
		"write a term":  func() error { return w.SetUint64([]byte("CurrentTerm"), 1) },
	} {
		returned, deferred := make(chan struct{}, 1), make(chan struct{})
		go func() {
			defer close(deferred)
			_ = call()
			returned <- struct{}{}
		}()
		<-deferred
		if len(returned) > 0 {
			t.Errorf("%s: came back, raft would panic now", name)
		}
	}
	if told.Load() != 2 {
		t.Errorf("told %d times, want 2", told.Load())
	}
	// While Open reads, its caller gets the error.
	w.Armed.Store(false)
	if err := w.GetLog(1, new(raft.Log)); !errors.Is(err, errDisk) || told.Load() != 2 {
		t.Errorf("while opening: %v, told %d times", err, told.Load())
	}
}

// That something is not there is an answer.
func TestWatchedStore_NotFoundIsNoFailure(t *testing.T) {
	var told atomic.Int32
	w := watched(newMemStore(), &told)
	if err := w.GetLog(7, new(raft.Log)); !errors.Is(err, raft.ErrLogNotFound) {
		t.Errorf("missing entry: %v", err)
	}
	if _, err := w.Get([]byte("k")); err == nil || err.Error() != "not found" { // the text that raft compares
		t.Errorf("missing key: %v", err)
	}
	for _, err := range []error{raft.ErrLogNotFound, raftboltdb.ErrKeyNotFound, wal.ErrNotFound} {
		if !NotFound(err) {
			t.Errorf("%v counts as a failure", err)
		}
	}
	if told.Load() != 0 || w.Fails.Load() != 0 {
		t.Errorf("told %d times, %d failures", told.Load(), w.Fails.Load())
	}
}

// stepStore notes deletions.
type stepStore struct {
	*memStore
	monotonic bool
	deleted   [][2]uint64
}

func (s *stepStore) IsMonotonic() bool { return s.monotonic }

func (s *stepStore) DeleteRange(lo, hi uint64) error {
	s.deleted = append(s.deleted, [2]uint64{lo, hi})
	return s.memStore.DeleteRange(lo, hi)
}

func TestWatchedStore_DeletesPrefixInSteps(t *testing.T) {
	for _, c := range []struct {
		name      string
		monotonic bool
		lo, hi    uint64
		want      [][2]uint64
	}{
		{"prefix", false, 1, 150, [][2]uint64{{1, 64}, {65, 128}, {129, 150}}},
		{"prefix, one step", false, 1, 64, [][2]uint64{{1, 64}}},
		{"suffix", false, 80, 200, [][2]uint64{{80, 200}}},
		{"monotonic", true, 1, 150, [][2]uint64{{1, 150}}},
		{"all, whose last ones are a suffix", false, 1, 200, [][2]uint64{{1, 200}}},
	} {
		s := &stepStore{memStore: newMemStore(), monotonic: c.monotonic}
		mustFill(t, s, 1, 200)
		w := &WatchedStore{Store: s, Limit: time.Minute}
		if err := w.DeleteRange(c.lo, c.hi); err != nil {
			t.Fatal(err)
		}
		if fmt.Sprint(s.deleted) != fmt.Sprint(c.want) {
			t.Errorf("%s: deleted %v, want %v", c.name, s.deleted, c.want)
		}
	}
}

// A follower that got a snapshot has old entries, none for as long as it was away, and the
// new ones. What is not there takes no steps: each is a write to the
func TestWatchedStore_DeletesOverAGap(t *testing.T) {
	s, err := boltlog.Open(filepath.Join(t.TempDir(), BoltFile), false)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	const away = 100_000_000
	mustFill(t, s, 1, 100)
	mustFill(t, s, away, away+100)
	deletions := 0
	w := &WatchedStore{Store: s, Limit: time.Minute, Hook: func(call string, _ time.Duration, _ error) {
		if call == "delete" {
			if deletions++; deletions > 10 {
				t.Fatal("more than 10 steps for 150 entries")
			}
		}
	}}
	if err := w.DeleteRange(1, away+49); err != nil {
		t.Fatal(err)
	}
	if first, err := s.FirstIndex(); err != nil || first != away+50 {
		t.Errorf("the first entry is %d, %v, want %d", first, err, away+50)
	}
}

func mustFill(t *testing.T, s raft.LogStore, from, to uint64) {
	t.Helper()
	var logs []*raft.Log
	for i := from; i <= to; i++ {
		logs = append(logs, &raft.Log{Index: i})
	}
	if err := s.StoreLogs(logs); err != nil {
		t.Fatal(err)
	}
}

// What a follower got behind a snapshot follows its old entries, in either log.
func TestWatchedStore_TakesEntriesBehindASnapshot(t *testing.T) {
	for store, first := range map[string]uint64{Bolt: 1, WAL: 1000} {
		s, path, err := (&Dir{Path: t.TempDir()}).OpenLog(store, hclog.NewNullLogger())
		if err != nil {
			t.Fatal(err)
		}
		w := &WatchedStore{Store: s, Path: path, Limit: time.Minute}
		mustFill(t, w, 1, 10)
		mustFill(t, w, 11, 20)
		mustFill(t, w, 1000, 1010)
		mustFill(t, w, 1011, 1020)
		if got, err := w.FirstIndex(); err != nil || got != first {
			t.Errorf("%s: the first entry is %d, %v, want %d", store, got, err, first)
		}
		if err := w.GetLog(1020, new(raft.Log)); err != nil {
			t.Errorf("%s: the last entry: %v", store, err)
		}
		if err := w.Close(); err != nil {
			t.Error(err)
		}
	}
}

// That there is a log is noted when the first entry is in it, once, and before raft
// hears that it is.
func TestWatchedStore_NotesTheFirstEntry(t *testing.T) {
	s := newMemStore()
	noted := 0
	w := &WatchedStore{Store: s, Limit: time.Minute, Begin: func() error {
		noted++
		if last, err := s.LastIndex(); err != nil || last == 0 {
			t.Errorf("noted with last index %d, %v", last, err)
		}
		if noted == 1 {
			return errDisk
		}
		return nil
	}}
	for i, want := range []error{errDisk, nil, nil} {
		if err := w.StoreLog(&raft.Log{Index: uint64(i + 1)}); !errors.Is(err, want) {
			t.Errorf("entry %d: %v, want %v", i+1, err, want)
		}
	}
	if noted != 2 {
		t.Errorf("noted %d times, want 2: until it is", noted)
	}
	s.fault = errDisk
	noted, w = 1, &WatchedStore{Store: s, Limit: time.Minute, Begin: w.Begin}
	if err := w.StoreLog(&raft.Log{Index: 4}); !errors.Is(err, errDisk) || noted != 1 {
		t.Errorf("an entry that is not written: %v, noted %d times", err, noted-1)
	}
}

// A call that is as old as the limit because the process stood still does not hang: that
// takes looks, not time.
func TestWatchedStore_PauseIsNoHang(t *testing.T) {
	told := 0
	h := watchHang(time.Hour, func() { told++ })
	for i := range hangChecks {
		if told != 0 {
			t.Fatalf("told after %d looks, want %d", i, hangChecks)
		}
		h.check()
	}
	if told != 1 {
		t.Errorf("told %d times after %d looks, want once", told, hangChecks)
	}
	h.stop()
	h.check() // a timer that fired as the call returned
	if told != 1 {
		t.Error("told of a call that has returned")
	}
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		hangs := make(chan time.Duration)
		h := watchHang(10*time.Second, func() { hangs <- time.Since(began) })
		if after := <-hangs; after != 10*time.Second {
			t.Errorf("told after %v, want 10s", after)
		}
		h.stop()
	})
}

func TestDeleteStep(t *testing.T) {
	for _, c := range []struct{ entries, bytes, want uint64 }{
		{0, 0, 64}, {10, 0, 4096}, {1000, 100_000, 4096}, {100, 100 * 16 << 10, 1023}, {100, 100 * 256 << 10, 64},
		{3, 3 * 512 << 10, 64},
	} {
		if got := deleteStep(c.entries, c.bytes); got != c.want {
			t.Errorf("%d entries of %d bytes: steps of %d, want %d", c.entries, c.bytes, got, c.want)
		}
	}
}
