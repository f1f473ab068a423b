package disk

import (
	"errors"
	"io/fs"
	"os"
	"syscall"
)

// giveToOwner hands the files in a data directory to the directory's owner, if this process runs as root. Offline
// commands call it even after a failure, because a single file of root's can keep the service from starting.
func giveToOwner(path string) error {
	if os.Geteuid() != 0 {
		return nil
	}
	dir, err := os.OpenRoot(path) // The owner's symbolic links must not lead root out of the directory.
	if err != nil {
		return DirError(path, "%w", err)
	}
	defer dir.Close()
	info, err := dir.Stat(".")
	if err != nil {
		return DirError(path, "%w", err)
	}
	owner := info.Sys().(*syscall.Stat_t)
	if owner.Uid == 0 {
		return nil
	}
	err = fs.WalkDir(dir.FS(), ".", func(name string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		return dir.Lchown(name, int(owner.Uid), int(owner.Gid))
	})
	// On NFS or in a container without capabilities, root is an ordinary user, and keeps its files like any other.
	if err != nil && !errors.Is(err, fs.ErrPermission) {
		return DirError(path, "cannot give its files to user id %d: %w", owner.Uid, err)
	}
	return nil
}
