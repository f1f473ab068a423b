package backup

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// timestampLayout is the format of the UTC creation time in a backup's file name.
const timestampLayout = "20060102T150405Z"

// namePrefix returns the file name prefix of this replica's backups. The prefix contains the node ID, so that
// several replicas can share a directory.
func (s *Schedule) namePrefix() string {
	return "kvctrl-" + cmp.Or(s.Node.NodeID(), s.owner.NodeID) + "-"
}

// pathFor returns the path of this replica's backup with the given creation time.
func (s *Schedule) pathFor(at time.Time) string {
	return filepath.Join(s.Dir, s.namePrefix()+at.UTC().Format(timestampLayout)+backupSuffix)
}

// parseName returns the creation time in a file name, and whether the name is that of a backup of this replica.
func (s *Schedule) parseName(name string) (createdAt time.Time, isOwn bool) {
	timestamp, hasPrefix := strings.CutPrefix(name, s.namePrefix())
	timestamp, hasSuffix := strings.CutSuffix(timestamp, backupSuffix)
	createdAt, err := time.Parse(timestampLayout, timestamp)
	return createdAt, hasPrefix && hasSuffix && err == nil
}

// finalName returns NAME for a temporary file of Save, which is called .NAME.RANDOM.partial. Any other file name is
// returned unchanged.
func finalName(fileName string) (name string, isPartial bool) {
	name, isPartial = strings.CutSuffix(fileName, partialSuffix)
	if !isPartial {
		return fileName, false
	}
	randomStart := max(0, strings.LastIndexByte(name, '.'))
	return strings.TrimPrefix(name[:randomStart], "."), true
}

// listFiles returns the names of this replica's complete backups, oldest first, and of the partial files that a
// crash left behind. Future-dated backups count as the oldest. Backups of other clusters are omitted.
func (s *Schedule) listFiles() (complete, partial []string, err error) {
	entries, err := os.ReadDir(s.Dir)
	if err != nil {
		return nil, nil, err
	}
	var futureDated, foreign []string
	for _, entry := range entries {
		name, isPartial := finalName(entry.Name())
		createdAt, isOwn := s.parseName(name)
		if !isOwn {
			continue
		}
		switch {
		case isPartial:
			partial = append(partial, entry.Name())
		case s.isForeign(name):
			foreign = append(foreign, name)
		case s.isFutureDated(createdAt):
			futureDated = append(futureDated, name)
		default:
			complete = append(complete, name)
		}
	}
	if len(foreign) > s.loggedForeign {
		s.Logger.Warn("backup directory contains backups of another cluster",
			"dir", s.Dir, "backups", len(foreign), "newest", slices.Max(foreign),
			"hint", "this cluster never deletes these backups; to recover their state, use kvctrld restore")
	}
	s.loggedForeign = len(foreign)
	slices.Sort(complete)
	return append(futureDated, complete...), partial, nil
}

// isForeign reports whether the named file must be preserved because it is a backup of another cluster, or is
// unreadable and therefore might be one. A missing file and a file without a valid header are not foreign.
func (s *Schedule) isForeign(name string) bool {
	path := filepath.Join(s.Dir, name)
	f, err := os.Open(path)
	if err != nil {
		_, err = os.Lstat(path)
		return err == nil // The file exists but is unreadable.
	}
	defer f.Close()
	header, err := ReadHeader(f)
	if err != nil {
		return !errors.Is(err, ErrFormat)
	}
	return header.ClusterID != "" && header.ClusterID != cmp.Or(s.Node.Identity().ClusterID, s.owner.ClusterID)
}

// isFutureDated reports whether a creation time is more than one interval in the future, which means that the clock
// was wrong when the backup was written.
func (s *Schedule) isFutureDated(at time.Time) bool { return time.Until(at) > s.Interval }

// prune deletes this replica's partial files and all of its backups except the newest keep.
func (s *Schedule) prune(keep int) error {
	complete, partial, err := s.listFiles()
	expired := complete[:max(0, len(complete)-keep)]
	for _, name := range slices.Concat(partial, expired) {
		if removeErr := os.Remove(filepath.Join(s.Dir, name)); removeErr != nil {
			err = errors.Join(err, fmt.Errorf("delete a backup: %w", removeErr))
		}
	}
	return err
}
