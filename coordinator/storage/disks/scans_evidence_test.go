package disks_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
)

func (d *disk) mkdir(name string) {
	d.t.Helper()
	if err := os.MkdirAll(filepath.Join(d.path, name), 0o755); err != nil {
		d.t.Fatal(err)
	}
}

func (d *disk) wantScanned(want bool) {
	d.t.Helper()
	if got := d.Scanned(d.pool()); got != want {
		d.t.Errorf("got scanned %t, want %t", got, want)
	}
}

// The server has stored nothing yet, so the index cannot contradict any directory.
func TestScan_EmptyIndexIsNoEvidence(t *testing.T) {
	contents := map[string]func(*disk){
		"empty":     func(*disk) {},
		"old files": func(d *disk) { d.write(keys(0, 5)...) },
		"parent": func(d *disk) {
			d.mkdir("cache/l2")
			d.writeFile("cache/l2/"+diskscan.FileName(key(0)), time.Hour)
		},
	}
	const rejected, unconfirmed, scanned = "rejected", "unconfirmed", "scanned"
	for _, tt := range []struct {
		content  string
		location diskscan.Location
		want     string
	}{
		{"empty", diskscan.UnknownLocation, rejected},
		{"empty", diskscan.OtherDirectory, rejected},
		{"empty", diskscan.SamePath, unconfirmed},
		{"empty", diskscan.SameDirectory, scanned},
		{"old files", diskscan.UnknownLocation, unconfirmed},
		{"old files", diskscan.OtherDirectory, rejected},
		{"old files", diskscan.SamePath, scanned},
		{"parent", diskscan.UnknownLocation, rejected},
		{"parent", diskscan.OtherDirectory, rejected},
		{"parent", diskscan.SamePath, rejected},
	} {
		d := newFleet(t).startWithDisk("a")
		d.location = tt.location
		contents[tt.content](d)
		for attempt := range 2 { // The keys that the first scan adds must not convince the second.
			result, err := d.tryScan(d.path)
			got := unconfirmed
			switch {
			case d.Scanned(d.pool()):
				got = scanned
			case errors.Is(err, diskscan.ErrWrongDirectory):
				got = rejected
			case err != nil:
				t.Fatal(err)
			}
			if got != tt.want || result.Confirmed != (got == scanned) {
				t.Errorf("%s, location %d, attempt %d: got %s with %+v, want %s", tt.content, tt.location, attempt,
					got, result, tt.want)
			}
		}
	}
}

func TestScan_ReportedFilesConfirmADirectory(t *testing.T) {
	f := newFleet(t)
	d := f.startWithDisk("a")
	d.location = diskscan.UnknownLocation
	d.write(keys(0, 5)...)
	d.scan()
	d.wantIndex(keys(0, 5)...)
	d.wantScanned(false)

	d.store(key(5))
	d.scan()
	d.wantScanned(true)

	d.server = f.mount("a", d.path, "", false).server
	d.wantScanned(false)
	d.scan()
	d.wantScanned(true)
}

func TestScan_ReportsLeftovers(t *testing.T) {
	chunk := diskscan.FileName(key(9))
	temporary := strings.TrimSuffix(chunk, ".data") + ".tmp"
	for _, tt := range []struct {
		name, file string
		age        time.Duration
		want       diskscan.Unindexable
	}{
		{"old temporary file", temporary, time.Hour, diskscan.Unindexable{Temporary: 1, TemporaryBytes: fileBytes}},
		{"new temporary file", temporary, 0, diskscan.Unindexable{Temporary: 1, TemporaryBytes: fileBytes}},
		{"relative_tmp_dir", "tmp/" + chunk, time.Hour, diskscan.Unindexable{Temporary: 1, TemporaryBytes: fileBytes}},
		{"unknown tags", "m@0x01000100@0@ab@t@x2-AAAA.data", 0,
			diskscan.Unindexable{Unparsable: 1, UnparsableBytes: fileBytes}},
		{"older name", "m@0x01000100@ab.data", 0, diskscan.Unindexable{Unparsable: 1, UnparsableBytes: fileBytes}},
		{"unknown hashed name", "l-" + strings.Repeat("ab", 32) + ".data", time.Hour,
			diskscan.Unindexable{Unparsable: 1, UnparsableBytes: fileBytes}},
		{"new hashed name without an event", "l-" + strings.Repeat("ab", 32) + ".data", 0,
			diskscan.Unindexable{Unparsable: 1, UnparsableBytes: fileBytes}},
		{"large file", "chunk", 0, diskscan.Unindexable{Foreign: 1, ForeignBytes: fileBytes}},
		{"renamed chunk", chunk + ".bak", 0, diskscan.Unindexable{Foreign: 1, ForeignBytes: fileBytes}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			d := newFleet(t).startWithDisk("a")
			d.store(keys(0, 3)...)
			d.mkdir("tmp")
			d.scan()
			d.wantScanned(true)

			d.writeFile(tt.file, tt.age)
			tt.want.Foreign++
			tt.want.Leftovers, tt.want.Leftover = 1, tt.file
			for range 2 {
				if got := d.scan().Unindexable; got != tt.want {
					t.Errorf("got %+v, want %+v", got, tt.want)
				}
				d.wantScanned(false)
			}
			d.wantIndex(keys(0, 3)...)
			d.wantIncomplete(false)

			if err := os.Remove(filepath.Join(d.path, tt.file)); err != nil {
				t.Fatal(err)
			}
			d.scan()
			d.wantScanned(true)
		})
	}
}

func TestScan_StoreInProgressIsNoLeftover(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	d.store(keys(0, 3)...)
	temporary := strings.TrimSuffix(diskscan.FileName(key(3)), ".data") + ".tmp"
	d.writeFile(temporary, 0)
	d.beforeKeys = func() {
		if err := os.Remove(filepath.Join(d.path, temporary)); err != nil {
			t.Fatal(err)
		}
		d.store(key(3))
	}
	if got := d.scan(); got.Temporary != 1 || got.Leftovers != 0 {
		t.Errorf("got %+v, want one temporary file and no leftover", got)
	}
	d.wantScanned(true)
}

func TestScan_EmptyFilesAreNotIndexed(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	d.store(keys(0, 5)...)
	d.write(key(5))
	for _, key := range keys(4, 6) {
		if err := os.Truncate(filepath.Join(d.path, diskscan.FileName(key)), 0); err != nil {
			t.Fatal(err)
		}
	}
	if got := d.scan(); got.Files != 4 || got.Empty != 2 || got.Leftovers != 2 {
		t.Errorf("got %+v, want 4 files and 2 empty leftovers", got)
	}
	d.wantIndex(keys(0, 4)...)
}

func TestSidecar_DeletesOldEmptyFilesThroughTheServer(t *testing.T) {
	for _, tt := range []struct {
		name               string
		age                time.Duration
		canDelete, settled bool
		deleted, leftovers int64
	}{
		{name: "old", age: time.Hour, canDelete: true, settled: true, deleted: 1},
		{name: "new", canDelete: true},
		{name: "read-only disk", age: time.Hour, settled: true, leftovers: 1},
	} {
		d := newFleet(t).startWithDisk("a")
		d.run(5 * time.Second)
		d.store(keys(0, 5)...)
		file, written := filepath.Join(d.path, diskscan.FileName(key(4))), time.Now().Add(-tt.age)
		if err := errors.Join(os.Truncate(file, 0), os.Chtimes(file, written, written)); err != nil {
			t.Fatal(err)
		}
		sidecar := d.sidecar(d.path, diskscan.SameDirectory)
		sidecar.Scan.Delete = func(keys []chunks.Key) error {
			if tt.canDelete {
				d.delete(keys...)
			}
			return nil
		}
		got, err := sidecar.Run(t.Context())
		if err != nil || got.DeletedEmpty != tt.deleted || got.Leftovers != tt.leftovers ||
			sidecar.Settled() != tt.settled {
			t.Errorf("got %+v, settled: %t, error %v; want %+v", got, sidecar.Settled(), err, tt)
		}
		d.wantIndex(keys(0, 4)...)
		d.wantScanned(tt.leftovers == 0)
	}
}

func TestScan_ChangesNothingInAnUnknownLayout(t *testing.T) {
	for name, fileOf := range map[string]func(chunks.Key) string{
		"subdirectories": func(k chunks.Key) string { return "a/b/" + diskscan.FileName(k) },
		"another suffix": func(k chunks.Key) string { return diskscan.FileName(k) + ".zst" },
		"other names":    func(k chunks.Key) string { return fmt.Sprintf("a/%x", k.Hash) },
	} {
		t.Run(name, func(t *testing.T) {
			d := newFleet(t).startWithDisk("a")
			d.location = diskscan.SameDirectory
			d.write(keys(20, 30)...) // from before the upgrade of LMCache
			d.mkdir("a/b")
			for _, k := range keys(0, 20) {
				d.writeFile(fileOf(k), time.Hour)
			}
			d.server.store(keys(0, 20)...)
			if _, err := d.tryScan(d.path); !errors.Is(err, diskscan.ErrUnknownLayout) {
				t.Errorf("got the error %v, want %v", err, diskscan.ErrUnknownLayout)
			}
			d.wantIndex(keys(0, 20)...)
		})
	}
}

func TestSidecar_TellsAnEmptiedDirectoryFromAnUnknownLayout(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	d.run(5 * time.Second)
	d.store(keys(0, 20)...)
	d.mkdir("tmp")
	d.writeFile("tmp/"+diskscan.FileName(key(20)), time.Hour)
	d.writeNotes()
	sidecar := d.sidecar(d.path, diskscan.SameDirectory)
	d.wantScan(sidecar, true, true)
	d.unlink(keys(0, 20)...)
	d.wantScan(sidecar, true, true)
	d.wantIndex()
}

// A scan that cannot see the server's process must not take the old files for proof that it understands the new ones.
func TestScan_NoticesAnUnknownLayoutAmongOldFiles(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	d.location = diskscan.SamePath
	d.write(keys(10, 200)...)
	d.scan()
	for _, k := range keys(0, 10) {
		d.writeFile(diskscan.FileName(k)+".zst", time.Hour)
	}
	d.server.store(keys(0, 10)...)
	if _, err := d.tryScan(d.path); !errors.Is(err, diskscan.ErrUnknownLayout) {
		t.Errorf("got the error %v, want %v", err, diskscan.ErrUnknownLayout)
	}
	d.wantIndex(keys(0, 200)...)
}
