package disk

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime/debug"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/metadb"

	"github.com/kvctrl/kvctrl/cluster/internal/boltcheck"
	"github.com/kvctrl/kvctrl/internal/osutil/boltlog"
)

// The kinds of LogStore.
const (
	Bolt = "bolt"
	WAL  = "wal"
)

// LogStore stores raft's log and vote. Its kind is chosen once per data directory.
type LogStore interface {
	raft.LogStore
	raft.StableStore
	io.Closer
}

// OpenLog opens the log of a data directory, and returns its path too. If the log is damaged or inaccessible, it
// returns an error that names the file and says what to do; it does not panic.
func (d *Dir) OpenLog(name string, log hclog.Logger) (store LogStore, path string, err error) {
	store, path, err = d.openLog(name, false, log)
	if err != nil {
		return nil, path, ReadError(d.Path, fmt.Errorf("the log %s cannot be opened: %w", path, err))
	}
	return store, path, nil
}

// openLog opens a log of either kind. Only a bolt log can be read-only.
func (d *Dir) openLog(name string, readOnly bool, log hclog.Logger) (store LogStore, path string, err error) {
	path = d.File(BoltFile)
	tree := path // the file that bbolt reads
	if name == WAL {
		path = d.File(WALDir)
		tree = filepath.Join(path, "wal-meta.db")
	}
	err = Guard(func() error {
		if name == WAL && !readOnly {
			if err := settleWAL(path); err != nil {
				return err
			}
		}
		if err := d.mustExist(tree); err != nil {
			return err
		}
		boltlog.Preload(tree)
		if err := boltcheck.Check(tree); err != nil {
			return err
		}
		if name == WAL {
			store, err = openWAL(path, log)
			if err == nil {
				store = &walStore{LogStore: store, log: log}
			}
		} else {
			store, err = boltlog.Open(path, readOnly)
		}
		return err
	})
	return store, path, err
}

func openWAL(path string, log hclog.Logger) (LogStore, error) {
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, err
	}
	db := &metadb.BoltMetaDB{} // created here so that it can be closed if Open fails
	store, err := wal.Open(path, wal.WithLogger(log.Named("wal")), wal.WithMetaStore(db))
	if err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return store, nil
}

// mustExist returns an error if a directory that has had a log has none now. bbolt would
// create an empty one, and a replica that has forgotten its vote may vote twice.
func (d *Dir) mustExist(path string) error {
	if d.LogStore == "" {
		return nil
	}
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	if info.Size() == 0 {
		return fmt.Errorf("%s is empty", filepath.Base(path))
	}
	return nil
}

// Guard runs f and turns what libraries do on damaged files into an error: panics, and
// faults in a memory map that is larger than its file.
func Guard(f func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		switch r := recover().(type) {
		case nil:
		case error:
			err = r
		default:
			err = fmt.Errorf("%v", r)
		}
	}()
	return f()
}

// NotFound reports whether a store's error only means that the item does not exist.
func NotFound(err error) bool {
	return errors.Is(err, raft.ErrLogNotFound) ||
		errors.Is(err, raftboltdb.ErrKeyNotFound) || errors.Is(err, wal.ErrNotFound) ||
		err.Error() == "not found" // the text that raft itself checks for
}
