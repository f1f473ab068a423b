package boltcheck

import (
	"bytes"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

var seed = flag.Uint64("boltcheck.seed", rand.Uint64(), "seed of the random files and their damage")

// validFile returns the content of a file from createLogFile.
func validFile(t *testing.T, rnd *rand.Rand, noFreelistSync bool) []byte {
	t.Helper()
	path := filepath.Join(testutil.MemoryDir(t), "db")
	createLogFile(t, rnd, path, noFreelistSync)
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// createLogFile creates a bbolt file that resembles a Raft log: many large values, some of them deleted, and a small
// second bucket.
func createLogFile(t *testing.T, rnd *rand.Rand, path string, noFreelistSync bool) {
	t.Helper()
	db, err := bbolt.Open(path, 0o600, options(noFreelistSync))
	if err != nil {
		t.Fatal(err)
	}
	value := make([]byte, 9000)
	for i := range 15 {
		err := db.Update(func(tx *bbolt.Tx) error {
			logs, err := tx.CreateBucketIfNotExists([]byte("logs"))
			if err != nil {
				return err
			}
			conf, err := tx.CreateBucketIfNotExists([]byte("conf"))
			if err != nil {
				return err
			}
			for j := range 8 {
				err := logs.Put(binary.BigEndian.AppendUint64(nil, uint64(i*8+j)), value[:rnd.IntN(len(value))])
				if err != nil {
					return err
				}
			}
			if i > 5 {
				if err := logs.Delete(binary.BigEndian.AppendUint64(nil, uint64(i))); err != nil {
					return err
				}
			}
			return conf.Put([]byte("term"), []byte(fmt.Sprint(i)))
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
}

// TestCheck_AcceptsValidFiles tests that Check accepts a missing file, and a log after any number of appends and
// compactions.
func TestCheck_AcceptsValidFiles(t *testing.T) {
	t.Logf("-boltcheck.seed %d", *seed)
	for _, noFreelistSync := range []bool{true, false} {
		rnd := rand.New(rand.NewPCG(*seed, 3))
		path := filepath.Join(testutil.MemoryDir(t), "db")
		if err := Check(path); err != nil {
			t.Errorf("missing file: got %v, want success", err)
		}
		createLogFile(t, rnd, path, noFreelistSync)
		for last := uint64(1000); last < 1060; last++ {
			if err := Check(path); err != nil {
				t.Fatalf("noFreelistSync=%v, before entry %d: got %v, want success", noFreelistSync, last, err)
			}
			err := compactAndAppend(t, path, noFreelistSync, last, rnd.Uint64N(last), make([]byte, rnd.IntN(20000)))
			if err != nil {
				t.Fatal(err)
			}
		}
	}
}

// TestCheck_RejectsDamagedFiles tests that Check detects truncated and overwritten files.
func TestCheck_RejectsDamagedFiles(t *testing.T) {
	valid := validFile(t, rand.New(rand.NewPCG(*seed, 4)), true)
	for name, change := range map[string]func([]byte) []byte{
		"text":              func([]byte) []byte { return []byte("this is not a log\n") },
		"zeros":             func(b []byte) []byte { clear(b); return b },
		"five pages left":   func(b []byte) []byte { return b[:5*os.Getpagesize()] },
		"100 bytes left":    func(b []byte) []byte { return b[:100] },
		"meta pages zeroed": func(b []byte) []byte { clear(b[:2*os.Getpagesize()]); return b },
		"pages zeroed":      func(b []byte) []byte { clear(b[2*os.Getpagesize():]); return b },
	} {
		t.Run(name, func(t *testing.T) {
			err := checkBytes(t, filepath.Join(testutil.MemoryDir(t), "db"), change(slices.Clone(valid)))
			if !errors.Is(err, ErrDamaged) {
				t.Errorf("got %v, want ErrDamaged", err)
			}
		})
	}
}

// TestCheck_AcceptedFilesDoNotCrashBolt tests that a randomly corrupted file is either rejected by Check or safe for
// bbolt to use. A child process uses the accepted files, because such a crash cannot be recovered.
func TestCheck_AcceptedFilesDoNotCrashBolt(t *testing.T) {
	if dir := os.Getenv("BOLTCHECK_CHILD"); dir != "" {
		for _, path := range filesIn(t, dir) {
			useDamaged(t, path)
		}
		return
	}
	t.Logf("-boltcheck.seed %d", *seed)
	rnd := rand.New(rand.NewPCG(*seed, 1))
	dir := testutil.MemoryDir(t)
	passed, rejected := 0, 0
	for _, noFreelistSync := range []bool{true, false} {
		valid := validFile(t, rnd, noFreelistSync)
		offsets := pageOffsets(valid)
		for range 200 {
			b := slices.Clone(valid)
			for range 1 + rnd.IntN(3) {
				// Prefer the start of a page, where its header and the descriptions of its elements are.
				page := offsets[rnd.IntN(len(offsets))]
				within := []int{16, 64, 1024}[rnd.IntN(3)]
				at := page + rnd.IntN(within)
				b[at] ^= byte(1 + rnd.IntN(255))
			}
			path := filepath.Join(dir, fmt.Sprint(passed))
			if checkBytes(t, path, b) == nil {
				passed++
				continue
			}
			rejected++
			if err := os.Remove(path); err != nil {
				t.Fatal(err)
			}
		}
	}
	cmd := exec.Command(os.Args[0], "-test.v", "-test.run", "^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), "BOLTCHECK_CHILD="+dir)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("child process: got %v, want no crash\n%s", err, out)
	}
	t.Logf("%d accepted, %d rejected", passed, rejected)
	if rejected == 0 || passed == 0 {
		t.Errorf("got %d accepted and %d rejected files, want some of each", passed, rejected)
	}
}

// pageOffsets returns the offsets of the pages that have a header, which excludes overflow pages.
func pageOffsets(b []byte) (offsets []int) {
	size := os.Getpagesize()
	for i := 0; i < len(b); i += size {
		if binary.LittleEndian.Uint64(b[i:]) == uint64(i/size) {
			offsets = append(offsets, i)
		}
	}
	return offsets
}

func filesIn(t *testing.T, dir string) []string {
	t.Helper()
	list, err := filepath.Glob(filepath.Join(dir, "*"))
	if err != nil || len(list) == 0 {
		t.Fatalf("got %d files in %s (%v), want at least one", len(list), dir, err)
	}
	return list
}

// useDamaged writes to a file for as long as Check accepts it. A panic on this goroutine is tolerated, because a
// replica recovers from it and reports an error.
func useDamaged(t *testing.T, path string) {
	t.Helper()
	defer func() {
		if r := recover(); r != nil {
			t.Logf("%s: %v", path, r)
		}
	}()
	for i := uint64(0); i < 3 && Check(path) == nil; i++ {
		if err := compactAndAppend(t, path, true, 1000+i, 20*i, make([]byte, 9000)); err != nil {
			t.Logf("%s: %v", path, err)
			return
		}
	}
}

// compactAndAppend opens a log, deletes the entries before first, and appends the entry last.
func compactAndAppend(t *testing.T, path string, noFreelistSync bool, last, first uint64, value []byte) error {
	t.Helper()
	db, err := bbolt.Open(path, 0o600, options(noFreelistSync))
	if err != nil {
		return err
	}
	defer db.Close()
	return db.Update(func(tx *bbolt.Tx) error {
		logs, err := tx.CreateBucketIfNotExists([]byte("logs"))
		if err != nil {
			return err
		}
		cursor, firstKey := logs.Cursor(), binary.BigEndian.AppendUint64(nil, first)
		for k, _ := cursor.First(); k != nil && bytes.Compare(k, firstKey) < 0; k, _ = cursor.Next() {
			if err := cursor.Delete(); err != nil {
				return err
			}
		}
		return logs.Put(binary.BigEndian.AppendUint64(nil, last), value)
	})
}

func options(noFreelistSync bool) *bbolt.Options {
	return &bbolt.Options{NoFreelistSync: noFreelistSync, FreelistType: bbolt.FreelistMapType,
		NoSync: true, NoGrowSync: true}
}

// TestCheck_NeverPanics tests that Check returns for arbitrarily truncated and corrupted files.
func TestCheck_NeverPanics(t *testing.T) {
	t.Logf("-boltcheck.seed %d", *seed)
	rnd := rand.New(rand.NewPCG(*seed, 2))
	path := filepath.Join(testutil.MemoryDir(t), "db")
	valid := validFile(t, rnd, false)
	for range 300 {
		b := slices.Clone(valid[:rnd.IntN(len(valid))])
		for range rnd.IntN(200) {
			if len(b) > 0 {
				b[rnd.IntN(len(b))] = byte(rnd.IntN(256))
			}
		}
		_ = checkBytes(t, path, b)
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
	}
}

func checkBytes(t *testing.T, path string, b []byte) error {
	t.Helper()
	if err := os.WriteFile(path, b, 0o600); err != nil {
		t.Fatal(err)
	}
	return Check(path)
}
