package backup

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
)

// goldenBackup returns the bytes of a valid backup of format level 2.
func goldenBackup(t testing.TB) []byte {
	b, err := os.ReadFile("../../testdata/backups/level2.backup")
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// goldenSnapshot returns the golden backup without its header.
func goldenSnapshot(t *testing.T) []byte {
	backup := bytes.NewReader(goldenBackup(t))
	if _, err := ReadHeader(backup); err != nil {
		t.Fatal(err)
	}
	snapshot, err := io.ReadAll(backup)
	if err != nil {
		t.Fatal(err)
	}
	return snapshot
}

func TestCheck_RejectsCorruptedOrTruncatedBackup(t *testing.T) {
	golden := goldenBackup(t)
	if _, err := Check(bytes.NewReader(golden)); err != nil {
		t.Fatal(err)
	}
	for at := range golden {
		// To save time, test all offsets near both ends, but only every 13th in between.
		if at > 200 && at < len(golden)-200 && at%13 != 0 {
			continue
		}
		damaged := bytes.Clone(golden)
		damaged[at] ^= 0x20
		if _, err := Check(bytes.NewReader(damaged)); err == nil {
			t.Errorf("byte %d corrupted: got no error, want one", at)
		}
		if _, err := Check(bytes.NewReader(golden[:at])); err == nil {
			t.Errorf("truncated to %d bytes: got no error, want one", at)
		}
	}
}

func FuzzCheck(f *testing.F) {
	f.Add(goldenBackup(f))
	f.Add(Header{ClusterID: "c", Made: time.Unix(1, 0)}.Append(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		if want, err := ReadHeader(bytes.NewReader(b)); err == nil {
			got, err := ReadHeader(bytes.NewReader(want.Append(nil)))
			if err != nil || got != want {
				t.Errorf("header round trip: got %+v, %v; want %+v", got, err, want)
			}
		}
		_, _ = Check(bytes.NewReader(b))
	})
}

func TestSave_KeepsPreviousFileOnError(t *testing.T) {
	golden, dir := goldenBackup(t), t.TempDir()
	file := filepath.Join(dir, "b")
	c, err := Save(file, bytes.NewReader(golden))
	if err != nil || c.ClusterID == "" || c.Index == 0 {
		t.Fatalf("got %+v, %v; want a cluster ID and an index", c, err)
	}
	broken := io.MultiReader(bytes.NewReader(golden[:1000]), iotest.ErrReader(errConnectionReset))
	if _, err := Save(file, broken); !errors.Is(err, errConnectionReset) {
		t.Errorf("got error %v, want %v", err, errConnectionReset)
	}
	if got, err := os.ReadFile(file); err != nil || !bytes.Equal(got, golden) {
		t.Errorf("got %d bytes, %v; want the previous backup unchanged", len(got), err)
	}
	if left, _ := os.ReadDir(dir); len(left) != 1 {
		t.Errorf("got files %v, want only the previous backup", left)
	}
}

var errConnectionReset = errors.New("connection reset")

// fakeSource is a Source that returns a fixed snapshot, or err if err is set.
type fakeSource struct {
	snapshot  []byte
	err       error
	clusterID string
}

func (s *fakeSource) Identity() cluster.Identity { return cluster.Identity{ClusterID: s.clusterID} }

func (*fakeSource) NodeID() string { return "n1" }

func (s *fakeSource) Backup(context.Context) (*cluster.Backup, error) {
	if s.err != nil {
		return nil, s.err
	}
	return &cluster.Backup{ReadCloser: io.NopCloser(bytes.NewReader(s.snapshot)), Size: int64(len(s.snapshot)),
		ClusterID: s.clusterID}, nil
}

// A restart does not cause an extra backup, and the backups of other replicas are kept. While backups fail, the
// reported age keeps growing.
func TestSchedule_KeepsIntervalAndRetentionAcrossRestarts(t *testing.T) {
	snapshot := goldenSnapshot(t)
	dir := filepath.Join(t.TempDir(), "new")
	synctest.Test(t, func(t *testing.T) {
		replica := &fakeSource{snapshot: snapshot}
		run := func(d time.Duration) *Schedule {
			s := &Schedule{Dir: dir, Interval: time.Hour, Keep: 3, Node: replica, Logger: hclog.NewNullLogger()}
			serveFor(t, s, d)
			return s
		}
		// count returns the number of this replica's backups: at most the newest one and Keep more.
		count := func() int {
			all, err := filepath.Glob(filepath.Join(dir, "kvctrl-n1-*.backup"))
			if err != nil {
				t.Error(err)
			}
			return len(all)
		}
		stats := run(90 * time.Minute).Stats()
		if stats.Made != 2 || count() != 2 || stats.Age > 31*time.Minute || stats.Size == 0 {
			t.Errorf("got %+v and %d files, want 2 backups, the newest 30 minutes old", stats, count())
		}
		otherReplicaFile := filepath.Join(dir, "kvctrl-n10-20200101T000000Z.backup")
		if err := os.WriteFile(otherReplicaFile, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		stats = run(20 * time.Minute).Stats()
		if stats.Made != 0 {
			t.Errorf("after a restart within the interval: got %d backups, want 0", stats.Made)
		}
		stats = run(5 * time.Hour).Stats()
		if stats.Made != 5 || count() != 4 {
			t.Errorf("got %+v and %d files, want 5 backups and 4 files", stats, count())
		}
		replica.err = cluster.ErrStarting
		stats = run(3 * time.Hour).Stats()
		if stats.Made != 0 || stats.Failures < 100 || stats.Age < 2*time.Hour || count() != 3 {
			t.Errorf("got %+v and %d files, want only failures, an age over 2h and 3 files", stats, count())
		}
		if _, err := os.Stat(otherReplicaFile); err != nil {
			t.Errorf("another replica's backup: got %v, want the file kept", err)
		}
	})
}

// scriptedSource is a fakeSource whose backups wait for their outcome.
type scriptedSource struct {
	fakeSource
	outcomes chan error
}

func (s *scriptedSource) Backup(ctx context.Context) (*cluster.Backup, error) {
	select {
	case s.err = <-s.outcomes:
		return s.fakeSource.Backup(ctx)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func TestSchedule_StatsShowFailuresUntilABackupSucceeds(t *testing.T) {
	snapshot, dir := goldenSnapshot(t), t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		replica := &scriptedSource{fakeSource{snapshot: snapshot}, make(chan error)}
		s := &Schedule{Dir: dir, Interval: time.Hour, Node: replica, Logger: hclog.NewNullLogger()}
		go func() { _ = s.Serve(t.Context()) }() // ends with the test
		finish := func(outcome error) Stats {
			replica.outcomes <- outcome
			synctest.Wait()
			return s.Stats()
		}

		finish(errConnectionReset)
		failedAt := time.Now()
		stats := finish(errConnectionReset)
		if stats.ConsecutiveFailures != 2 || stats.LastError != errConnectionReset.Error() || stats.Running != 0 {
			t.Errorf("after two failures: got %+v", stats)
		}
		if waited := time.Since(failedAt); waited != firstRetryDelay {
			t.Errorf("got the first retry after %v, want %v", waited, firstRetryDelay)
		}
		time.Sleep(retryInterval + time.Hour)
		if stats := s.Stats(); stats.Running != time.Hour {
			t.Errorf("while a backup hangs: got %+v, want it running for an hour", stats)
		}
		if stats := finish(nil); stats.ConsecutiveFailures != 0 || stats.LastError != "" || stats.Running != 0 {
			t.Errorf("after a success: got %+v", stats)
		}
	})
}

func TestSchedule_WaitsForTheClusterToForm(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		s := &Schedule{Dir: dir, Interval: time.Hour, Node: &fakeSource{err: cluster.ErrStarting},
			Logger: hclog.NewNullLogger()}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := s.Serve(ctx); err != nil || s.Stats().Failures != 0 {
			t.Errorf("got error %v and %d failures, want none", err, s.Stats().Failures)
		}
	})
}

// Partial files are deleted even while backups fail, except those of a replica whose ID starts with this replica's
// ID. A future-dated file does not delay the next backup, and is pruned first.
func TestSchedule_DeletesOwnPartialAndFutureDatedFiles(t *testing.T) {
	snapshot := goldenSnapshot(t)
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		const (
			ownPartial   = ".kvctrl-n1-20000101T000000Z.backup.123.partial"
			otherPartial = ".kvctrl-n1-b-20000101T000000Z.backup.123.partial"
			future       = "kvctrl-n1-20360101T000000Z.backup"
		)
		for _, name := range []string{ownPartial, otherPartial, future} {
			if err := os.WriteFile(filepath.Join(dir, name), nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		exists := func(name string) bool {
			_, err := os.Stat(filepath.Join(dir, name))
			return err == nil
		}
		replica := &fakeSource{snapshot: snapshot, err: cluster.ErrStarting}
		s := &Schedule{Dir: dir, Interval: time.Hour, Keep: 2, Node: replica, Logger: hclog.NewNullLogger()}
		serveFor(t, s, 3*time.Hour)
		if stats := s.Stats(); stats.Failures == 0 || stats.Age < 2*time.Hour {
			t.Errorf("while backups fail: got %+v, want failures and an age over 2h", stats)
		}
		for name, want := range map[string]bool{ownPartial: false, otherPartial: true, future: true} {
			if got := exists(name); got != want {
				t.Errorf("while backups fail: %s exists: got %t, want %t", name, got, want)
			}
		}
		replica.err = nil
		serveFor(t, s, 150*time.Minute)
		if made := s.Stats().Made; made != 3 {
			t.Errorf("got %d backups, want 3", made)
		}
		if exists(future) {
			t.Error("the future-dated file was kept")
		}
		if !exists(otherPartial) {
			t.Error("the other replica's partial file was deleted")
		}
	})
}

// A new cluster with the same node IDs and directory neither prunes the previous cluster's backups nor overwrites
// them after the clock was set back. Its first backup is written immediately.
func TestSchedule_NeverDeletesBackupsOfAnotherCluster(t *testing.T) {
	snapshot := goldenSnapshot(t)
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		run := func(cluster string, d time.Duration) Stats {
			replica := &fakeSource{snapshot: snapshot, clusterID: cluster}
			s := &Schedule{Dir: dir, Interval: time.Hour, Keep: 2, Node: replica,
				Logger: hclog.New(&hclog.LoggerOptions{Output: &log})}
			serveFor(t, s, d)
			return s.Stats()
		}
		count := func(cluster string) (n int) {
			files, _ := filepath.Glob(filepath.Join(dir, "*.backup"))
			for _, name := range files {
				f, err := os.Open(name)
				if err != nil {
					t.Fatal(err)
				}
				if h, err := ReadHeader(f); err == nil && h.ClusterID == cluster {
					n++
				}
				f.Close()
			}
			return n
		}
		run("before", 4*time.Hour)
		if count("before") != 3 || strings.Contains(log.String(), "another cluster") {
			t.Fatalf("got %d backups, want 3 and no warning; log:\n%s", count("before"), &log)
		}
		// Give an old backup the name that the new cluster will choose for its first backup.
		files, _ := filepath.Glob(filepath.Join(dir, "*.backup"))
		ahead := filepath.Join(dir, "kvctrl-n1-"+time.Now().Add(time.Second).UTC().Format(timestampLayout)+backupSuffix)
		if err := os.Rename(files[0], ahead); err != nil {
			t.Fatal(err)
		}
		stats := run("after", 5*time.Hour)
		if stats.Made != 5 || count("before") != 3 || count("after") != 3 {
			t.Errorf("got %+v, %d files of the old cluster and %d of the new; want 5 backups, 3 and 3",
				stats, count("before"), count("after"))
		}
		n := strings.Count(log.String(), "backups of another cluster")
		if n != 1 || !strings.Contains(log.String(), "kvctrld restore") {
			t.Errorf("got %d warnings about foreign backups, want 1 that mentions restore:\n%s", n, &log)
		}
	})
}

// If every name counted as foreign, writeBackup would search for a free name forever.
func TestSchedule_NameInUnsearchableDirectoryIsNotForeign(t *testing.T) {
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if (&Schedule{Dir: file}).isForeign("backup") {
		t.Error("isForeign: got true, want false")
	}
}
