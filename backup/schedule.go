package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Schedule writes backups of this replica to a directory, and deletes the oldest ones. Those of another cluster
// stay: if the replicas have lost their data, they are all that is left of it.
type Schedule struct {
	Dir    string
	Every  time.Duration
	Keep   int // how many are there beside the newest
	Node   Source
	Logger hclog.Logger

	strangers int // backups of other clusters that the log has told of

	mu            sync.Mutex
	began, newest time.Time
	done          Figures // without Every and Age, which follow from the others
}

// Figures are for metrics.
type Figures struct {
	Every, Age     time.Duration // since the newest backup; if there is none yet, since the start
	Size           int64
	Made, Failures uint64
}

const (
	suffix = ".backup"
	// again is how soon a backup that failed is tried again, if Every is not sooner.
	again = time.Minute
)

// Figures returns how old the newest backup is, and what has been done since the start.
func (s *Schedule) Figures() Figures {
	s.mu.Lock()
	defer s.mu.Unlock()
	f := s.done
	f.Every = s.Every
	if since := cmp.Or(s.newest, s.began); !since.IsZero() {
		f.Age = max(time.Since(since), 0)
	}
	return f
}

// change changes what Figures tells.
func (s *Schedule) change(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

// Serve makes backups until ctx ends. The first is due when the newest one in the directory is old
// enough, so a replica that restarts often does not fill it.
func (s *Schedule) Serve(ctx context.Context) error {
	s.change(func() { s.began = time.Now() })
	for wait := time.Second; backoff.For(ctx, wait); { // until the replica has its state
		if s.Node.NodeID() == "" {
			continue
		}
		if newest := s.look(); !newest.IsZero() && time.Since(newest) < s.Every {
			wait = min(s.Every-time.Since(newest), s.Every)
			continue
		}
		wait = s.Every
		err := s.once(ctx)
		if err == nil {
			s.change(func() { s.done.Made++ })
		} else if ctx.Err() == nil {
			s.change(func() { s.done.Failures++ })
			wait = min(again, s.Every)
			s.Logger.Error("scheduled backup failed; will retry", "dir", s.Dir, "retry_in", wait, "error", err)
		}
	}
	return nil
}

// prefix begins the names of this replica's backups: several replicas may share a directory.
func (s *Schedule) prefix() string { return "kvctrl-" + s.Node.NodeID() + "-" }

const stamp = "20060102T150405Z"

func (s *Schedule) path(at time.Time) string {
	return filepath.Join(s.Dir, s.prefix()+at.UTC().Format(stamp)+suffix)
}

// files returns this replica's backups, the oldest first, and what a crash has left of unfinished
// ones. A name from far in the future is that of a clock which was wrong: it counts as the oldest.
func (s *Schedule) files() (all, unfinished []string, err error) {
	entries, err := os.ReadDir(s.Dir)
	if err != nil {
		return nil, nil, err
	}
	var ahead []string
	strangers, newest := 0, ""
	for _, e := range entries {
		name, partial := strings.CutSuffix(e.Name(), partialSuffix)
		if partial { // see Save
			name = strings.TrimPrefix(name[:max(0, strings.LastIndexByte(name, '.'))], ".")
		}
		switch at, ours := s.madeAt(name); {
		case !ours:
		case partial:
			unfinished = append(unfinished, e.Name())
		case s.strange(name):
			strangers, newest = strangers+1, max(newest, name)
		case s.ahead(at):
			ahead = append(ahead, name)
		default:
			all = append(all, name)
		}
	}
	if strangers > s.strangers {
		s.Logger.Warn("backup directory contains backups of another cluster",
			"dir", s.Dir, "backups", strangers, "newest", newest,
			"hint", "this cluster never deletes these backups; to recover their state, use kvctrld restore")
	}
	s.strangers = strangers
	slices.Sort(all)
	return append(ahead, all...), unfinished, nil
}

// strange reports whether a file has a backup of another cluster, or cannot be read to find out. What is no backup
// any more is nobody's.
func (s *Schedule) strange(name string) bool {
	f, err := os.Open(filepath.Join(s.Dir, name))
	if err != nil {
		_, err = os.Lstat(filepath.Join(s.Dir, name))
		return err == nil // it is there, and cannot be read
	}
	defer f.Close()
	h, err := ReadHeader(f)
	if err != nil {
		return !errors.Is(err, ErrFormat)
	}
	node, knows := s.Node.(interface{ Identity() cluster.Identity })
	return knows && h.ClusterID != "" && h.ClusterID != node.Identity().ClusterID
}

func (s *Schedule) ahead(at time.Time) bool { return time.Until(at) > s.Every }

func (s *Schedule) madeAt(name string) (time.Time, bool) {
	text, ours := strings.CutPrefix(name, s.prefix())
	text, whole := strings.CutSuffix(text, suffix)
	at, err := time.Parse(stamp, text)
	return at, ours && whole && err == nil
}

// look notes the newest backup that is there, and returns when it was made.
func (s *Schedule) look() (newest time.Time) {
	files, _, err := s.files()
	if err != nil {
		return s.newest
	}
	var size int64
	if len(files) > 0 {
		name := files[len(files)-1]
		if at, _ := s.madeAt(name); !s.ahead(at) {
			newest = at
		}
		if info, err := os.Stat(filepath.Join(s.Dir, name)); err == nil {
			size = info.Size()
		}
	}
	s.change(func() { s.newest, s.done.Size = newest, size })
	return newest
}

func (s *Schedule) once(ctx context.Context) error {
	if err := os.MkdirAll(s.Dir, 0o700); err != nil {
		return err
	}
	if err := s.tidy(); err != nil {
		s.Logger.Warn("cannot delete old backups", "dir", s.Dir, "error", err)
	}
	from, err := Take(ctx, s.Node)
	if err != nil {
		return err
	}
	defer from.Close()
	began := time.Now()
	path := s.path(began)
	for at := began; s.strange(filepath.Base(path)); path = s.path(at) { // the clock has been set back
		at = at.Add(time.Second)
	}
	c, err := Save(path, from)
	if err != nil {
		return err
	}
	s.look()
	s.Logger.Info("backup written", "file", path, "index", c.Index, "bytes", c.Size,
		"took", time.Since(began).Round(time.Millisecond))
	return nil
}

// tidy deletes the oldest backups, and what a crash has left of unfinished ones. It comes first: they may be why
// there is no room for a new one.
func (s *Schedule) tidy() error {
	files, unfinished, err := s.files()
	for _, name := range append(unfinished, files[:max(0, len(files)-s.Keep)]...) {
		if removed := os.Remove(filepath.Join(s.Dir, name)); removed != nil {
			err = errors.Join(err, fmt.Errorf("delete a backup: %w", removed))
		}
	}
	return err
}
