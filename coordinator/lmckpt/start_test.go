package lmckpt

import (
	"context"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// log is the replicated log, with one state machine.
type log struct {
	*memlog.Log
	dir *directory.Directory
}

func newLog() *log {
	dir := &directory.Directory{}
	return &log{memlog.New(coordinator.Plane{Directory: dir}), dir}
}

// endAfter ends the process with the nth entry from now, whose outcome it does not learn.
func (l *log) endAfter(n int, end func()) {
	last := l.Len() + n
	l.SetFault(func(context.Context, []byte) (bool, error) {
		if l.Len()+1 < last {
			return true, nil
		}
		end()
		l.SetFault(nil)
		return true, cluster.ErrUnknownOutcome
	})
}

func (l *log) Read(context.Context, cluster.Read) (cluster.Freshness, error) {
	return cluster.Freshness{}, nil
}

func (l *log) digest() registry.Digest { _, d := l.Digest(); return d }

func options(l *log) Options {
	return Options{
		Log: l, Directory: l.dir, Level: func() int { return fsm.PlaneLevel }, TokenMemory: 1 << 20,
		Logger: hclog.NewNullLogger(),
		Paths:  Paths{"testdata/checkpoint-0.5.7.post1", "testdata/metadata-0.5.7.post1.json"},
	}
}

func mustStart(t *testing.T, l *log) {
	t.Helper()
	if err := Start(t.Context(), options(l)); err != nil {
		t.Fatal(err)
	}
}

func TestStart(t *testing.T) {
	l := newLog()
	mustStart(t, l)
	d := l.dir
	at, _ := d.WarmPosition()
	if at.Next != directory.WarmDone || d.ChunkSize() != 256 || len(d.Streams()) != 2 || len(d.Quotas()) != 2 {
		t.Errorf("position %+v, chunk size %d, streams %+v, quotas %+v", at, d.ChunkSize(), d.Streams(), d.Quotas())
	}
	if total, page := d.Pins("", "", 0, 10); total != 6 || page[0].Count != 2 || page[5].Count != 1 {
		t.Errorf("%d pins: %+v", total, page)
	}
	index := l.Len()
	mustStart(t, l) // a restart
	if l.Len() != index {
		t.Error("the files were read again")
	}
	// The server goes on where it was.
	next := directory.Batch{Holder: chunks.Holder{Instance: "s1", Incarnation: 1750000000, Tier: chunks.L1,
		Backend: "dram"}, Seq: 8, Type: directory.Config}
	if v := d.Apply(&next); v != directory.Applied || d.Streams()[0].Gap || d.Counts().Missing != 0 {
		t.Errorf("the next batch is %d: %+v, %+v", v, d.Streams(), d.Counts())
	}
}

// Killed after any entry, whose outcome it does not learn, a replica goes on at its next start.
// Others with the same files may do so at the same time.
func TestStart_Killed(t *testing.T) {
	whole := newLog()
	mustStart(t, whole)
	for n := 1; n < whole.Len(); n++ {
		synctest.Test(t, func(t *testing.T) {
			l := newLog()
			ctx, end := context.WithCancel(t.Context())
			l.endAfter(n, end)
			if err := Start(ctx, options(l)); err != nil {
				t.Fatal(err)
			}
			l.SetFault(func(context.Context, []byte) (bool, error) {
				if rand.IntN(3) == 0 {
					return true, cluster.ErrUnknownOutcome
				}
				return true, nil
			})
			var both sync.WaitGroup
			for range 2 {
				both.Go(func() {
					if err := Start(t.Context(), options(l)); err != nil {
						t.Error(err)
					}
				})
			}
			both.Wait()
			if l.digest() != whole.digest() {
				t.Errorf("killed after %d entries, another state: %+v", n, l.dir.State())
			}
		})
	}
}

// A cluster in use is left alone. What servers sent since a new replica began does not matter.
func TestStart_EmptyClustersOnly(t *testing.T) {
	live := coordinator.EncodeEvents(0,
		[]directory.Batch{{Holder: chunks.Holder{Instance: "s1", Incarnation: 1750000000, Tier: chunks.L1,
			Backend: "dram"}, Seq: 9, Type: directory.Config}})
	for _, fresh := range []bool{false, true} {
		l := newLog()
		l.Commit(t, live)
		o := options(l)
		o.New = fresh
		if err := Start(t.Context(), o); err != nil {
			t.Fatal(err)
		}
		if _, begun := l.dir.WarmPosition(); begun != fresh {
			t.Errorf("new %v: begun %v", fresh, begun)
		}
		key := chunks.Key{Hash: []byte{0xff, 0, 0xff, 0, 0xff, 0, 0xff, 0}, Model: "m", Rank: 1<<24 | 1<<8}
		if found := l.dir.Chunks().Find(key, &chunks.Entry{}); found != fresh {
			t.Errorf("new %v: found %v", fresh, found)
		}
	}
}

// Whatever somebody has set in a new cluster says that it is in use, however little was sent.
func TestStart_SettingsInUse(t *testing.T) {
	for name, set := range map[string][]byte{
		"quota":         coordinator.EncodeQuota("somebody", 12345),
		"default quota": coordinator.EncodeDefaultQuota(12345),
		"pin": coordinator.EncodePins(1,
			[]chunks.Key{{Hash: []byte("hash"), Model: "m", Rank: 1<<24 | 1<<8}}, 1),
	} {
		l := newLog()
		l.Commit(t, set)
		before, o := l.digest(), options(l)
		o.New = true
		if err := Start(t.Context(), o); err != nil || l.digest() != before {
			t.Errorf("%s: %v, %+v", name, err, l.dir.Quotas())
		}
	}
}

// A quota that somebody sets or removes while the files are read stays so, also if the replica is
// killed and begins again. Only before the quotas of the files are there, a removal changes nothing.
func TestStart_NewerQuotasWin(t *testing.T) {
	files, err := Read(options(newLog()).Paths)
	if err != nil {
		t.Fatal(err)
	}
	salt := files.metadata.Quotas[0].Salt
	whole := newLog()
	mustStart(t, whole)
	for n := 2; n < whole.Len(); n++ { // the first entry binds the chunk size, the second claims the cluster
		for _, bytes := range []int64{12345, directory.None} {
			l := newLog()
			ctx, end := context.WithCancel(t.Context())
			l.endAfter(n, end)
			if err := Start(ctx, options(l)); err != nil {
				t.Fatal(err)
			}
			_, there := l.dir.Quota(salt)
			l.Commit(t, coordinator.EncodeQuota(salt, bytes))
			l.Commit(t, coordinator.EncodeDefaultQuota(777))
			mustStart(t, l)
			got, ok := l.dir.Quota(salt)
			base, _ := l.dir.DefaultQuota()
			if base != 777 || bytes != directory.None && got != bytes || bytes == directory.None && there && ok {
				t.Errorf("after %d entries, %d bytes were set: now %d, %t; default %d", n, bytes, got, ok, base)
			}
		}
	}
}

// Chunks of another size than the cluster's would never be found, but would count for quotas.
func TestStart_OtherChunkSize(t *testing.T) {
	l := newLog()
	l.Commit(t, coordinator.EncodeBindChunkSize(128))
	mustStart(t, l)
	if d := l.dir; d.ChunkSize() != 128 || d.Chunks().Keys() != 0 || len(d.Streams()) != 0 || len(d.Quotas()) != 2 {
		t.Errorf("chunk size %d, %d keys, streams %+v, quotas %+v", d.ChunkSize(), d.Chunks().Keys(),
			d.Streams(), d.Quotas())
	}
}

// An adapter's chunk is the adapter's. Beside replicas that know no tags it is left out, and the others come.
func TestStart_Tags(t *testing.T) {
	for level, tagged := range map[int]int{registry.Level2: 0, registry.Level3: 1} {
		l := newLog()
		l.dir.Level = func() int { return level }
		o := options(l)
		o.Checkpoint = filepath.Join(t.TempDir(), "checkpoint")
		if err := os.WriteFile(o.Checkpoint, withMore(t, token(`{"lora":"5b0c"}`)), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := Start(t.Context(), o); err != nil {
			t.Fatal(err)
		}
		of := map[string]int{}
		_, all := l.dir.Chunks().List(chunks.Filter{}, 0, 100)
		for _, e := range all {
			of[e.Tags.Map()["lora"]]++
		}
		if at, _ := l.dir.WarmPosition(); at.Next != directory.WarmDone || of[""] != 7 || of["5b0c"] != tagged {
			t.Errorf("level %d: at %+v, keys by adapter %v", level, at, of)
		}
	}
}

// The first files count.
func TestStart_OtherFiles(t *testing.T) {
	l := newLog()
	mustStart(t, l)
	next := l.dir.Warm(&directory.Warm{Source: directory.WarmSource + "other"})
	if next != -1 {
		t.Errorf("the next step is %d", next)
	}
}

func TestStart_Files(t *testing.T) {
	l := newLog()
	o := options(l)
	o.Checkpoint, o.Metadata = filepath.Join(t.TempDir(), "none"), ""
	if err := Start(t.Context(), o); err != nil || l.Len() != 1 {
		t.Errorf("without files: %v, %d entries", err, l.Len())
	}
	if err := os.WriteFile(o.Checkpoint, []byte("LMCKPT\x00\x00\x01\x00\x00\x00"), 0o600); err != nil {
		t.Fatal(err)
	}
	var file *FileError
	err := Start(t.Context(), o)
	if !errors.As(err, &file) || !strings.Contains(err.Error(), "the file is truncated") || l.Len() != 1 {
		t.Errorf("half a file: %v, %d entries", err, l.Len())
	}
}

func TestStart_SkipsPinsOfAnotherChunkSize(t *testing.T) {
	l := newLog()
	l.Commit(t, coordinator.EncodeBindChunkSize(512))
	mustStart(t, l)
	if keys, _ := l.dir.PinUsage(); keys != 0 || len(l.dir.Quotas()) != 2 {
		t.Errorf("got %d pinned keys and %d quotas, want 0 and 2", keys, len(l.dir.Quotas()))
	}
}
