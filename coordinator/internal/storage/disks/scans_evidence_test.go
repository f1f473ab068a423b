package disks_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/diskscan"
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
