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
	if err != nil {
		t.Fatal(err)
	}
	return found
}

func openWatchedLog(t *testing.T, dir, kind string) *WatchedStore {
	t.Helper()
	store, path, err := (&Dir{Path: dir}).OpenLog(kind, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	return &WatchedStore{Store: store, Path: path, Limit: time.Hour, Fatal: func(err error) { t.Error(err) }}
}

func requireNoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestScrub_RemovesDeletedEntriesWhileRaftAppends(t *testing.T) {
	const deleted, last = 1000, 1040 // The deleted entries take more than one step.
	for _, kind := range []string{Bolt, WAL} {
		t.Run(kind, func(t *testing.T) {
			dir := t.TempDir()
			w := openWatchedLog(t, dir, kind)
			var entries []*raft.Log
			for index := uint64(1); index <= deleted; index++ {
				entries = append(entries, markedEntry(index, "<secret>"))
			}
			requireNoError(t, w.StoreLogs(append(entries, markedEntry(deleted+1, "<public>"))))
			for _, key := range stableKeys {
				requireNoError(t, w.SetUint64(key, uint64(len(key))))
			}
			requireNoError(t, w.DeleteRange(1, deleted))
			if !filesContain(t, dir, "<secret>") {
				t.Fatal("the deletion alone has removed the data, so the test proves nothing")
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
			requireNoError(t, err)
			if filesContain(t, dir, "<secret>") {
				t.Error("a deleted entry is still in a file")
			}

			requireNoError(t, w.Close())
			w = openWatchedLog(t, dir, kind)
			defer w.Close()
			for index := uint64(deleted + 1); index <= last; index++ {
				var got raft.Log
				err := w.GetLog(index, &got)
				if err != nil || !bytes.Equal(got.Data, markedEntry(index, "<public>").Data) {
					t.Fatalf("entry %d is damaged: %v", index, err)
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

// A crash can leave the directories of a rewrite in three states. Each holds one complete log.
func TestOpenLog_SettlesAnInterruptedRewrite(t *testing.T) {
	for _, c := range []struct{ complete, leftover string }{
		{complete: WALDir, leftover: WALDir + newWALSuffix},
		{complete: WALDir + newWALSuffix, leftover: WALDir + oldWALSuffix},
		{complete: WALDir, leftover: WALDir + oldWALSuffix},
	} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			dir := t.TempDir()
			w := openWatchedLog(t, dir, WAL)
			requireNoError(t, w.StoreLog(markedEntry(7, "<public>")))
			requireNoError(t, w.Close())
			if c.complete != WALDir {
				requireNoError(t, os.Rename(w.Path, filepath.Join(dir, c.complete)))
			}
			requireNoError(t, os.Mkdir(filepath.Join(dir, c.leftover), 0o700))

			w = openWatchedLog(t, dir, WAL)
			defer w.Close()
			last, err := w.LastIndex()
			if files, _ := os.ReadDir(dir); last != 7 || len(files) != 1 {
				t.Errorf("got last index %d, error %v and files %v; want 7 and only the log", last, err, files)
			}
		})
	}
}
