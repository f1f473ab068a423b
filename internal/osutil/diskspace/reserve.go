package diskspace

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
)

const (
	// ReplicaMinimum is the free space below which a replica stops.
	ReplicaMinimum = 128 << 20
	// Reserve is what every writer other than the Raft log leaves free on a replica's file system.
	Reserve = ReplicaMinimum + 16<<20

	// checkInterval is how many bytes a Guard lets through between two checks.
	checkInterval = 1 << 20
	// largeFileSystem is the size from which giving up the reserve costs a writer little.
	largeFileSystem = 2 << 30
	// maxNeighbors limits the entries of one directory that ReserveAt examines.
	maxNeighbors = 256
)

// ReserveError means that a write would have used the reserve. It matches syscall.ENOSPC.
type ReserveError struct {
	Path          string
	Free, Reserve int64
}

func (e *ReserveError) Error() string {
	return fmt.Sprintf("not enough disk space under %q: %s are free, and %s are reserved to keep a replica running",
		e.Path, bytesize.Format(e.Free), bytesize.Format(e.Reserve))
}

func (e *ReserveError) Unwrap() error { return syscall.ENOSPC }

// Check returns a *ReserveError if writing size bytes under path would leave less than reserve free. It returns nil if
// reserve is not positive, or if the free space is unknown.
func Check(path string, size, reserve int64) error {
	if reserve <= 0 {
		return nil
	}
	if free, err := Free(path); err == nil && free-size < reserve {
		return &ReserveError{Path: path, Free: free, Reserve: reserve}
	}
	return nil
}

// Guard is a writer that fails before it uses a file system's reserve. The first MiB is not checked.
type Guard struct {
	io.Writer
	Path    string // a directory on the file system
	Reserve int64
	// MakeRoom, if not nil, is called before a write would fail.
	MakeRoom func()

	unchecked int
}

func (g *Guard) Write(p []byte) (int, error) {
	g.unchecked += len(p)
	if g.unchecked > checkInterval {
		g.unchecked = 0
		err := Check(g.Path, int64(len(p)), g.Reserve)
		if err != nil && g.MakeRoom != nil {
			g.MakeRoom()
			err = Check(g.Path, int64(len(p)), g.Reserve)
		}
		if err != nil {
			return 0, err
		}
	}
	return g.Writer.Write(p)
}

// SameFileSystem reports whether both paths exist and are on one file system.
func SameFileSystem(a, b string) bool {
	var statA, statB unix.Stat_t
	return unix.Stat(a, &statA) == nil && unix.Stat(b, &statB) == nil && statA.Dev == statB.Dev
}

// ReserveAt returns the space that a process should leave free under dir if it does not know where replicas keep their
// data. That is Reserve, except on a small file system without a data directory in or next to dir and its parents.
func ReserveAt(dir string) int64 {
	var st unix.Statfs_t
	dir, err := filepath.Abs(dir)
	if err != nil || unix.Statfs(dir, &st) != nil {
		return 0
	}
	if int64(st.Blocks)*int64(st.Bsize) >= largeFileSystem {
		return Reserve
	}
	for at := dir; SameFileSystem(at, dir); at = filepath.Dir(at) {
		if hasDataDir(at) {
			return Reserve
		}
		if at == filepath.Dir(at) {
			break
		}
	}
	return 0
}

// hasDataDir reports whether dir or one of its entries is a replica's data directory on dir's file system.
func hasDataDir(dir string) bool {
	f, err := os.Open(dir)
	if err != nil {
		return false
	}
	defer f.Close()
	names, _ := f.Readdirnames(maxNeighbors)
	for _, name := range append(names, ".") {
		if SameFileSystem(filepath.Join(dir, name, "node-id"), dir) {
			return true
		}
	}
	return false
}
