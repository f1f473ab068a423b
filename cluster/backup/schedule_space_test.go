package backup

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/osutil/diskspace"
)

// In these tests, each file in the backup directory takes fileCost bytes of a simulated volume.
const fileCost = 100 << 20

func scheduleOnVolume(t *testing.T, capacity *int64) (s *Schedule, files func() []string) {
	dir := t.TempDir()
	files = func() []string {
		names, _ := filepath.Glob(filepath.Join(dir, "*"))
		return names
	}
	return &Schedule{
		Dir: dir, DataDir: t.TempDir(), Interval: time.Hour, Keep: 24, Logger: hclog.NewNullLogger(),
		Node:      &fakeSource{snapshot: goldenSnapshot(t), clusterID: "c"},
		freeBytes: func() int64 { return *capacity - int64(len(files()))*fileCost },
	}, files
}

func serveFor(t *testing.T, s *Schedule, d time.Duration) {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	defer cancel()
	if err := s.Serve(ctx); err != nil {
		t.Error(err)
	}
}

func TestSchedule_RespectsFreeSpace(t *testing.T) {
	for name, tc := range map[string]struct {
		capacity    int64
		otherVolume bool
		made        uint64
		files       int
	}{
		"room for all":          {capacity: 100 << 30, made: 10, files: 10},
		"room for some":         {capacity: comfortableFree + 3*fileCost + fileCost/2, made: 10, files: 4},
		"room for the newest":   {capacity: diskspace.Reserve + 2*fileCost + fileCost/2, made: 10, files: 2},
		"no room":               {capacity: diskspace.Reserve},
		"a small backup volume": {capacity: 3 * fileCost, otherVolume: true, made: 10, files: 3},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, files := scheduleOnVolume(t, &tc.capacity)
				if tc.otherVolume {
					s.DataDir = ""
				}
				serveFor(t, s, 9*time.Hour+30*time.Minute)
				stats := s.Stats()
				if stats.Made != tc.made || len(files()) != tc.files || (stats.Failures > 0) != (tc.made == 0) {
					t.Errorf("got %+v and %d files, want %d backups and %d files",
						stats, len(files()), tc.made, tc.files)
				}
			})
		})
	}
}

func TestSchedule_MakeRoomBeforeTheNodeStarts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		capacity := int64(100 << 30)
		s, files := scheduleOnVolume(t, &capacity)
		serveFor(t, s, 5*time.Hour+30*time.Minute)
		newest := files()[5]
		partial := filepath.Join(s.Dir, "."+filepath.Base(newest)+".123"+partialSuffix)
		if err := os.WriteFile(partial, nil, 0o600); err != nil {
			t.Fatal(err)
		}

		capacity = 7 * fileCost
		restarted := &Schedule{
			Dir: s.Dir, DataDir: s.DataDir, Interval: s.Interval, Keep: s.Keep, Node: cluster.New(), Logger: s.Logger,
			freeBytes: s.freeBytes,
		}
		restarted.MakeRoom(cluster.Identity{NodeID: "n1", ClusterID: "another"})
		if got := files(); len(got) != 6 {
			t.Errorf("a replica of another cluster left %q, want the 6 complete backups", got)
		}
		restarted.MakeRoom(cluster.Identity{NodeID: "n1", ClusterID: "c"})
		if got := files(); len(got) != 1 || got[0] != newest {
			t.Errorf("got %q, want only %q", got, newest)
		}
	})
}
