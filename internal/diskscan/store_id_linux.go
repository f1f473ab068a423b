package diskscan

import (
	"time"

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
