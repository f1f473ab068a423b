package cluster

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/internal/osutil/boltlog"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// openError calls Open, which must fail, and returns the error.
func openError(t *testing.T, o Options) error {
	t.Helper()
	n, err := openNode(context.Background(), o)
	if err == nil {
		mustClose(t, n)
		t.Fatal("Open: got success, want an error")
	}
	t.Log(err)
	return err
}

func mustWrite(t *testing.T, path, text string) {
	t.Helper()
	testutil.Must(t, os.WriteFile(path, []byte(text), 0o600))
}

// populatedDir runs a node that applies some entries and takes the given number of snapshots. It returns the options to
// reopen it.
func populatedDir(t *testing.T, store string, snapshots int) Options {
	t.Helper()
	o := testOptions(t, testutil.MemoryDir(t))
	o.LogStore, o.SnapshotThreshold, o.TrailingLogs = store, 16, 24
	n := mustOpen(t, o)
	mustPropose(t, n, "cmd:first")
	for range snapshots {
		for range 40 {
			mustPropose(t, n, "cmd:more")
		}
		testutil.Must(t, n.Snapshot(context.Background()))
	}
	mustPropose(t, n, "cmd:last")
	mustClose(t, n)
	o.FSM = &fakeFSM{}
	return o
}

// TestOpen_RejectsUnusableDirectory tests that Open fails with ErrDataDir and an explanation if the data directory is
// inaccessible, foreign or incompatible.
func TestOpen_RejectsUnusableDirectory(t *testing.T) {
	inProc := func(path string) func(*testing.T, *Options) {
		return func(t *testing.T, o *Options) {
			if runtime.GOOS != "linux" {
				t.Skip("needs /proc, where even root cannot create files")
			}
			o.DataDir = path
		}
	}
	for _, tt := range []struct {
		name  string
		setup func(t *testing.T, o *Options)
		want  string // substring of the error
	}{
		{"a file", func(t *testing.T, o *Options) { mustWrite(t, o.DataDir, "") }, "the path is a file"},
		{"cannot be created", inProc("/proc/self/data"), "cannot be created"},
		{"not writable", inProc("/proc/self"), "cannot be used by user id"},
		{"unrelated files", func(t *testing.T, o *Options) {
			o.DataDir = testutil.MemoryDir(t)
			mustWrite(t, filepath.Join(o.DataDir, "thesis.tex"), "")
		}, `contains "thesis.tex"`},
		{"newer format", func(t *testing.T, o *Options) {
			*o = populatedDir(t, LogStoreBolt, 0)
			mustWrite(t, filepath.Join(o.DataDir, disk.VersionFile), strconv.Itoa(disk.NewestVersion+1)+"\n")
		}, "was written by a newer kvctrld"},
		{"pre-release format", func(t *testing.T, o *Options) {
			*o = populatedDir(t, LogStoreBolt, 0)
			mustWrite(t, filepath.Join(o.DataDir, disk.VersionFile), "1\n")
		}, "format 1 was written by a build before the first release"},
		{"version unreadable", func(t *testing.T, o *Options) {
			*o = populatedDir(t, LogStoreBolt, 0)
			mustWrite(t, filepath.Join(o.DataDir, disk.VersionFile), "one\n")
		}, `contains "one"`},
		{"different node id", func(t *testing.T, o *Options) {
			*o = populatedDir(t, LogStoreBolt, 0)
			o.NodeID = "n2"
		}, `not "n2"`},
		{"node id missing", func(t *testing.T, o *Options) {
			*o = populatedDir(t, LogStoreBolt, 0)
			testutil.Must(t, os.Remove(filepath.Join(o.DataDir, disk.NodeIDFile)))
		}, "--node-id"},
		{"node id empty", func(t *testing.T, o *Options) {
			*o = populatedDir(t, LogStoreBolt, 0)
			mustWrite(t, filepath.Join(o.DataDir, disk.NodeIDFile), "")
		}, "is empty"},
		{"node id overwritten", func(t *testing.T, o *Options) {
			*o = populatedDir(t, LogStoreBolt, 0)
			mustWrite(t, filepath.Join(o.DataDir, disk.NodeIDFile), "\x00\x01")
		}, "not a valid node id"},
		{"another log store", func(t *testing.T, o *Options) {
			*o = populatedDir(t, LogStoreBolt, 0)
			o.LogStore = LogStoreWAL
		}, "--log-store=bolt"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			o := testOptions(t, filepath.Join(testutil.MemoryDir(t), "data"))
			tt.setup(t, &o)
			wantError(t, "Open", openError(t, o), ErrDataDir, tt.want)
		})
	}
}

// TestOpen_KeepsNodeID tests that the node ID is stored in the data directory, so a restart may omit it.
func TestOpen_KeepsNodeID(t *testing.T) {
	o := testOptions(t, testutil.MemoryDir(t))
	o.NodeID = "n1"
	n := mustOpen(t, o)
	wantEqual(t, "node ID", n.NodeID(), "n1")
	mustClose(t, n)
	for _, id := range []string{"", "n1"} {
		o.NodeID, o.FSM = id, &fakeFSM{}
		n := mustOpen(t, o)
		if n.NodeID() != "n1" {
			t.Errorf("got node ID %q with --node-id %q, want n1", n.NodeID(), id)
		}
		mustClose(t, n)
	}
}

// TestOpen_AcceptsFreshVolume tests that a directory that contains only lost+found counts as empty.
func TestOpen_AcceptsFreshVolume(t *testing.T) {
	o := testOptions(t, testutil.MemoryDir(t))
	testutil.Must(t, os.Mkdir(filepath.Join(o.DataDir, "lost+found"), 0o700))
	mustClose(t, mustOpen(t, o))
}

// TestOpen_RemovesUnfinishedSnapshots tests that Open deletes a partly written snapshot and keeps the complete one.
func TestOpen_RemovesUnfinishedSnapshots(t *testing.T) {
	o := populatedDir(t, LogStoreBolt, 1)
	tmp := filepath.Join(o.DataDir, disk.SnapshotDir, "3-90-1700000000000.tmp")
	testutil.Must(t, os.MkdirAll(tmp, 0o700))
	mustWrite(t, filepath.Join(tmp, "state.bin"), "half")
	n := mustOpen(t, o)
	if _, err := os.Stat(tmp); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("stat %s: got %v, want ErrNotExist", tmp, err)
	}
	wantAtLeast(t, "snapshot index", n.Status().LastSnapshotIndex, 1)
	mustClose(t, n)
}

// TestOpen_RejectsDamagedLog tests that a damaged log causes an error with the path and advice. The node must neither
// panic nor start over with an empty log.
func TestOpen_RejectsDamagedLog(t *testing.T) {
	editFile := func(name string, change func([]byte) []byte) func(*testing.T, Options) {
		return func(t *testing.T, o Options) {
			path := filepath.Join(o.DataDir, name)
			b, err := os.ReadFile(path)
			testutil.Must(t, err)
			testutil.Must(t, os.WriteFile(path, change(b), 0o600))
		}
	}
	editLogBucket := func(f func(logs *bbolt.Bucket) error) func(*testing.T, Options) {
		return func(t *testing.T, o Options) {
			db, err := bbolt.Open(filepath.Join(o.DataDir, disk.BoltFile), 0o600, &bbolt.Options{NoFreelistSync: true})
			testutil.Must(t, err)
			testutil.Must(t, db.Update(func(tx *bbolt.Tx) error { return f(tx.Bucket([]byte("logs"))) }))
			testutil.Must(t, db.Close())
		}
	}
	key := func(i uint64) []byte { return binary.BigEndian.AppendUint64(nil, i<<8) } // key of an entry's first piece
	for _, tt := range []struct {
		name, store string
		damage      func(*testing.T, Options)
	}{
		{"garbage", LogStoreBolt, editFile(disk.BoltFile, func(b []byte) []byte {
			return []byte(strings.Repeat("garbage ", len(b)/8))
		})},
		{"truncated", LogStoreBolt, editFile(disk.BoltFile, func(b []byte) []byte { return b[:3*os.Getpagesize()] })},
		{"empty", LogStoreBolt, editFile(disk.BoltFile, func([]byte) []byte { return nil })},
		{"deleted", LogStoreBolt, func(t *testing.T, o Options) {
			testutil.Must(t, os.Remove(filepath.Join(o.DataDir, disk.BoltFile)))
		}},
		{"pages overwritten", LogStoreBolt, editFile(disk.BoltFile, func(b []byte) []byte {
			clear(b[2*os.Getpagesize() : 8*os.Getpagesize()])
			return b
		})},
		{"entry missing", LogStoreBolt, editLogBucket(func(logs *bbolt.Bucket) error { return logs.Delete(key(3)) })},
		{"entry unreadable", LogStoreBolt, editLogBucket(func(logs *bbolt.Bucket) error {
			return logs.Put(key(3), []byte("\xc1not msgpack"))
		})},
		{"last entry unreadable", LogStoreBolt, editLogBucket(func(logs *bbolt.Bucket) error {
			last, _ := logs.Cursor().Last()
			return logs.Put(slices.Clone(last), []byte{0xff})
		})},
		{"meta garbage", LogStoreWAL,
			editFile(filepath.Join(disk.WALDir, "wal-meta.db"), func(b []byte) []byte { clear(b); return b })},
		{"meta empty", LogStoreWAL,
			editFile(filepath.Join(disk.WALDir, "wal-meta.db"), func([]byte) []byte { return nil })},
		{"segments empty", LogStoreWAL, func(t *testing.T, o Options) {
			files, err := filepath.Glob(filepath.Join(o.DataDir, disk.WALDir, "*.wal"))
			if err != nil || len(files) == 0 {
				t.Fatalf("got segments %v, %v, want at least one", files, err)
			}
			for _, f := range files {
				mustWrite(t, f, "")
			}
		}},
	} {
		t.Run(tt.store+"/"+tt.name, func(t *testing.T) {
			o := populatedDir(t, tt.store, 0)
			tt.damage(t, o)
			err := openError(t, o)
			if !errors.Is(err, ErrDataDir) || !errors.Is(err, ErrDamaged) ||
				!strings.Contains(err.Error(), o.DataDir) || !strings.Contains(err.Error(), "from a backup") {
				t.Errorf("got %v, want ErrDamaged with the file and advice", err)
			}
			// The failed Open must have released the directory's lock.
			d, err := disk.Open(o.DataDir, o.NodeID, o.LogStore, testLogger(t))
			testutil.Must(t, err)
			testutil.Must(t, d.Release())
		})
	}
}

// TestOpen_DetectsLostEntriesOrVote tests that Open fails if the entries after the snapshot, or the vote, are gone. The
// log stores silently recreate missing data, so the node would otherwise forget what it has acknowledged.
func TestOpen_DetectsLostEntriesOrVote(t *testing.T) {
	deleteBucket := func(bucket string) func(*testing.T, Options) {
		return func(t *testing.T, o Options) {
			db, err := bbolt.Open(filepath.Join(o.DataDir, disk.BoltFile), 0o600, &bbolt.Options{NoFreelistSync: true})
			testutil.Must(t, err)
			if err := errors.Join(db.Update(func(tx *bbolt.Tx) error { return tx.DeleteBucket([]byte(bucket)) }),
				db.Close()); err != nil {
				t.Fatal(err)
			}
		}
	}
	for _, tt := range []struct {
		store, want  string
		damage       func(*testing.T, Options)
		readDirFails bool
	}{
		{LogStoreBolt, "was committed", deleteBucket("logs"), true},
		{LogStoreBolt, "the vote is of term 0", deleteBucket("conf"), false},
		{LogStoreWAL, "was committed", func(t *testing.T, o Options) {
			files, err := filepath.Glob(filepath.Join(o.DataDir, disk.WALDir, "*.wal"))
			if err != nil || len(files) == 0 {
				t.Fatalf("got segments %v, %v, want at least one", files, err)
			}
			for _, f := range files {
				testutil.Must(t, os.Remove(f))
			}
		}, true},
	} {
		o := populatedDir(t, tt.store, 1)
		n := mustOpen(t, o)
		mustPropose(t, n, "cmd:after the snapshot")
		mustClose(t, n)
		tt.damage(t, o)
		if tt.readDirFails {
			if _, err := ReadDir(o.DataDir, &fakeFSM{}); !errors.Is(err, ErrDamaged) {
				t.Errorf("%s: ReadDir: got %v, want ErrDamaged", tt.store, err)
			}
		}
		o.FSM = &fakeFSM{}
		if err := openError(t, o); !errors.Is(err, ErrDamaged) || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s: got %v, want ErrDamaged with %q", tt.store, err, tt.want)
		}
	}
}

// listSnapshots returns the snapshot directories, oldest first.
func listSnapshots(t *testing.T, dir string) []string {
	t.Helper()
	list, err := filepath.Glob(filepath.Join(dir, disk.SnapshotDir, "*-*-*"))
	testutil.Must(t, err)
	return list
}

func corruptFile(t *testing.T, path string) {
	t.Helper()
	b, err := os.ReadFile(path)
	testutil.Must(t, err)
	b[len(b)/2] ^= 0x20
	testutil.Must(t, os.WriteFile(path, b, 0o600))
}

// compactLog deletes the entries that a snapshot covers from a bolt log.
func compactLog(t *testing.T, dir, snapshot string) {
	t.Helper()
	var term, index uint64
	if _, err := fmt.Sscanf(filepath.Base(snapshot), "%d-%d-", &term, &index); err != nil {
		t.Fatal(err)
	}
	s, err := boltlog.Open(filepath.Join(dir, disk.BoltFile), false)
	testutil.Must(t, err)
	first, err := s.FirstIndex()
	if err == nil {
		err = s.DeleteRange(first, index)
	}
	testutil.Must(t, errors.Join(err, s.Close()))
}

// TestOpen_DamagedSnapshots tests that a node falls back to an older snapshot if the log continues from it, and fails
// with ErrDamaged otherwise.
func TestOpen_DamagedSnapshots(t *testing.T) {
	const store = LogStoreBolt
	t.Run("newest, with a complete log", func(t *testing.T) {
		o := testOptions(t, testutil.MemoryDir(t))
		o.SnapshotThreshold, o.TrailingLogs = 16, 4096
		n := mustOpen(t, o)
		for range 2 {
			mustPropose(t, n, "cmd:more")
			testutil.Must(t, n.Snapshot(context.Background()))
		}
		mustPropose(t, n, "cmd:last")
		mustClose(t, n)
		list := listSnapshots(t, o.DataDir)
		if len(list) != 2 {
			t.Fatalf("got %d snapshots, want 2", len(list))
		}
		slices.Sort(list)
		corruptFile(t, filepath.Join(list[1], "state.bin"))
		state := &fakeFSM{}
		o.FSM = state
		n = mustOpen(t, o)
		waitFor(t, "ready", n.Ready)
		wantCommands(t, state, "cmd:more", "cmd:more", "cmd:last")
		mustClose(t, n)
	})
	t.Run("newest, with a compacted log", func(t *testing.T) {
		o := populatedDir(t, store, 2)
		list := listSnapshots(t, o.DataDir)
		slices.Sort(list)
		newest := list[len(list)-1]
		corruptFile(t, filepath.Join(newest, "state.bin"))
		compactLog(t, o.DataDir, newest)
		wantError(t, "Open", openError(t, o), ErrDamaged, "does not continue from a readable snapshot")
	})
	t.Run("all", func(t *testing.T) {
		o := populatedDir(t, store, 2)
		for _, s := range listSnapshots(t, o.DataDir) {
			corruptFile(t, filepath.Join(s, "state.bin"))
		}
		wantError(t, "Open", openError(t, o), ErrDamaged, "none of the 2 snapshots")
	})
	t.Run("meta unreadable", func(t *testing.T) {
		o := populatedDir(t, store, 2)
		for _, s := range listSnapshots(t, o.DataDir) {
			mustWrite(t, filepath.Join(s, "meta.json"), "{")
		}
		wantError(t, "Open", openError(t, o), ErrDamaged)
	})
}
