package backup

import (
	"os"
	"path/filepath"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
)

// Retention gives way to free space. On the replica's own volume, old backups are deleted long before they could stop
// the replica or crowd out its token IDs. The newest backup is never deleted.

// comfortableFree is the free space below which the status warns of a filling data volume.
const comfortableFree = 8 * diskspace.ReplicaMinimum

// spaceLimits returns the free space that a backup of the given size must leave, and the space for which older backups
// are deleted. On the data volume, both include room for the next snapshot, which is about as large as a backup.
func (s *Schedule) spaceLimits(size int64) (required, wanted int64) {
	if !diskspace.SameFileSystem(s.Dir, s.DataDir) {
		// A separate volume needs no reserve. An eighth of the backup's size is a safety margin.
		return 0, size / 8
	}
	// Three times the size leaves room for that snapshot and two more files like it before the status warns.
	return diskspace.Reserve + size, comfortableFree + 3*size
}

// freeSpace returns the free bytes in the backup directory.
func (s *Schedule) freeSpace() (int64, error) {
	if s.freeBytes != nil {
		return s.freeBytes(), nil
	}
	return diskspace.Free(s.Dir)
}

// reserveSpace makes room for a backup of the given size, and returns an error if it still does not fit. Otherwise it
// returns the space that the backup must leave free.
func (s *Schedule) reserveSpace(size int64) (required int64, err error) {
	required, wanted := s.spaceLimits(size)
	s.deleteUntilFree(size + wanted)
	if free, err := s.freeSpace(); err == nil && required > 0 && free-size < required {
		return 0, &diskspace.ReserveError{Path: s.Dir, Free: free, Reserve: required}
	}
	return required, nil
}

// deleteUntilFree deletes this replica's backups, oldest first, until the given space is free or one backup is left.
func (s *Schedule) deleteUntilFree(wanted int64) {
	complete, _, _ := s.listFiles()
	for _, name := range complete[:max(len(complete)-1, 0)] {
		free, err := s.freeSpace()
		if err != nil || free >= wanted {
			return
		}
		if err := os.Remove(filepath.Join(s.Dir, name)); err != nil {
			s.Logger.Warn("cannot delete an old backup to free disk space", "error", err)
			continue
		}
		s.Logger.Warn("deleted a backup early to free disk space", "file", name, "free_bytes", free,
			"hint", "to keep as many backups as --backup-keep says, put --backup-dir on a larger, separate volume")
	}
}

// MakeRoom deletes partial and old backups of the given replica if they are filling its data volume. It may be called
// at any time, even before the node has started. It does nothing while a backup is being written.
func (s *Schedule) MakeRoom(replica cluster.Identity) {
	if !s.filesMu.TryLock() {
		return
	}
	defer s.filesMu.Unlock()
	if !diskspace.SameFileSystem(s.Dir, s.DataDir) {
		return
	}
	s.owner = replica
	// Keep does not count the newest backup.
	if err := s.prune(s.Keep + 1); err != nil {
		s.Logger.Warn("cannot delete old backups", "dir", s.Dir, "error", err)
	}
	s.deleteUntilFree(comfortableFree)
}
