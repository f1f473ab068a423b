package backup

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Schedule periodically writes a backup of this replica to a directory, and deletes the oldest backups.
//
// Backups of another cluster are never deleted. If the replicas lost their data and formed a new cluster, those
// backups are the only remaining copy of the old state.
type Schedule struct {
	Dir      string        // backup directory; created if necessary
	Interval time.Duration // interval between backups
	Keep     int           // number of backups to keep in addition to the newest one
	Node     Source
	Logger   hclog.Logger
	// DataDir is the replica's data directory. If Dir is on the same volume, backups leave room for the replica.
	DataDir string

	freeBytes func() int64 // replaces the measurement of free space in tests

	filesMu sync.Mutex // held while files in Dir are listed or changed; guards owner and loggedForeign
	// owner identifies the replica while Node cannot, because it has not started.
	owner cluster.Identity
	// loggedForeign is the number of backups of other clusters in the last directory listing. A warning is logged
	// when the number grows.
	loggedForeign int

	mu        sync.Mutex // guards the following fields
	startedAt time.Time  // when Serve was called
	newestAt  time.Time  // creation time of the newest backup; zero if there is none
	busySince time.Time  // start of the current work on the directory; zero between backups
	stats     Stats      // Every, Age and Running are unset here; the Stats method computes them
}

// Stats are the statistics of a Schedule.
type Stats struct {
	Interval time.Duration // interval between backups
	Age      time.Duration // age of the newest backup, or the time since Serve was called if there is none
	Size     int64         // bytes of the newest backup
	Made     uint64        // backups written since Serve was called
	Failures uint64        // failed attempts since Serve was called

	ConsecutiveFailures int           // failed attempts since the last successful one
	LastError           string        // why the last of those failed
	Running             time.Duration // how long the current attempt has taken; 0 between backups
}

const (
	backupSuffix = ".backup"
	// A failed backup is retried after firstRetryDelay, and then every retryInterval, unless Schedule.Interval is
	// shorter.
	firstRetryDelay = 10 * time.Second
	retryInterval   = time.Minute
	// startupTime is how long a replica may take to start or to find its cluster before a backup counts as failed.
	startupTime = 5 * time.Minute
)

// Stats returns the schedule's current statistics. Stats is safe for concurrent use.
func (s *Schedule) Stats() Stats {
	s.mu.Lock()
	defer s.mu.Unlock()
	stats := s.stats
	stats.Interval = s.Interval
	if since := cmp.Or(s.newestAt, s.startedAt); !since.IsZero() {
		stats.Age = max(time.Since(since), 0)
	}
	if !s.busySince.IsZero() {
		stats.Running = time.Since(s.busySince)
	}
	return stats
}

// withLock calls update while holding s.mu.
func (s *Schedule) withLock(update func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	update()
}

// Serve writes backups until ctx is canceled, and then returns nil. A backup is due one interval after the newest
// backup in the directory, so frequent restarts do not cause extra backups.
func (s *Schedule) Serve(ctx context.Context) error {
	s.withLock(func() { s.startedAt = time.Now() })
	wait := time.Second
	for backoff.Sleep(ctx, wait) {
		if s.Node.NodeID() == "" {
			continue // The replica is still starting.
		}
		s.withLock(func() { s.busySince = time.Now() })
		wait = s.backUpIfDue(ctx)
		s.withLock(func() { s.busySince = time.Time{} })
	}
	return nil
}

// backUpIfDue writes a backup unless the newest one is recent, and returns the time until the next attempt.
func (s *Schedule) backUpIfDue(ctx context.Context) (wait time.Duration) {
	s.filesMu.Lock()
	newestAt := s.refreshNewest()
	s.filesMu.Unlock()
	if !newestAt.IsZero() && time.Since(newestAt) < s.Interval {
		return min(s.Interval-time.Since(newestAt), s.Interval)
	}
	err := s.writeBackup(ctx)
	switch {
	case err == nil:
		s.withLock(func() {
			s.stats.Made++
			s.stats.ConsecutiveFailures = 0
			s.stats.LastError = ""
		})
		return s.Interval
	case ctx.Err() != nil:
		return s.Interval
	case errors.Is(err, cluster.ErrStarting) && time.Since(s.startedAt) < startupTime:
		return time.Second // There is no state to back up yet.
	}
	wait = min(retryInterval, s.Interval)
	s.withLock(func() {
		if s.stats.ConsecutiveFailures == 0 {
			wait = min(firstRetryDelay, s.Interval)
		}
		s.stats.Failures++
		s.stats.ConsecutiveFailures++
		s.stats.LastError = err.Error()
	})
	s.Logger.Error("scheduled backup failed; will retry", "dir", s.Dir, "retry_in", wait, "error", err)
	return wait
}

// refreshNewest finds the newest backup in the directory, records its time and size for Stats, and returns its creation
// time. The time is zero if there is no backup, or if all backups are dated more than one interval in the
// future. If the directory is unreadable, the previous result is returned.
func (s *Schedule) refreshNewest() (newestAt time.Time) {
	names, _, err := s.listFiles()
	if err != nil {
		return s.newestAt
	}
	var size int64
	if len(names) > 0 {
		name := names[len(names)-1]
		if createdAt, _ := s.parseName(name); !s.isFutureDated(createdAt) {
			newestAt = createdAt
		}
		if info, err := os.Stat(filepath.Join(s.Dir, name)); err == nil {
			size = info.Size()
		}
	}
	s.withLock(func() {
		s.newestAt = newestAt
		s.stats.Size = size
	})
	return newestAt
}

// writeBackup deletes old backups and then writes a new one. Deleting comes first because the old backups may be
// filling the disk.
func (s *Schedule) writeBackup(ctx context.Context) error {
	if err := os.MkdirAll(s.Dir, 0o700); err != nil {
		return err
	}
	s.filesMu.Lock()
	err := s.prune(s.Keep)
	s.filesMu.Unlock() // The snapshot for the backup may need MakeRoom.
	if err != nil {
		s.Logger.Warn("cannot delete old backups", "dir", s.Dir, "error", err)
	}
	stream, err := Take(ctx, s.Node)
	if err != nil {
		return err
	}
	defer stream.Close()
	s.filesMu.Lock()
	defer s.filesMu.Unlock()
	reserve, err := s.reserveSpace(stream.Size)
	if err != nil {
		return err
	}
	start := time.Now()
	// If the clock was set back, another cluster's backup may have this timestamp. Use the next free second.
	timestamp := start
	for s.isForeign(filepath.Base(s.pathFor(timestamp))) {
		timestamp = timestamp.Add(time.Second)
	}
	path := s.pathFor(timestamp)
	contents, err := save(path, stream, reserve)
	if err != nil {
		return err
	}
	s.refreshNewest()
	s.Logger.Info("backup written", "file", path, "index", contents.Index, "bytes", contents.Size,
		"took", time.Since(start).Round(time.Millisecond))
	return nil
}
