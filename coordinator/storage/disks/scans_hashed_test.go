package disks_test

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
)

var longModel = strings.Repeat("/models", 30)

// longKeys returns keys whose file names LMCache hashes.
func longKeys(from, to int) []chunks.Key {
	long := keys(from, to)
	for i := range long {
		long[i].Model = longModel
	}
	return long
}

func TestScan_KeepsTheKeysOfHashedNames(t *testing.T) {
	for _, short := range [][]chunks.Key{nil, keys(100, 140)} {
		d := newFleet(t).startWithDisk("a")
		d.store(slices.Concat(short, longKeys(0, 12))...)
		d.unlink(longKeys(0, 2)...)
		if got := d.scan(); got.Files != int64(len(short))+10 || got.Removed != 2 || got.Leftovers != 0 {
			t.Errorf("got %+v, want 10 hashed files and 2 removed keys", got)
		}
		d.wantIndex(slices.Concat(short, longKeys(2, 12))...)
		d.wantScanned(true)
	}
}

func TestScan_WaitsForTheEventOfANewHashedName(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	d.store(longKeys(0, 10)...)
	d.writeFile(diskscan.FileName(longKeys(10, 11)[0]), 0)
	d.beforeKeys = func() {
		d.beforeKeys = func() { d.server.store(longKeys(10, 11)...) }
	}
	if got := d.scan(); got.Files != 11 || got.Leftovers != 0 {
		t.Errorf("got %+v, want 11 files and no leftover", got)
	}
	d.wantScanned(true)
}

func TestSidecar_DeletesEmptyFilesWithHashedNames(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	d.run(5 * time.Second)
	d.store(longKeys(0, 5)...)
	file := filepath.Join(d.path, diskscan.FileName(longKeys(4, 5)[0]))
	sidecar := d.sidecar(d.path, diskscan.SameDirectory)
	sidecar.Scan.Delete = func(keys []chunks.Key) error {
		d.delete(keys...)
		return nil
	}
	for deleted, age := range []time.Duration{0, time.Hour} {
		written := time.Now().Add(-age)
		if err := errors.Join(os.Truncate(file, 0), os.Chtimes(file, written, written)); err != nil {
			t.Fatal(err)
		}
		got, err := sidecar.Run(t.Context())
		if err != nil || got.DeletedEmpty != int64(deleted) || got.Leftovers != 0 {
			t.Errorf("at the age %s: got %+v and the error %v, want %d deleted files", age, got, err, deleted)
		}
		d.wantIndex(longKeys(0, 5-deleted)...)
	}
}
