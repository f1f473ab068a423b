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
	"github.com/kvctrl/kvctrl/internal/testutil"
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

// newArmedStore returns a WatchedStore in the state after Raft's start, which counts its fatal errors.
func newArmedStore(store *memStore, fatals *atomic.Int32) *WatchedStore {
	w := &WatchedStore{Store: store, Path: "memory", Limit: time.Minute, Fatal: func(error) { fatals.Add(1) }}
	w.Armed.Store(true)
	return w
}

// TestWatchedStore_ExitsInsteadOfRaftPanic tests that an error on which Raft would panic is reported as fatal, and ends
// the calling goroutine.
func TestWatchedStore_ExitsInsteadOfRaftPanic(t *testing.T) {
	store := newMemStore()
	var fatals atomic.Int32
	w := newArmedStore(store, &fatals)
	store.fault = errDisk
	for name, call := range map[string]func() error{
		"read an entry": func() error { return w.GetLog(1, new(raft.Log)) },
		"write a term":  func() error { return w.SetUint64([]byte("CurrentTerm"), 1) },
	} {
		returned, exited := make(chan struct{}, 1), make(chan struct{})
		go func() {
			defer close(exited)
			_ = call()
			returned <- struct{}{}
		}()
		<-exited
		if len(returned) > 0 {
			t.Errorf("%s: got a return, want the goroutine to exit", name)
		}
	}
	if fatals.Load() != 2 {
		t.Errorf("got %d fatal errors, want 2", fatals.Load())
	}
	// During startup, the error is returned to the caller instead.
	w.Armed.Store(false)
	if err := w.GetLog(1, new(raft.Log)); !errors.Is(err, errDisk) || fatals.Load() != 2 {
		t.Errorf("during startup: got %v and %d fatal errors, want errDisk and still 2", err, fatals.Load())
	}
}

// TestWatchedStore_NotFoundIsNotFatal tests that a missing entry or key is passed on to Raft as an ordinary result.
func TestWatchedStore_NotFoundIsNotFatal(t *testing.T) {
	var fatals atomic.Int32
	w := newArmedStore(newMemStore(), &fatals)
	if err := w.GetLog(7, new(raft.Log)); !errors.Is(err, raft.ErrLogNotFound) {
		t.Errorf("missing entry: got %v, want ErrLogNotFound", err)
	}
	if _, err := w.Get([]byte("k")); err == nil || err.Error() != "not found" { // the text that raft compares
		t.Errorf("missing key: got %v, want not found", err)
	}
	for _, err := range []error{raft.ErrLogNotFound, raftboltdb.ErrKeyNotFound, wal.ErrNotFound} {
		if !NotFound(err) {
			t.Errorf("NotFound(%v): got false, want true", err)
		}
	}
	if fatals.Load() != 0 || w.Fails.Load() != 0 {
		t.Errorf("got %d fatal errors and %d failures, want none", fatals.Load(), w.Fails.Load())
	}
}

// deleteRecorder records the ranges passed to DeleteRange.
type deleteRecorder struct {
	*memStore
	monotonic bool
	deleted   [][2]uint64
}

func (s *deleteRecorder) IsMonotonic() bool { return s.monotonic }

func (s *deleteRecorder) DeleteRange(lo, hi uint64) error {
	s.deleted = append(s.deleted, [2]uint64{lo, hi})
	return s.memStore.DeleteRange(lo, hi)
}

// TestWatchedStore_DeletesPrefixInSteps tests that compaction deletes in small steps, so that it does not block
// appends. A range that includes the last entry is deleted at once, because a crash between steps would leave a gap.
func TestWatchedStore_DeletesPrefixInSteps(t *testing.T) {
	for _, tt := range []struct {
		name      string
		monotonic bool
		lo, hi    uint64
		want      [][2]uint64
	}{
		// The log has the entries 1 to 200, and a step has 64 entries.
		{name: "prefix", lo: 1, hi: 150, want: [][2]uint64{{1, 64}, {65, 128}, {129, 150}}},
		{name: "prefix, one step", lo: 1, hi: 64, want: [][2]uint64{{1, 64}}},
		{name: "suffix", lo: 80, hi: 200, want: [][2]uint64{{80, 200}}},
		{name: "monotonic", monotonic: true, lo: 1, hi: 150, want: [][2]uint64{{1, 150}}},
		{name: "whole log", lo: 1, hi: 200, want: [][2]uint64{{1, 200}}},
	} {
		s := &deleteRecorder{memStore: newMemStore(), monotonic: tt.monotonic}
		appendRange(t, s, 1, 200)
		w := &WatchedStore{Store: s, Limit: time.Minute}
		testutil.Must(t, w.DeleteRange(tt.lo, tt.hi))
		if fmt.Sprint(s.deleted) != fmt.Sprint(tt.want) {
			t.Errorf("%s: got deletions %v, want %v", tt.name, s.deleted, tt.want)
		}
	}
}

// TestWatchedStore_DeletesOverAGap tests that compaction skips the gap that an installed snapshot leaves in the log.
// Each step costs a disk write.
func TestWatchedStore_DeletesOverAGap(t *testing.T) {
	s, err := boltlog.Open(filepath.Join(testutil.MemoryDir(t), BoltFile), false)
	testutil.Must(t, err)
	defer s.Close()
	const gapEnd = 100_000_000
	appendRange(t, s, 1, 100)
	appendRange(t, s, gapEnd, gapEnd+100)
	w := &WatchedStore{Store: &limitedDeletions{LogStore: s, t: t, limit: 10}, Limit: time.Minute}
	testutil.Must(t, w.DeleteRange(1, gapEnd+49))
	if first, err := s.FirstIndex(); err != nil || first != gapEnd+50 {
		t.Errorf("first index: got %d, %v, want %d", first, err, gapEnd+50)
	}
}

// limitedDeletions is a log store that fails the test if DeleteRange is called more than limit times.
type limitedDeletions struct {
	LogStore
	t            *testing.T
	limit, calls int
}

func (s *limitedDeletions) DeleteRange(lo, hi uint64) error {
	s.calls++
	if s.calls > s.limit {
		s.t.Fatalf("got %d deletions, want at most %d", s.calls, s.limit)
	}
	return s.LogStore.DeleteRange(lo, hi)
}

func appendRange(t *testing.T, s raft.LogStore, from, to uint64) {
	t.Helper()
	var logs []*raft.Log
	for i := from; i <= to; i++ {
		logs = append(logs, &raft.Log{Index: i})
	}
	testutil.Must(t, s.StoreLogs(logs))
}

// TestWatchedStore_AppendsAfterAGap tests that both log stores accept the entries that follow an installed snapshot.
// The WAL cannot have gaps, so it drops its older entries.
func TestWatchedStore_AppendsAfterAGap(t *testing.T) {
	for store, first := range map[string]uint64{Bolt: 1, WAL: 1000} {
		s, path, err := (&Dir{Path: testutil.MemoryDir(t)}).OpenLog(store, hclog.NewNullLogger())
		testutil.Must(t, err)
		w := &WatchedStore{Store: s, Path: path, Limit: time.Minute}
		appendRange(t, w, 1, 10)
		appendRange(t, w, 11, 20)
		appendRange(t, w, 1000, 1010)
		appendRange(t, w, 1011, 1020)
		if got, err := w.FirstIndex(); err != nil || got != first {
			t.Errorf("%s: first index: got %d, %v, want %d", store, got, err, first)
		}
		if err := w.GetLog(1020, new(raft.Log)); err != nil {
			t.Errorf("%s: reading the last entry: got %v, want success", store, err)
		}
		if err := w.Close(); err != nil {
			t.Error(err)
		}
	}
}

// TestWatchedStore_CallsBeginAfterFirstAppend tests that Begin, which records that a log exists, runs after a
// successful append until it has succeeded once. Its error fails the append.
func TestWatchedStore_CallsBeginAfterFirstAppend(t *testing.T) {
	s := newMemStore()
	calls := 0
	w := &WatchedStore{Store: s, Limit: time.Minute, Begin: func() error {
		calls++
		if last, err := s.LastIndex(); err != nil || last == 0 {
			t.Errorf("last index in Begin: got %d, %v, want at least 1", last, err)
		}
		if calls == 1 {
			return errDisk
		}
		return nil
	}}
	for i, want := range []error{errDisk, nil, nil} {
		if err := w.StoreLog(&raft.Log{Index: uint64(i + 1)}); !errors.Is(err, want) {
			t.Errorf("append %d: got %v, want %v", i+1, err, want)
		}
	}
	if calls != 2 {
		t.Errorf("got %d calls of Begin, want 2", calls)
	}
	s.fault = errDisk
	calls, w = 0, &WatchedStore{Store: s, Limit: time.Minute, Begin: w.Begin}
	if err := w.StoreLog(&raft.Log{Index: 4}); !errors.Is(err, errDisk) || calls != 0 {
		t.Errorf("failed append: got %v and %d calls of Begin, want errDisk and 0", err, calls)
	}
}

// TestWatchHang_CountsChecks tests that a call counts as hung after hangChecks checks that are spread over the time
// limit. A long pause of the process therefore counts as only one check.
func TestWatchHang_CountsChecks(t *testing.T) {
	fatals := 0
	h := watchHang(time.Hour, func() { fatals++ })
	for i := range hangChecks {
		if fatals != 0 {
			t.Fatalf("got a hang after %d checks, want it after %d", i, hangChecks)
		}
		h.check()
	}
	if fatals != 1 {
		t.Errorf("got %d hangs after %d checks, want 1", fatals, hangChecks)
	}
	h.stop()
	h.check() // a timer that fired as the call returned
	if fatals != 1 {
		t.Error("got a hang after stop, want none")
	}
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		hangs := make(chan time.Duration)
		h := watchHang(10*time.Second, func() { hangs <- time.Since(began) })
		if after := <-hangs; after != 10*time.Second {
			t.Errorf("got a hang after %v, want 10s", after)
		}
		h.stop()
	})
}

// TestDeleteStep tests that a compaction step covers about 16 MiB, within the limits of 64 and 4096 entries.
func TestDeleteStep(t *testing.T) {
	for _, tt := range []struct{ entries, bytes, want uint64 }{
		{entries: 0, bytes: 0, want: 64},
		{entries: 10, bytes: 0, want: 4096},
		{entries: 1000, bytes: 100_000, want: 4096},
		{entries: 100, bytes: 100 * 16 << 10, want: 1023}, // deleteStep adds 1 to the mean size of 16 KiB.
		{entries: 100, bytes: 100 * 256 << 10, want: 64},
		{entries: 3, bytes: 3 * 512 << 10, want: 64},
	} {
		if got := deleteStep(tt.entries, tt.bytes); got != tt.want {
			t.Errorf("deleteStep(%d, %d): got %d, want %d", tt.entries, tt.bytes, got, tt.want)
		}
	}
}
