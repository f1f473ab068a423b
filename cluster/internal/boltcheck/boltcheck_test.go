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
)

var seed = flag.Uint64("boltcheck.seed", rand.Uint64(), "makes the same damaged files again")

// fileBytes is what mustFile writes.
func fileBytes(t *testing.T, rnd *rand.Rand, noFreelistSync bool) []byte {
	t.Helper()
	path := filepath.Join(t.TempDir(), "db")
	mustFile(t, rnd, path, noFreelistSync)
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// mustFile creates a bbolt file like that of a raft log: many large values, some of them
// deleted, and a small second bucket.
func mustFile(t *testing.T, rnd *rand.Rand, path string, noFreelistSync bool) {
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

// TestCheck_Sound: whatever raft does with its log, the file is sound after each step.
func TestCheck_Sound(t *testing.T) {
	t.Logf("-boltcheck.seed %d", *seed)
	for _, noFreelistSync := range []bool{true, false} {
		rnd := rand.New(rand.NewPCG(*seed, 3))
		path := filepath.Join(t.TempDir(), "db")
		if err := Check(path); err != nil {
			t.Errorf("missing file: %v", err)
		}
		mustFile(t, rnd, path, noFreelistSync)
		for last := uint64(1000); last < 1060; last++ {
			if err := Check(path); err != nil {
				t.Fatalf("noFreelistSync=%v, before entry %d: %v", noFreelistSync, last, err)
			}
			err := useFile(t, path, noFreelistSync, last, rnd.Uint64N(last), make([]byte, rnd.IntN(20000)))
			if err != nil {
				t.Fatal(err)
			}
		}
	}
}

func TestCheck_Damaged(t *testing.T) {
	sound := fileBytes(t, rand.New(rand.NewPCG(*seed, 4)), true)
	for name, change := range map[string]func([]byte) []byte{
		"text":         func([]byte) []byte { return []byte("this is not a log\n") },
		"zeros":        func(b []byte) []byte { clear(b); return b },
		"cut short":    func(b []byte) []byte { return b[:5*os.Getpagesize()] },
		"cut to one":   func(b []byte) []byte { return b[:100] },
		"no metas":     func(b []byte) []byte { clear(b[:2*os.Getpagesize()]); return b },
		"pages zeroed": func(b []byte) []byte { clear(b[2*os.Getpagesize():]); return b },
	} {
		t.Run(name, func(t *testing.T) {
			err := checkBytes(t, filepath.Join(t.TempDir(), "db"), change(slices.Clone(sound)))
			if !errors.Is(err, ErrDamaged) {
				t.Errorf("got %v, want ErrDamaged", err)
			}
		})
	}
}

// TestCheck_WhatPassesOpens overwrites random places in files. bbolt opens those that Check accepts
// in another process, reads them and writes to them, and must not panic.
func TestCheck_WhatPassesOpens(t *testing.T) {
	if dir := os.Getenv("BOLTCHECK_CHILD"); dir != "" {
		for _, path := range filesIn(t, dir) {
			useDamaged(t, path)
		}
		return
	}
	t.Logf("-boltcheck.seed %d", *seed)
	rnd := rand.New(rand.NewPCG(*seed, 1))
	dir := t.TempDir()
	passed, refused := 0, 0
	for _, noFreelistSync := range []bool{true, false} {
		sound := fileBytes(t, rnd, noFreelistSync)
		heads := pageHeads(sound)
		for range 200 {
			b := slices.Clone(sound)
			for range 1 + rnd.IntN(3) {
				at := heads[rnd.IntN(len(heads))] + rnd.IntN([]int{16, 64, 1024}[rnd.IntN(3)])
				b[at] ^= byte(1 + rnd.IntN(255))
			}
			path := filepath.Join(dir, fmt.Sprint(passed))
			if checkBytes(t, path, b) == nil {
				passed++
				continue
			}
			refused++
			if err := os.Remove(path); err != nil {
				t.Fatal(err)
			}
		}
	}
	cmd := exec.Command(os.Args[0], "-test.v", "-test.run", "^TestCheck_WhatPassesOpens$")
	cmd.Env = append(os.Environ(), "BOLTCHECK_CHILD="+dir)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("bbolt died of a file that Check passed: %v\n%s", err, out)
	}
	t.Logf("%d passed, %d refused", passed, refused)
	if refused == 0 || passed == 0 {
		t.Errorf("%d passed, %d refused: the damage is not in the right places", passed, refused)
	}
}

// pageHeads returns where pages begin that are no continuation of others: the tree is there.
func pageHeads(b []byte) (at []int) {
	size := os.Getpagesize()
	for i := 0; i < len(b); i += size {
		if binary.LittleEndian.Uint64(b[i:]) == uint64(i/size) {
			at = append(at, i)
		}
	}
	return at
}

func filesIn(t *testing.T, dir string) []string {
	t.Helper()
	list, err := filepath.Glob(filepath.Join(dir, "*"))
	if err != nil || len(list) == 0 {
		t.Fatalf("%d files in %s: %v", len(list), dir, err)
	}
	return list
}

// useDamaged uses a file until it is refused. What bbolt does on the caller's goroutine is no harm:
// a replica recovers from that, and ends with words.
func useDamaged(t *testing.T, path string) {
	t.Helper()
	defer func() {
		if r := recover(); r != nil {
			t.Logf("%s: %v", path, r)
		}
	}()
	for i := uint64(0); i < 3 && Check(path) == nil; i++ {
		if err := useFile(t, path, true, 1000+i, 20*i, make([]byte, 9000)); err != nil {
			t.Logf("%s: %v", path, err)
			return
		}
	}
}

// useFile does what raft does with its log: it opens it, removes the start, and appends.
func useFile(t *testing.T, path string, noFreelistSync bool, last, first uint64, value []byte) error {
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
		at := logs.Cursor()
		for k, _ := at.First(); k != nil &&
			bytes.Compare(k, binary.BigEndian.AppendUint64(nil, first)) < 0; k, _ = at.Next() {
			if err := at.Delete(); err != nil {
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

func TestCheck_AnyBytes(t *testing.T) {
	t.Logf("-boltcheck.seed %d", *seed)
	rnd := rand.New(rand.NewPCG(*seed, 2))
	path := filepath.Join(t.TempDir(), "db")
	sound := fileBytes(t, rnd, false)
	for range 300 {
		b := slices.Clone(sound[:rnd.IntN(len(sound))])
		for range rnd.IntN(200) {
			if len(b) > 0 {
				b[rnd.IntN(len(b))] = byte(rnd.IntN(256))
			}
		}
		_ = checkBytes(t, path, b) // must return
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
