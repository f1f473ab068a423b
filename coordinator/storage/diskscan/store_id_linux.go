package diskscan

import (
	"cmp"
	"os"
	"path/filepath"
	"time"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"
)

func statInode(path string) (inode, error) {
	var stat unix.Statx_t
	err := unix.Statx(unix.AT_FDCWD, path, 0, unix.STATX_INO|unix.STATX_BTIME, &stat)
	node := inode{number: stat.Ino, major: int(stat.Dev_major), minor: int(stat.Dev_minor)}
	if stat.Mask&unix.STATX_BTIME != 0 {
		node.birth = time.Unix(stat.Btime.Sec, int64(stat.Btime.Nsec)).UnixNano()
	}
	return node, err
}

// readMounts returns the mounts of the process with the given processPath.root.
func readMounts(root string) ([]*mountinfo.Info, error) {
	file, err := os.Open(filepath.Join(filepath.Dir(cmp.Or(root, "/proc/self/root")), "mountinfo"))
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return mountinfo.GetMountsFromReader(file, nil)
}
