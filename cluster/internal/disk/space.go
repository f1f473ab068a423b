package disk

import (
	"fmt"

	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
)

// CheckSpace returns the free disk space in bytes, and ErrDiskSpace if that is less than floor. A negative floor
// disables the check.
func CheckSpace(floor int64, path string, freeBytes func() (int64, error)) (free int64, err error) {
	if floor < 0 {
		return 0, nil
	}
	free, err = freeBytes()
	if err != nil {
		return 0, DirError(path, "%w", err)
	}
	if free < floor {
		err = fmt.Errorf("%w under %q: %d bytes are free, the minimum is %d; free some space and restart this replica",
			ErrDiskSpace, path, free, floor)
	}
	return free, err
}

// FreeBytes returns the free space on the directory's disk.
func (d *Dir) FreeBytes() (int64, error) { return diskspace.Free(d.Path) }
