package disk

import (
	"bytes"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// markedEntry returns an entry whose data repeats a marker. The sizes range from a few bytes to several pages.
func markedEntry(index uint64, marker string) *raft.Log {
	return &raft.Log{Index: index, Term: 1, Data: bytes.Repeat([]byte(marker), 1+int(index*index%3000))}
}

func filesContain(t *testing.T, dir, marker string) (found bool) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := os.ReadFile(path)
		found = found || bytes.Contains(content, []byte(marker))
		return err
	})
	testutil.Must(t, err)
	return found
}

func openWatchedLog(t *testing.T, dir, kind string) *WatchedStore {
	t.Helper()
	store, path, err := (&Dir{Path: dir}).OpenLog(kind, hclog.NewNullLogger())
	testutil.Must(t, err)
	return &WatchedStore{Store: store, Path: path, Limit: time.Hour, Fatal: func(err error) { t.Error(err) }}
}

// TestScrub_RemovesDeletedEntriesWhileRaftAppends tests that Scrub removes the data of deleted entries from the files,
// while preserving concurrent appends and the stable store.
func TestScrub_RemovesDeletedEntriesWhileRaftAppends(t *testing.T) {
	const deleted, last = 1000, 1040 // The deleted entries take more than one step.
	for _, kind := range []string{Bolt, WAL} {
		t.Run(kind, func(t *testing.T) {
			dir := testutil.MemoryDir(t)
			w := openWatchedLog(t, dir, kind)
			var entries []*raft.Log
			for index := uint64(1); index <= deleted; index++ {
				entries = append(entries, markedEntry(index, "<secret>"))
			}
			testutil.Must(t, w.StoreLogs(append(entries, markedEntry(deleted+1, "<public>"))))
			for _, key := range stableKeys {
				testutil.Must(t, w.SetUint64(key, uint64(len(key))))
			}
			testutil.Must(t, w.DeleteRange(1, deleted))
			if !filesContain(t, dir, "<secret>") {
				t.Fatal("before Scrub: got no deleted data in the files, want some")
			}

			var appender sync.WaitGroup
			appender.Go(func() {
				for index := uint64(deleted + 2); index <= last; index++ {
					if err := w.StoreLog(markedEntry(index, "<public>")); err != nil {
						t.Error(err)
					}
				}
			})
			err := w.Scrub(t.Context())
			appender.Wait()
			testutil.Must(t, err)
			if filesContain(t, dir, "<secret>") {
				t.Error("after Scrub: got deleted data in the files, want none")
			}

			testutil.Must(t, w.Close())
			w = openWatchedLog(t, dir, kind)
			defer w.Close()
			for index := uint64(deleted + 1); index <= last; index++ {
				var got raft.Log
				err := w.GetLog(index, &got)
				if err != nil || !bytes.Equal(got.Data, markedEntry(index, "<public>").Data) {
					t.Fatalf("entry %d: got different data or error %v, want it intact", index, err)
				}
			}
			for _, key := range stableKeys {
				if got, err := w.GetUint64(key); got != uint64(len(key)) {
					t.Errorf("%s: got %d, %v; want %d", key, got, err, len(key))
				}
			}
		})
	}
}

// TestOpenLog_RecoversInterruptedRewrite tests that OpenLog keeps the complete log and removes the leftover, in each
// state that a crash during a WAL rewrite can leave.
func TestOpenLog_RecoversInterruptedRewrite(t *testing.T) {
	for _, tt := range []struct{ complete, leftover string }{
		{complete: WALDir, leftover: WALDir + newWALSuffix},
		{complete: WALDir + newWALSuffix, leftover: WALDir + oldWALSuffix},
		{complete: WALDir, leftover: WALDir + oldWALSuffix},
	} {
		t.Run(fmt.Sprint(tt), func(t *testing.T) {
			dir := testutil.MemoryDir(t)
			w := openWatchedLog(t, dir, WAL)
			testutil.Must(t, w.StoreLog(markedEntry(7, "<public>")))
			testutil.Must(t, w.Close())
			if tt.complete != WALDir {
				testutil.Must(t, os.Rename(w.Path, filepath.Join(dir, tt.complete)))
			}
			testutil.Must(t, os.Mkdir(filepath.Join(dir, tt.leftover), 0o700))

			w = openWatchedLog(t, dir, WAL)
			defer w.Close()
			last, err := w.LastIndex()
			if files, _ := os.ReadDir(dir); last != 7 || len(files) != 1 {
				t.Errorf("got last index %d, error %v and files %v; want 7 and only the log", last, err, files)
			}
		})
	}
}
