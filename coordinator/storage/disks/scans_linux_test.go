package disks_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"
)

// enforcePermissions makes file permissions apply to the test's goroutine, even if the tests run as root. dir is a
// result of t.TempDir.
func enforcePermissions(t *testing.T, dir string) {
	t.Helper()
	if os.Geteuid() != 0 {
		return
	}
	const nobody = 65534
	if err := os.Chown(filepath.Dir(dir), nobody, -1); err != nil {
		t.Skipf("cannot change the owner of a directory: %v", err)
	}
	runtime.LockOSThread()            // The file system's user ID belongs to a thread.
	t.Cleanup(runtime.UnlockOSThread) // The planners' coroutines cannot be stopped from a locked thread.
	_ = syscall.Setfsuid(nobody)
	t.Cleanup(func() { _ = syscall.Setfsuid(0) })
	if _, err := os.Stat(filepath.Dir(dir)); err != nil {
		t.Skipf("an unprivileged user cannot reach the temporary directory: %v", err)
	}
}

func chmod(t *testing.T, path string, mode fs.FileMode) {
	t.Helper()
	if err := os.Chmod(path, mode); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.Chmod(path, 0o755) })
}

func TestScan_UnreadableDirectoryChangesNothing(t *testing.T) {
	for _, mode := range []fs.FileMode{0, 0o111, 0o444} {
		t.Run(fmt.Sprint(mode), func(t *testing.T) {
			d := newFleet(t).startWithDisk("a")
			d.force = true
			d.store(keys(0, 5)...)
			d.unlink(key(0))
			d.write(key(5))
			entries := d.entries
			chmod(t, d.path, mode)
			enforcePermissions(t, d.path)
			if _, err := d.tryScan(d.path); !errors.Is(err, fs.ErrPermission) || d.entries != entries {
				t.Errorf("got the error %v and %d entries, want %v and none", err, d.entries-entries, fs.ErrPermission)
			}
			d.wantIndex(keys(0, 5)...)
		})
	}
}

// LMCache keeps no chunks in subdirectories, and the root of a volume often has one that only root may read.
func TestScan_UnreadableSubdirectoryIsForeign(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	d.store(keys(0, 5)...)
	if err := os.Mkdir(filepath.Join(d.path, "lost+found"), 0); err != nil {
		t.Fatal(err)
	}
	chmod(t, d.path, 0o755)
	enforcePermissions(t, d.path)
	if got := d.scan(); got.Files != 5 || got.Foreign != 1 {
		t.Errorf("got %+v, want 5 files and 1 foreign entry", got)
	}
	d.wantIndex(keys(0, 5)...)
}
