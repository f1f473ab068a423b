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
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
)

func sample(t testing.TB) []byte {
	b, err := os.ReadFile("../testdata/backups/level2.backup")
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// Every byte counts: no damaged or shortened backup passes the check.
func TestCheck_Damaged(t *testing.T) {
	whole := sample(t)
	if _, err := Check(bytes.NewReader(whole)); err != nil {
		t.Fatal(err)
	}
	for at := range whole {
		if at > 200 && at < len(whole)-200 && at%13 != 0 {
			continue
		}
		damaged := bytes.Clone(whole)
		damaged[at] ^= 0x20
		if _, err := Check(bytes.NewReader(damaged)); err == nil {
			t.Errorf("byte %d is damaged, and it passes", at)
		}
		if _, err := Check(bytes.NewReader(whole[:at])); err == nil {
			t.Errorf("cut off after %d bytes, and it passes", at)
		}
	}
}

func FuzzCheck(f *testing.F) {
	f.Add(sample(f))
	f.Add(Header{ClusterID: "c", Made: time.Unix(1, 0)}.Append(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		if h, err := ReadHeader(bytes.NewReader(b)); err == nil {
			if again, err := ReadHeader(bytes.NewReader(h.Append(nil))); err != nil || again != h {
				t.Errorf("%+v becomes %+v, %v", h, again, err)
			}
		}
		_, _ = Check(bytes.NewReader(b))
	})
}

// What was there stays until there is something better.
func TestSave(t *testing.T) {
	whole, dir := sample(t), t.TempDir()
	file := filepath.Join(dir, "b")
	c, err := Save(file, bytes.NewReader(whole))
	if err != nil || c.ClusterID == "" || c.Index == 0 {
		t.Fatalf("%+v, %v", c, err)
	}
	broken := io.MultiReader(bytes.NewReader(whole[:1000]), &failing{})
	if _, err := Save(file, broken); !errors.Is(err, errBroken) {
		t.Errorf("a broken connection: %v", err)
	}
	if got, err := os.ReadFile(file); err != nil || !bytes.Equal(got, whole) {
		t.Errorf("the backup before is gone (%v)", err)
	}
	if left, _ := os.ReadDir(dir); len(left) != 1 {
		t.Errorf("left over: %v", left)
	}
}

var errBroken = errors.New("connection reset")

type failing struct{}

func (*failing) Read([]byte) (int, error) { return 0, errBroken }

// source is a replica whose snapshots can fail.
type source struct {
	snapshot []byte
	fails    error
	cluster  string
}

func (s *source) Identity() cluster.Identity { return cluster.Identity{ClusterID: s.cluster} }

func (*source) NodeID() string { return "n1" }

func (s *source) Backup(context.Context) (*cluster.Backup, error) {
	if s.fails != nil {
		return nil, s.fails
	}
	return &cluster.Backup{ReadCloser: io.NopCloser(bytes.NewReader(s.snapshot)), Size: int64(len(s.snapshot)),
		ClusterID: s.cluster}, nil
}

// A schedule goes on after a restart, keeps the newest ones, leaves those of others alone, and tells
// how old the newest is while there are no new ones.
func TestSchedule(t *testing.T) {
	whole := bytes.NewReader(sample(t))
	if _, err := ReadHeader(whole); err != nil {
		t.Fatal(err)
	}
	snapshot, err := io.ReadAll(whole)
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(t.TempDir(), "new")
	synctest.Test(t, func(t *testing.T) {
		replica := &source{snapshot: snapshot}
		run := func(d time.Duration) *Schedule {
			s := &Schedule{Dir: dir, Every: time.Hour, Keep: 3, Node: replica, Logger: hclog.NewNullLogger()}
			ctx, cancel := context.WithTimeout(t.Context(), d)
			defer cancel()
			if err := s.Serve(ctx); err != nil {
				t.Error(err)
			}
			return s
		}
		count := func() int {
			all, err := filepath.Glob(filepath.Join(dir, "kvctrl-n1-*.backup"))
			if err != nil {
				t.Error(err)
			}
			return len(all)
		}
		if f := run(90 * time.Minute).Figures(); f.Made != 2 || count() != 2 || f.Age > 31*time.Minute || f.Size == 0 {
			t.Errorf("%+v, %d files", f, count())
		}
		others := filepath.Join(dir, "kvctrl-n10-20200101T000000Z.backup")
		if err := os.WriteFile(others, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		if f := run(20 * time.Minute).Figures(); f.Made != 0 {
			t.Errorf("one more after a restart: %+v", f)
		}
		if f := run(5 * time.Hour).Figures(); f.Made != 5 || count() != 4 {
			t.Errorf("%+v, %d files", f, count())
		}
		replica.fails = cluster.ErrStarting
		if f := run(3 * time.Hour).Figures(); f.Made != 0 || f.Failures < 100 || f.Age < 2*time.Hour || count() != 3 {
			t.Errorf("without success: %+v, %d files", f, count())
		}
		if _, err := os.Stat(others); err != nil {
			t.Errorf("another replica's: %v", err)
		}
	})
}

// What a crash has left does not stay, also while no backup succeeds. Another replica's, whose id
// begins with this one's, does. A name from the future neither stops the schedule nor outlives it.
func TestSchedule_Leftovers(t *testing.T) {
	whole := bytes.NewReader(sample(t))
	if _, err := ReadHeader(whole); err != nil {
		t.Fatal(err)
	}
	snapshot, err := io.ReadAll(whole)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		const (
			mine   = ".kvctrl-n1-20000101T000000Z.backup.123.partial"
			others = ".kvctrl-n1-b-20000101T000000Z.backup.123.partial"
			future = "kvctrl-n1-20360101T000000Z.backup"
		)
		for _, name := range []string{mine, others, future} {
			if err := os.WriteFile(filepath.Join(dir, name), nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		there := func(name string) bool {
			_, err := os.Stat(filepath.Join(dir, name))
			return err == nil
		}
		replica := &source{snapshot: snapshot, fails: cluster.ErrStarting}
		s := &Schedule{Dir: dir, Every: time.Hour, Keep: 2, Node: replica, Logger: hclog.NewNullLogger()}
		run := func(d time.Duration) {
			ctx, cancel := context.WithTimeout(t.Context(), d)
			defer cancel()
			if err := s.Serve(ctx); err != nil {
				t.Error(err)
			}
		}
		run(3 * time.Hour)
		if f := s.Figures(); there(mine) || !there(others) || !there(future) || f.Failures == 0 || f.Age < 2*time.Hour {
			t.Errorf("without success: mine %v, others %v, future %v, %+v", there(mine), there(others),
				there(future), f)
		}
		replica.fails = nil
		run(150 * time.Minute)
		if f := s.Figures(); f.Made != 3 || there(future) || !there(others) {
			t.Errorf("afterwards: others %v, future %v, %+v", there(others), there(future), f)
		}
	})
}

// A cluster that begins anew, with the same replicas and directory, never deletes the backups of the one before:
// neither to make room, nor by their names after the clock was set back. It begins with its own at once.
func TestSchedule_AnotherCluster(t *testing.T) {
	whole := bytes.NewReader(sample(t))
	if _, err := ReadHeader(whole); err != nil {
		t.Fatal(err)
	}
	snapshot, err := io.ReadAll(whole)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		run := func(cluster string, d time.Duration) Figures {
			s := &Schedule{Dir: dir, Every: time.Hour, Keep: 2, Node: &source{snapshot: snapshot, cluster: cluster},
				Logger: hclog.New(&hclog.LoggerOptions{Output: &log})}
			ctx, cancel := context.WithTimeout(t.Context(), d)
			defer cancel()
			if err := s.Serve(ctx); err != nil {
				t.Error(err)
			}
			return s.Figures()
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
		if count("before") != 3 || log.Len() > 0 && strings.Contains(log.String(), "another cluster") {
			t.Fatalf("%d backups\n%s", count("before"), &log)
		}
		// The newest one as if the clock had been an hour ahead.
		files, _ := filepath.Glob(filepath.Join(dir, "*.backup"))
		ahead := filepath.Join(dir, "kvctrl-n1-"+time.Now().Add(time.Second).UTC().Format(stamp)+suffix)
		if err := os.Rename(files[0], ahead); err != nil {
			t.Fatal(err)
		}
		if f := run("after", 5*time.Hour); f.Made != 5 || count("before") != 3 || count("after") != 3 {
			t.Errorf("%+v; of the cluster before %d, of this one %d", f, count("before"), count("after"))
		}
		n := strings.Count(log.String(), "backups of another cluster")
		if n != 1 || !strings.Contains(log.String(), "kvctrld restore") {
			t.Errorf("the log tells of them %d times, want once:\n%s", n, &log)
		}
	})
}

// TestSchedule_Unsearchable: names in a directory that cannot be searched are not taken for other clusters' backups,
// so that the next free one is not looked for forever.
func TestSchedule_Unsearchable(t *testing.T) {
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if (&Schedule{Dir: file}).strange("backup") {
		t.Error("it is strange")
	}
}
