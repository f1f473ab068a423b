package disk

import (
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// WatchedStore is a layer between the log cache and the log store. It watches every
// call, and stops this node if the disk fails or hangs (I6). Otherwise raft would keep
// electing a leader that cannot write.
//
// Concurrency: as for the underlying store; raft calls it from several goroutines.
type WatchedStore struct {
	Store LogStore
	Path  string
	Limit time.Duration
	Fatal func(error)

	// Begin is called when the first entry is written, before raft learns that it was. It
	// may be nil.
	Begin func() error
	begun atomic.Bool

	// Armed is false while Start reads the log: errors are then returned to Start's caller.
	// Afterwards they are reported through OnFatal.
	Armed atomic.Bool

	// Replaying is true while NewRaft reads the log. The entries that NewRaft reads count toward Bytes and Entries;
	// other reads do not.
	Replaying atomic.Bool
	replayed  uint64 // last index that NewRaft has read; used only by its goroutine

	Bytes   atomic.Uint64 // total size of entries written since the start or read by NewRaft
	Entries atomic.Uint64 // number of these entries
	Calls   atomic.Uint64
	Fails   atomic.Uint64
	Nanos   atomic.Int64 // time spent in appends

	meter latencyMeter
	// pause is held for reading by every call to the store, and for writing while Scrub works on its files.
	pause sync.RWMutex
}

// gapless reports whether the store accepts no entry after a gap, as raft-wal does.
//
// raft is not told: it would empty the log of such a store for every snapshot that it
// receives, even one that was in transit for long and is older than the log. Entries that
// this node has acknowledged would be gone, and raft panics when it looks for them.
// Instead, closeGap empties the log when the first entry after a gap arrives.
func (w *WatchedStore) gapless() bool {
	m, ok := w.Store.(raft.MonotonicLogStore)
	return ok && m.IsMonotonic()
}

// closeGap empties the log if there would be a gap before the next entry. A snapshot
// contains everything that was in it.
func (w *WatchedStore) closeGap(next uint64) error {
	if !w.gapless() {
		return nil
	}
	last, err := w.Store.LastIndex()
	if err != nil || last == 0 || next <= last+1 {
		return err
	}
	first, err := w.Store.FirstIndex()
	if err != nil {
		return err
	}
	return w.Store.DeleteRange(first, last)
}

// call runs one call to the store. A hanging call is not abandoned, because raft would
// then write the same index again at the same time.
func (w *WatchedStore) call(name string, f func() error) error {
	hang := watchHang(w.Limit, func() {
		w.Fatal(fmt.Errorf("%w: %s on %s has not returned for %v: the disk hangs; "+
			"check the kernel log, replace or remount the disk, and restart this replica",
			ErrStore, name, w.Path, w.Limit))
	})
	w.pause.RLock()
	err := Guard(f)
	w.pause.RUnlock()
	hang.stop()
	w.Calls.Add(1)
	if err != nil && !NotFound(err) {
		w.Fails.Add(1)
		if w.Armed.Load() {
			w.Fatal(fmt.Errorf("%w: %s on %s: %w; free space on the disk or replace it, and restart this replica",
				ErrStore, name, w.Path, err))
		}
	}
	return err
}

// hangChecks is the number of times that a blocked call is checked within the time limit.
const hangChecks = 8

// hangWatch calls onHang when a call has not returned although this process was running for
// the whole time limit. Elapsed time alone proves nothing: after the process or the
// machine was paused, a call looks as old as the pause although the disk is fine.
// hangWatch therefore needs hangChecks checks, each an eighth of the limit after the
// previous one. A pause counts as one check at most.
type hangWatch struct {
	interval time.Duration
	onHang   func()

	mu     sync.Mutex
	timer  *time.Timer
	checks int // checks so far; hangChecks once the call has returned
}

func watchHang(limit time.Duration, onHang func()) *hangWatch {
	h := &hangWatch{interval: limit / hangChecks, onHang: onHang}
	h.mu.Lock()
	h.timer = time.AfterFunc(h.interval, h.check)
	h.mu.Unlock()
	return h
}

// check runs when the timer fires.
func (h *hangWatch) check() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.checks++
	if h.checks < hangChecks {
		h.timer.Reset(h.interval)
	} else if h.checks == hangChecks {
		h.onHang()
	}
}

func (h *hangWatch) stop() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.timer.Stop()
	h.checks = hangChecks
}

// callOrEnd is for calls whose errors make raft panic. After OnFatal has been called, it
// ends this raft goroutine (deferred calls run, and futures get their answers), so that
// the process ends with our message and not with a stack trace.
func (w *WatchedStore) callOrEnd(name string, f func() error) error {
	err := w.call(name, f)
	if err != nil && !NotFound(err) && w.Armed.Load() {
		runtime.Goexit()
	}
	return err
}

func (w *WatchedStore) FirstIndex() (i uint64, err error) {
	err = w.call("first index", func() error { i, err = w.Store.FirstIndex(); return err })
	return i, err
}

func (w *WatchedStore) LastIndex() (i uint64, err error) {
	err = w.call("last index", func() error { i, err = w.Store.LastIndex(); return err })
	return i, err
}

func (w *WatchedStore) GetLog(index uint64, l *raft.Log) error {
	err := w.callOrEnd("read", func() error { return w.Store.GetLog(index, l) })
	if err == nil && w.Replaying.Load() {
		w.countReplay(l)
	}
	return err
}

// countReplay counts the entries that NewRaft reads: first the last one, and then all
// those above the snapshot in order.
func (w *WatchedStore) countReplay(l *raft.Log) {
	if l.Index <= w.replayed {
		w.Bytes.Store(0)
		w.Entries.Store(0)
	}
	w.replayed = l.Index
	w.Bytes.Add(entryBytes(l))
	w.Entries.Add(1)
}

func (w *WatchedStore) StoreLog(l *raft.Log) error { return w.StoreLogs([]*raft.Log{l}) }

func (w *WatchedStore) StoreLogs(logs []*raft.Log) error {
	var sum uint64
	for _, l := range logs {
		sum += entryBytes(l)
	}
	isTimed := w.meter.begin(sum)
	if isTimed {
		defer w.meter.end()
	}
	start := time.Now()
	err := w.call("append", func() error {
		if err := w.closeGap(logs[0].Index); err != nil {
			return err
		}
		if err := w.Store.StoreLogs(logs); err != nil {
			return err
		}
		return w.RecordEntries()
	})
	w.Nanos.Add(int64(time.Since(start)))
	if err == nil {
		w.Bytes.Add(sum)
		w.Entries.Add(uint64(len(logs)))
	}
	return err
}

// Latency describes the recent appends and probes.
func (w *WatchedStore) Latency() Latency { return w.meter.read() }

// TicksKey is the key in the stable store that Probe writes.
var TicksKey = []byte("kvctrl.ticks")

// Probe measures the disk with a small synced write, which stores the given number.
func (w *WatchedStore) Probe(ticks uint64) error {
	isTimed := w.meter.begin(0)
	if isTimed {
		defer w.meter.end()
	}
	return w.call("probe", func() error { return w.Store.SetUint64(TicksKey, ticks) })
}

// RecordEntries records, once, that there are entries. From then on, an empty log counts as
// lost. (If the process crashes before that, the next start finds the entries.) raft
// appends from one goroutine only.
func (w *WatchedStore) RecordEntries() error {
	if w.Begin == nil || w.begun.Load() {
		return nil
	}
	err := w.Begin()
	w.begun.Store(err == nil)
	return err
}

// deleteStep returns how many entries to delete per call, given their mean size. raft's
// main loop waits for the store meanwhile: some 10 ms for 64 entries of 256 KiB, or for
// 4096 small ones.
func deleteStep(entries, bytes uint64) uint64 {
	if entries == 0 {
		return 64
	}
	return min(max((16<<20)/(bytes/entries+1), 64), 4096)
}

// DeleteRange deletes the start of the log in steps. A deletion that includes the last
// entry is a single call, because a crash between two steps would leave a gap. A gapless
// store only records its new first index, so steps would not help there.
func (w *WatchedStore) DeleteRange(lo, hi uint64) error {
	first, err := w.FirstIndex()
	if err != nil || first == 0 { // Raft compacts even a log that a snapshot has emptied.
		return err
	}
	if w.gapless() {
		return w.delete(lo, hi)
	}
	last, err := w.LastIndex()
	if err != nil {
		return err
	}
	if lo > first || hi >= last {
		return w.delete(lo, hi)
	}
	step := deleteStep(w.Entries.Load(), w.Bytes.Load())
	for first != 0 && first <= hi {
		if err := w.delete(first, min(first+step-1, hi)); err != nil {
			return err
		}
		// Ask the store instead of computing the next index: if a snapshot was installed,
		// millions of indexes may be missing after the old entries.
		first, err = w.FirstIndex()
		if err != nil {
			return err
		}
	}
	return nil
}

func (w *WatchedStore) delete(lo, hi uint64) error {
	return w.call("delete", func() error { return w.Store.DeleteRange(lo, hi) })
}

func (w *WatchedStore) Set(key, val []byte) error {
	return w.callOrEnd("write vote", func() error { return w.Store.Set(key, val) })
}

func (w *WatchedStore) Get(key []byte) (val []byte, err error) {
	err = w.call("read vote", func() error { val, err = w.Store.Get(key); return err })
	return val, err
}

func (w *WatchedStore) SetUint64(key []byte, val uint64) error {
	return w.callOrEnd("write term", func() error { return w.Store.SetUint64(key, val) })
}

func (w *WatchedStore) GetUint64(key []byte) (val uint64, err error) {
	err = w.call("read term", func() error { val, err = w.Store.GetUint64(key); return err })
	return val, err
}

func (w *WatchedStore) Close() error {
	if err := Guard(w.Store.Close); err != nil {
		return fmt.Errorf("close log %s: %w", w.Path, err)
	}
	return nil
}

func entryBytes(l *raft.Log) uint64 { return uint64(len(l.Data) + len(l.Extensions)) }
