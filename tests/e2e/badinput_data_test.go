package e2e

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/bbolt"

	"github.com/kvctrl/kvctrl/internal/osutil/boltlog"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// usedData is the data directory of a stopped replica: two snapshots, and entries before
// and after them. Cases use copies of it.
type usedData struct {
	dir    string
	prompt []int64 // held by the worker "kept"
}

func newUsedData(t *testing.T, b *badInputEnv) *usedData {
	t.Helper()
	r := Start(t, Options{Args: []string{"--hash", "builtin@0", "--chunk-size", fmt.Sprint(testChunkSize)}})
	u := &usedData{dir: r.DataDir}
	c := newClient(t, r)
	w, err := simworker.New(simworker.Options{Instance: "kept", Pull: r.PullAddr(), Reply: r.ReplyAddr(),
		ChunkSize: testChunkSize, Context: b.zctx})
	if err == nil {
		err = w.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	for part := range 6 {
		u.prompt = append(u.prompt, slices.Repeat([]int64{int64(part)}, testChunkSize)...)
		w.Store(u.prompt)
		Eventually(t, readyTimeout, "the prompt", func() error { return u.found(c) })
		if part >= 2 {
			continue // entries above the snapshots
		}
		if status, answer, err := c.post("/admin/snapshot", nil); err != nil || status != http.StatusOK {
			t.Fatalf("snapshot is answered %d %s: %v", status, answer, err)
		}
	}
	if err := w.Stop(); err != nil {
		t.Error(err)
	}
	if code := r.Terminate(); code != 0 {
		t.Fatalf("exit code %d", code)
	}
	if n := len(snapshotDirs(t, u.dir)); n != 2 {
		t.Fatalf("%d snapshots, want 2", n)
	}
	return u
}

func (u *usedData) found(c *client) error {
	hits, err := c.lookup(u.prompt)
	if err == nil && hits["kept"] != len(u.prompt) {
		err = fmt.Errorf("a lookup answers %v, want %d tokens", hits, len(u.prompt))
	}
	return err
}

// copy is a copy of the directory, for one case.
func (u *usedData) copy(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "data")
	if err := os.CopyFS(dir, os.DirFS(u.dir)); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	return dir
}

// snapshotDirs lists the snapshots, oldest first.
func snapshotDirs(t *testing.T, dir string) []string {
	t.Helper()
	list, err := filepath.Glob(filepath.Join(dir, "snapshots", "*-*-*"))
	if err != nil {
		t.Fatal(err)
	}
	slices.SortFunc(list, func(a, b string) int {
		x, y := fileInfo(t, a).ModTime(), fileInfo(t, b).ModTime()
		if c := x.Compare(y); c != 0 {
			return c
		}
		return strings.Compare(a, b)
	})
	return list
}

func fileInfo(t *testing.T, path string) os.FileInfo {
	t.Helper()
	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	return info
}

// badDataDir starts replicas with data directories that they cannot or must not use. Each must exit with codeDataDir.
func badDataDir(t *testing.T, b *badInputEnv) {
	used := newUsedData(t, b)
	edit := func(name, text string) func(*testing.T) string {
		return func(t *testing.T) string {
			dir := used.copy(t)
			mustFile(t, filepath.Join(dir, name), text)
			return dir
		}
	}
	for _, c := range []struct {
		name  string
		dir   func(t *testing.T) string
		args  []string
		words []string
	}{
		{name: "held by another process", dir: func(*testing.T) string { return b.r.DataDir },
			words: []string{fmt.Sprint(b.r.Pid()), "in use"}},
		{
			name: "a file",
			dir: func(t *testing.T) string {
				return mustFile(t, filepath.Join(t.TempDir(), "data"), "")
			},
			words: []string{"the path is a file"},
		},
		{
			name: "in a file",
			dir: func(t *testing.T) string {
				return filepath.Join(mustFile(t, filepath.Join(t.TempDir(), "file"), ""), "data")
			},
			words: []string{"cannot be created"},
		},
		{
			name: "a link to nowhere",
			dir: func(t *testing.T) string {
				dir := filepath.Join(t.TempDir(), "data")
				if err := os.Symlink("/nonexistent/data", dir); err != nil {
					t.Fatal(err)
				}
				return dir
			},
			words: []string{"data directory"},
		},
		{name: "without rights", dir: noRights, words: []string{"cannot be used by user id"}},
		{
			name: "a used one that has become read-only",
			dir: func(t *testing.T) string {
				mount := mountTmpfs(t, "64m")
				dir := filepath.Join(mount, "data")
				if err := os.CopyFS(dir, os.DirFS(used.dir)); err != nil {
					t.Fatal(err)
				}
				remountReadOnly(t, mount)
				return dir
			},
			words: []string{"cannot be used by user id", "read-only"},
		},
		{name: "where none can be made", dir: func(t *testing.T) string { return filepath.Join(noRights(t), "data") },
			words: []string{"cannot be created"}},
		{
			name: "a name of 300 letters",
			dir: func(t *testing.T) string {
				return filepath.Join(t.TempDir(), strings.Repeat("d", 300))
			},
			words: []string{"file name too long"},
		},
		{
			name: "a directory of somebody else",
			dir: func(t *testing.T) string {
				dir := t.TempDir()
				mustFile(t, filepath.Join(dir, "thesis.tex"), "")
				return dir
			},
			words: []string{`"thesis.tex"`},
		},
		{name: "of a newer program", dir: edit("VERSION", "99\n"), words: []string{"format level 98", "newer"}},
		{name: "of an unknown format", dir: edit("VERSION", "one\n"), words: []string{`"one"`}},
		{name: "an empty format", dir: edit("VERSION", ""), words: []string{"VERSION is empty"}},
		{name: "another node's", dir: used.copy, args: []string{"--node-id", "other"}, words: []string{`"other"`}},
		{name: "an empty node id", dir: edit("node-id", ""), words: []string{"node-id is empty"}},
		{name: "a node id of garbage", dir: edit("node-id", "\x00\x01\xff"), words: []string{"node-id"}},
		{
			name: "the node id gone",
			dir: func(t *testing.T) string {
				dir := used.copy(t)
				if err := os.Remove(filepath.Join(dir, "node-id")); err != nil {
					t.Fatal(err)
				}
				return dir
			},
			words: []string{"--node-id"},
		},
		{name: "another log store", dir: used.copy, args: []string{"--log-store", "wal"},
			words: []string{"--log-store=bolt"}},
		{name: "a log store of garbage", dir: edit("log-store", "paper"), words: []string{"paper"}},
	} {
		b.separate(t, c.name, func(t *testing.T) {
			dir := c.dir(t)
			code, output := startOnce(t, nil, append(freeArgs(t, dir), c.args...)...)
			wantExit(t, code, output, codeDataDir, append(c.words, filepath.Base(dir))...)
		})
	}
}

// noRights returns a directory that this user cannot write to. Permissions do not restrict
// root, but a read-only file system does.
func noRights(t *testing.T) string {
	t.Helper()
	if os.Geteuid() != 0 {
		dir := t.TempDir()
		if err := os.Chmod(dir, 0o500); err != nil {
			t.Fatal(err)
		}
		return dir
	}
	dir := mountTmpfs(t, "1m")
	remountReadOnly(t, dir)
	return dir
}

// editFile changes a file in place.
func editFile(t *testing.T, path string, change func([]byte) []byte) {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, change(b), 0o600); err != nil {
		t.Fatal(err)
	}
}

func flipMiddle(b []byte) []byte { b[len(b)/2] ^= 0x20; return b }

// editBolt changes the log's buckets.
func editBolt(t *testing.T, dir string, f func(logs *bbolt.Bucket) error) {
	t.Helper()
	db, err := bbolt.Open(filepath.Join(dir, "log.db"), 0o600,
		&bbolt.Options{NoFreelistSync: true, Timeout: 5 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	err = db.Update(func(tx *bbolt.Tx) error { return f(tx.Bucket([]byte("logs"))) })
	if err = errors.Join(err, db.Close()); err != nil {
		t.Fatal(err)
	}
}

// badDamage starts replicas with damaged logs and snapshots. Each must end with a message
// that names the file and what to do or, if another copy is intact, start with all data.
func badDamage(t *testing.T, b *badInputEnv) {
	used := newUsedData(t, b)
	const logFile = "log.db"
	edit := func(change func([]byte) []byte) func(*testing.T, string) {
		return func(t *testing.T, dir string) { editFile(t, filepath.Join(dir, logFile), change) }
	}
	snapshots := func(which func([]string) []string, file string, change func([]byte) []byte) func(*testing.T, string) {
		return func(t *testing.T, dir string) {
			for _, s := range which(snapshotDirs(t, dir)) {
				editFile(t, filepath.Join(s, file), change)
			}
		}
	}
	newest := func(list []string) []string { return list[len(list)-1:] }
	all := func(list []string) []string { return list }
	page := os.Getpagesize()
	const (
		copyBack      = "from a backup"
		versionOffset = 20 // of the version field in each of bbolt's two meta pages
	)
	flipBothMetaPages := func(b []byte) []byte {
		b[versionOffset] ^= 1
		b[page+versionOffset] ^= 1
		return b
	}
	for _, c := range []struct {
		name   string
		damage func(t *testing.T, dir string)
		code   int      // the exit code, or 0 if the replica must start with all its data
		words  []string // parts of the error message
	}{
		{
			name: "log: garbage",
			damage: edit(func(b []byte) []byte {
				return []byte(strings.Repeat("garbage ", len(b)/8))
			}),
			code:  codeDataDir,
			words: []string{logFile, copyBack},
		},
		{name: "log: one page", damage: edit(func(b []byte) []byte { return b[:page] }), code: codeDataDir,
			words: []string{logFile, copyBack}},
		{name: "log: half", damage: edit(func(b []byte) []byte { return b[:max(3*page, len(b)/8)] }),
			code: codeDataDir, words: []string{logFile, copyBack}},
		{name: "log: one byte", damage: edit(func(b []byte) []byte { return b[:1] }), code: codeDataDir,
			words: []string{logFile, copyBack}},
		{name: "log: empty", damage: edit(func([]byte) []byte { return nil }), code: codeDataDir,
			words: []string{logFile, copyBack}},
		{
			name: "log: gone",
			damage: func(t *testing.T, dir string) {
				if err := os.Remove(filepath.Join(dir, logFile)); err != nil {
					t.Fatal(err)
				}
			},
			code:  codeDataDir,
			words: []string{logFile, copyBack},
		},
		{
			name: "log: a directory",
			damage: func(t *testing.T, dir string) {
				path := filepath.Join(dir, logFile)
				if err := errors.Join(os.Remove(path), os.Mkdir(path, 0o700)); err != nil {
					t.Fatal(err)
				}
			},
			code:  codeDataDir,
			words: []string{logFile},
		},
		{name: "log: both heads flipped", damage: edit(flipBothMetaPages), code: codeDataDir,
			words: []string{logFile, copyBack}},
		{
			name: "log: pages of zeros",
			damage: edit(func(b []byte) []byte {
				clear(b[2*page : min(len(b), 32*page)])
				return b
			}),
			code:  codeDataDir,
			words: []string{logFile, copyBack},
		},
		{
			name: "log: an entry missing",
			damage: func(t *testing.T, dir string) {
				editBolt(t, dir, func(logs *bbolt.Bucket) error { return logs.Delete(lastKeys(logs, 2)[1]) })
			},
			code:  codeDataDir,
			words: []string{copyBack},
		},
		{
			name: "log: the last entry unreadable",
			damage: func(t *testing.T, dir string) {
				editBolt(t, dir, func(logs *bbolt.Bucket) error { return logs.Put(lastKeys(logs, 1)[0], []byte{0xff}) })
			},
			code:  codeDataDir,
			words: []string{logFile, copyBack},
		},
		{name: "log: a bit of an entry", damage: func(t *testing.T, dir string) { flipEntry(t, dir) }, code: codeEntry,
			words: []string{"log entry", "checksum"}},
		{name: "snapshot: newest flipped", damage: snapshots(newest, "state.bin", flipMiddle)},
		{name: "snapshot: newest cut short",
			damage: snapshots(newest, "state.bin", func(b []byte) []byte { return b[:len(b)/2] })},
		{name: "snapshot: newest empty", damage: snapshots(newest, "state.bin", func([]byte) []byte { return nil })},
		{
			name: "snapshot: newest without its file",
			damage: func(t *testing.T, dir string) {
				if err := os.Remove(filepath.Join(newest(snapshotDirs(t, dir))[0], "state.bin")); err != nil {
					t.Fatal(err)
				}
			},
		},
		{name: "snapshot: newest without a description",
			damage: snapshots(newest, "meta.json", func([]byte) []byte { return []byte("{") })},
		{
			name: "snapshot: newest damaged, the log begins above the other",
			damage: func(t *testing.T, dir string) {
				cutLog(t, dir)
				snapshots(newest, "state.bin", flipMiddle)(t, dir)
			},
			code:  codeDataDir,
			words: []string{"does not continue from a readable snapshot", copyBack},
		},
		{name: "snapshot: both flipped", damage: snapshots(all, "state.bin", flipMiddle), code: codeDataDir,
			words: []string{"none of the 2 snapshots", copyBack}},
		{name: "snapshot: both empty", damage: snapshots(all, "state.bin", func([]byte) []byte { return nil }),
			code: codeDataDir, words: []string{"none of the 2 snapshots", copyBack}},
		{name: "snapshot: both cut short",
			damage: snapshots(all, "state.bin", func(b []byte) []byte { return b[:len(b)-1] }), code: codeDataDir,
			words: []string{"none of the 2 snapshots", copyBack}},
		{
			name: "snapshot: an unfinished one",
			damage: func(t *testing.T, dir string) {
				tmp := filepath.Join(dir, "snapshots", "9-999-1700000000000.tmp")
				if err := os.MkdirAll(tmp, 0o700); err != nil {
					t.Fatal(err)
				}
				mustFile(t, filepath.Join(tmp, "state.bin"), "half")
			},
		},
	} {
		b.separate(t, c.name, func(t *testing.T) {
			dir := used.copy(t)
			c.damage(t, dir)
			if c.code == 0 {
				r := Start(t, Options{DataDir: dir,
					Args: []string{"--hash", "builtin@0", "--chunk-size", fmt.Sprint(testChunkSize)}})
				if err := used.found(newClient(t, r)); err != nil {
					t.Error(err)
				}
				if code := r.Terminate(); code != 0 {
					t.Errorf("exit code %d, want 0", code)
				}
				return
			}
			code, output := startOnce(t, nil, freeArgs(t, dir)...)
			wantExit(t, code, output, c.code, c.words...)
		})
	}
}

// lastKeys returns the last n keys of the log, the last one first.
func lastKeys(logs *bbolt.Bucket, n int) [][]byte {
	var keys [][]byte
	c := logs.Cursor()
	for k, _ := c.Last(); k != nil && len(keys) < n; k, _ = c.Prev() {
		keys = append(keys, slices.Clone(k))
	}
	return keys
}

// flipEntry changes one bit in the newest worker batch, which is newer than the snapshots.
func flipEntry(t *testing.T, dir string) {
	t.Helper()
	name := []byte("kept")
	editBolt(t, dir, func(logs *bbolt.Bucket) error {
		c := logs.Cursor()
		for k, v := c.Last(); k != nil; k, v = c.Prev() {
			if i := strings.Index(string(v), string(name)); i >= 0 {
				v = slices.Clone(v)
				v[i] ^= 1
				return logs.Put(slices.Clone(k), v)
			}
		}
		return errors.New("no entry names the worker")
	})
}

// cutLog removes the entries up to the newest snapshot, as happens after a long run.
func cutLog(t *testing.T, dir string) {
	t.Helper()
	list := snapshotDirs(t, dir)
	var term, index, at uint64
	if _, err := fmt.Sscanf(filepath.Base(list[len(list)-1]), "%d-%d-%d", &term, &index, &at); err != nil {
		t.Fatal(err)
	}
	store, err := boltlog.Open(filepath.Join(dir, "log.db"), false)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(store.DeleteRange(1, index), store.Close()); err != nil {
		t.Fatal(err)
	}
	editBolt(t, dir, func(logs *bbolt.Bucket) error {
		if first, _ := logs.Cursor().First(); first == nil || binary.BigEndian.Uint64(first)>>8 != index+1 {
			return fmt.Errorf("the log begins with %x, want entry %d", first, index+1)
		}
		return nil
	})
}

// badDisk uses full disks: the exit code must be 5, and everything must be there once there
// is space.
func badDisk(t *testing.T, b *badInputEnv) {
	b.separate(t, "full at the start", func(t *testing.T) {
		dir := filepath.Join(mountTmpfs(t, "16m"), "data")
		code, output := startOnce(t, nil, freeArgs(t, dir)...)
		wantExit(t, code, output, codeStorage, "not enough disk space", dir)
	})
	for _, c := range []struct {
		name string
		left int64 // bytes that stay free
	}{{"full", 0}, {"nearly full", 64 << 20}} {
		b.separate(t, c.name+" while it runs", func(t *testing.T) { b.fillsUp(t, c.left) })
	}
}

// fillsUp fills the disk of a running replica until only left bytes are free.
func (b *badInputEnv) fillsUp(t *testing.T, left int64) {
	mount := mountTmpfs(t, "176m")
	r := Start(t, Options{DataDir: filepath.Join(mount, "data"),
		Args: []string{"--hash", "builtin@0", "--chunk-size", fmt.Sprint(testChunkSize)}})
	c := newClient(t, r)
	w, err := simworker.New(simworker.Options{Instance: "full", Pull: r.PullAddr(), Reply: r.ReplyAddr(),
		ChunkSize: testChunkSize, Context: b.zctx})
	if err == nil {
		err = w.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	defer w.Kill()
	prompt := slices.Repeat([]int64{5}, 2*testChunkSize)
	found := func() error {
		hits, err := c.lookup(prompt)
		if err == nil && hits["full"] != len(prompt) {
			err = fmt.Errorf("a lookup answers %v", hits)
		}
		return err
	}
	w.Store(prompt)
	Eventually(t, readyTimeout, "the prompt", found)

	filler := filepath.Join(mount, "filler")
	fillDisk(t, filler, mount, left)
	n := int64(0)
	err = Poll(30*time.Second, func() error { // Keep sending events, so that a write fails.
		n++
		more := slices.Repeat([]int64{1000 + n}, 64*testChunkSize)
		w.Store(more)
		if r.Running() {
			return errors.New("the replica still runs")
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	code := r.AwaitExit()
	wantExit(t, code, r.Log(), codeStorage, "restart this replica")

	if err := os.Remove(filler); err != nil {
		t.Fatal(err)
	}
	r.Restart()
	Eventually(t, readyTimeout, "the prompt, after room was made", found)
	if code := r.Terminate(); code != 0 {
		t.Errorf("exit code %d, want 0", code)
	}
}
