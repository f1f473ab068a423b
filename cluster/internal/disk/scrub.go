package disk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/boltcheck"
	"github.com/kvctrl/kvctrl/internal/osutil/atomicfile"
	"github.com/kvctrl/kvctrl/internal/osutil/boltlog"
)

// Both kinds of log leave deleted entries in their files: bbolt in its free pages, and raft-wal at the start of its
// oldest segment. This file removes them.

// scrubStepBytes is how much of a bolt log is read or overwritten while Raft waits.
const scrubStepBytes = 8 << 20

// Scrub removes the remains of the entries that were deleted before the call from the log's files.
func (w *WatchedStore) Scrub(ctx context.Context) error {
	switch store := w.Store.(type) {
	case boltlog.Store:
		return w.zeroFreePages(ctx)
	case *walStore:
		return w.rewriteWAL(store)
	}
	return nil
}

// zeroFreePages overwrites the unused pages of a bolt log. Raft continues between the steps.
func (w *WatchedStore) zeroFreePages(ctx context.Context) (err error) {
	file, err := os.OpenFile(w.Path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	var page uint64
	// A page that is in use when its step comes has been rewritten entirely since the deletion, or was never free.
	for done := false; !done; {
		if err := ctx.Err(); err != nil {
			return err
		}
		w.pause.Lock()
		page, done, err = zeroFreePagesFrom(file, page)
		w.pause.Unlock()
		if err == nil {
			err = file.Sync()
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// zeroFreePagesFrom handles up to scrubStepBytes of unused pages, and returns the page at which to continue.
func zeroFreePagesFrom(file *os.File, page uint64) (next uint64, done bool, err error) {
	usage, err := boltcheck.ReadUsage(file)
	if err != nil {
		return 0, false, err
	}
	maxRun := max((1<<20)/usage.PageSize, 1)
	content := make([]byte, maxRun*usage.PageSize)
	zeros := make([]byte, maxRun*usage.PageSize)
	for handled := uint64(0); page < usage.Pages && handled < scrubStepBytes; {
		run := uint64(0)
		for run < maxRun && page+run < usage.Pages && !usage.Used[page+run] {
			run++
		}
		size := run * usage.PageSize
		offset := int64(page * usage.PageSize)
		_, err := file.ReadAt(content[:size], offset)
		if err == nil && !bytes.Equal(content[:size], zeros[:size]) { // The end of the file is sparse.
			_, err = file.WriteAt(zeros[:size], offset)
		}
		if err != nil {
			return 0, false, err
		}
		page += max(run, 1)
		handled += size
	}
	return page, page >= usage.Pages, nil
}

// walStore is a raft-wal log that rewriteWAL can replace.
type walStore struct {
	LogStore
	log hclog.Logger
}

// IsMonotonic implements raft.MonotonicLogStore.
func (*walStore) IsMonotonic() bool { return true }

// Suffixes of the directories that exist while a raft-wal log is rewritten.
const (
	newWALSuffix = ".new"
	oldWALSuffix = ".old"
)

// stableKeys lists every key of the stable store, which cannot enumerate them.
var stableKeys = [][]byte{[]byte("CurrentTerm"), []byte("LastVoteTerm"), []byte("LastVoteCand"), TicksKey}

// rewriteWAL replaces a raft-wal log with a copy of its entries. Raft waits meanwhile.
func (w *WatchedStore) rewriteWAL(store *walStore) error {
	w.pause.Lock()
	err := copyWAL(store, w.Path+newWALSuffix)
	if err == nil {
		err = store.switchToCopy(w.Path)
		if err != nil {
			w.Fatal(fmt.Errorf("%w: replace %s: %w; check the disk and restart this replica", ErrStore, w.Path, err))
			w.pause.Unlock()
			return err
		}
	}
	w.pause.Unlock()
	return errors.Join(err, settleWAL(w.Path))
}

// copyWAL writes the entries and the vote of a log to a new one at path.
func copyWAL(from *walStore, path string) (err error) {
	if err := os.RemoveAll(path); err != nil {
		return err
	}
	to, err := openWAL(path, from.log)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, to.Close()) }()
	for _, key := range stableKeys {
		value, err := from.Get(key)
		if err == nil && len(value) > 0 {
			err = to.Set(key, value)
		}
		if err != nil && !NotFound(err) {
			return err
		}
	}
	first, firstErr := from.FirstIndex()
	last, lastErr := from.LastIndex()
	if err := errors.Join(firstErr, lastErr); err != nil || last == 0 {
		return err
	}
	var batch []*raft.Log
	var size uint64
	for index := first; index <= last; index++ {
		entry := new(raft.Log)
		if err := from.GetLog(index, entry); err != nil {
			return err
		}
		batch = append(batch, entry)
		size += entryBytes(entry)
		if size >= scrubStepBytes || index == last {
			if err := to.StoreLogs(batch); err != nil {
				return err
			}
			batch = nil
			size = 0
		}
	}
	return nil
}

// switchToCopy closes the log at path, and continues with its complete copy.
func (s *walStore) switchToCopy(path string) error {
	err := errors.Join(s.Close(), atomicfile.SyncDir(path+newWALSuffix), atomicfile.SyncDir(filepath.Dir(path)))
	if err != nil {
		return err
	}
	if err := os.Rename(path, path+oldWALSuffix); err != nil {
		return err
	}
	if err := promoteWALCopy(path); err != nil {
		return err
	}
	reopened, err := openWAL(path, s.log)
	if err == nil {
		s.LogStore = reopened
	}
	return err
}

// promoteWALCopy gives the copy of a raft-wal log its final name, if the original has been renamed already.
func promoteWALCopy(path string) error {
	exists := func(path string) bool {
		_, err := os.Stat(path)
		return !errors.Is(err, fs.ErrNotExist)
	}
	if exists(path) || !exists(path+oldWALSuffix) {
		return nil
	}
	if err := os.Rename(path+newWALSuffix, path); err != nil {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(path))
}

// settleWAL completes or undoes a rewrite of the raft-wal log at path, and deletes what the rewrite has left behind.
func settleWAL(path string) error {
	if err := promoteWALCopy(path); err != nil {
		return err
	}
	return errors.Join(os.RemoveAll(path+oldWALSuffix), os.RemoveAll(path+newWALSuffix),
		atomicfile.SyncDir(filepath.Dir(path)))
}
