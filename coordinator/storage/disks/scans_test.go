package disks_test

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/disks"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
)

// disk is a server whose store also has a real directory, which the scans read. It implements diskscan.Cluster.
type disk struct {
	*server
	force bool
	// location is how every scanned directory relates to the server's base_path.
	location diskscan.Location
	// beforeKeys, if not nil, runs between the listing of the directory and the download of the index.
	beforeKeys func()
	// before, if not nil, runs before each step reaches the cluster, and can make it fail.
	before func(diskscan.Request) error
}

func (f *fleet) startWithDisk(id string) *disk {
	return &disk{server: f.start(id, "host-"+id, 8080, f.t.TempDir()), location: diskscan.SamePath}
}

func (d *disk) writeFile(name string, age time.Duration) {
	d.t.Helper()
	path, written := filepath.Join(d.path, name), time.Now().Add(-age)
	err := errors.Join(os.WriteFile(path, nil, 0o644), os.Truncate(path, fileBytes), os.Chtimes(path, written, written))
	if err != nil {
		d.t.Fatal(err)
	}
}

const notes = "too short for a chunk"

func (d *disk) writeNotes() {
	if err := os.WriteFile(filepath.Join(d.path, "notes.txt"), []byte(notes), 0o644); err != nil {
		d.t.Fatal(err)
	}
}

// write creates files without events, and store with them.
func (d *disk) write(keys ...chunks.Key) {
	d.leave(keys...)
	d.writeChunks(keys)
}

func (d *disk) store(keys ...chunks.Key) {
	d.writeChunks(keys)
	d.server.store(keys...)
}

func (d *disk) writeChunks(keys []chunks.Key) {
	for _, key := range keys {
		d.writeFile(diskscan.FileName(key), time.Hour)
	}
}

// unlink removes files without events, and delete with them.
func (d *disk) unlink(keys ...chunks.Key) {
	d.l2.Remove(d.objectsOf(keys...)...)
	d.removeChunks(keys)
}

func (d *disk) delete(keys ...chunks.Key) {
	d.removeChunks(keys)
	d.server.delete(keys...)
}

func (d *disk) removeChunks(keys []chunks.Key) {
	for _, key := range keys {
		if err := os.Remove(filepath.Join(d.path, diskscan.FileName(key))); err != nil {
			d.t.Fatal(err)
		}
	}
}

func (f *fleet) scans() disks.Scans {
	return disks.Scans{
		Directory: f.Directory, Now: f.sim.Now,
		Commit: func(entry []byte) (any, error) { return f.apply(entry), nil },
	}
}

func viaJSON[T any](t *testing.T, value T) (decoded T) {
	text, err := json.Marshal(value)
	if err = errors.Join(err, json.Unmarshal(text, &decoded)); err != nil {
		t.Fatal(err)
	}
	return decoded
}

func (d *disk) ReadIndex(start func(diskscan.Target), keys func(*diskscan.Group)) error {
	target, err := d.scans().Target(d.id, "", d.path, nil)
	if err == nil {
		start(target)
	}
	if err == nil && keys != nil {
		if d.beforeKeys != nil {
			d.beforeKeys()
		}
		d.scans().Keys(d.id, target, func(g *diskscan.Group) { keys(viaJSON(d.t, g)) })
	}
	return err
}

func (d *disk) Step(r diskscan.Request) (diskscan.Response, error) {
	if d.before != nil {
		if err := d.before(r); err != nil {
			return diskscan.Response{}, err
		}
	}
	return d.scans().Step(viaJSON(d.t, r))
}

// once runs a function before the first step of a kind.
func (d *disk) once(step string, run func()) {
	d.before = func(r diskscan.Request) error {
		if r.Step == step {
			d.before = nil
			run()
		}
		return nil
	}
}

// identified is a directory whose ID does not depend on the file system that the test runs on.
type identified struct {
	diskscan.Directory
	id diskscan.StoreID
}

func (d identified) StoreID() (diskscan.StoreID, error) { return d.id, nil }

func (f *fleet) open(path string) (diskscan.Directory, error) {
	id, found := f.storeIDs[path]
	if !found {
		id = diskscan.StoreID{ID: "local:" + path, Boot: "boot"}
	}
	dir, err := diskscan.Open(path)
	return identified{dir, id}, err
}

func (d *disk) tryScan(path string) (diskscan.Result, error) {
	dir, err := d.open(path)
	if err != nil {
		return diskscan.Result{}, err
	}
	scan := diskscan.Scan{
		Directory: dir, Cluster: d, Instance: d.id, Force: d.force,
		Locate: func(diskscan.Target) diskscan.Location { return d.location },
		Now:    d.sim.Now, Sleep: d.sim.Run,
	}
	return scan.Run(d.t.Context())
}

func (d *disk) scan() diskscan.Result {
	d.t.Helper()
	result, err := d.tryScan(d.path)
	if err != nil {
		d.t.Fatal(err)
	}
	return result
}

func (d *disk) pool() directory.Pool {
	return directory.PoolOf(&chunks.Holder{Instance: d.id, Backend: "fs", Shared: d.shared})
}

func (d *disk) wantIndex(want ...chunks.Key) {
	d.t.Helper()
	indexed := 0
	d.Chunks().Walk(d.pool().Holder(), func(chunks.Key) { indexed++ })
	isMissing := func(key chunks.Key) bool { return !d.pool().Has(d.Chunks(), key, new(chunks.Entry)) }
	if missing := slices.IndexFunc(want, isMissing); indexed != len(want) || missing >= 0 {
		d.t.Errorf("got %d indexed keys, want %d; the first missing one is number %d", indexed, len(want), missing)
	}
}

func (d *disk) wantIncomplete(want bool) {
	d.t.Helper()
	if _, got := d.IncompletePool(d.pool()); got != want {
		d.t.Errorf("got an incomplete mark: %t, want %t", got, want)
	}
}

func TestScan_MakesTheIndexAgreeWithTheDirectory(t *testing.T) {
	f := newFleet(t)
	d := f.startWithDisk("a")
	other := f.start("b", "host-b", 8080, "/cache")
	other.store(append(keys(100, 200), key(10))...) // A copy on another disk is no obstacle.
	ambiguous, tagged := key(30), key(31)
	ambiguous.Model = "a-SEP-b"
	tagged.Tags = chunks.NewTags(map[string]string{"lora": "5b0c"})
	d.store(append(keys(0, 10), ambiguous)...)
	d.unlink(keys(0, 4)...)
	d.write(append(keys(10, 15), tagged)...)
	d.writeNotes()
	if err := os.Mkdir(filepath.Join(d.path, "m@0x01000100@0@ab.data"), 0o755); err != nil {
		t.Fatal(err)
	}

	// The directory has 7 of the 11 reported files, 6 unreported ones, and 2 foreign entries. Server b has 101 files.
	want := diskscan.Result{Instance: "a", Adapter: "fs", Confirmed: true, Files: 13, Added: 6, Removed: 4}
	want.StoreID, want.Foreign, want.ForeignBytes = "local:"+d.path, 2, int64(len(notes))
	if got := d.scan(); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
	d.wantIndex(append(keys(4, 15), ambiguous, tagged)...)
	d.wantIncomplete(false)
	if got := f.Chunks().BytesByTenant(chunks.L2)["t"]; got != (13+101)*fileBytes {
		t.Errorf("got a usage of %d bytes, want %d", got, (13+101)*fileBytes)
	}

	entries := f.entries
	d.scan()
	if f.entries != entries {
		t.Errorf("got %d entries for an unchanged disk, want none", f.entries-entries)
	}
}

func TestScan_SharedDirectory(t *testing.T) {
	f := newFleet(t)
	d := &disk{server: f.register(&server{id: "a", path: t.TempDir(), shared: true}, "host", 8080)}
	d.store(keys(0, 5)...)
	d.unlink(key(0))
	d.write(key(5))
	d.scan()
	d.wantIndex(keys(1, 6)...)
}

func TestScan_KeepsKeysWhoseFileNamesItCannotRead(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	tagged := key(0)
	tagged.Tags = chunks.NewTags(map[string]string{"a": "b"})
	d.write(tagged)
	d.scan()
	d.unlink(tagged)
	d.store(key(1))
	d.writeFile("m@0x01000100@0@ab@t@x9-AAAA.data", 0)
	d.scan()
	d.wantIndex(tagged, key(1))
}

func TestScan_OrdersFilesByAgeBeforeUsedChunks(t *testing.T) {
	f := newFleet(t) // The cluster's clock is years away from that of the files.
	d := f.startWithDisk("a")
	d.store(key(0), key(1))
	d.writeFile(diskscan.FileName(key(2)), time.Hour)
	d.writeFile(diskscan.FileName(key(3)), 400*24*time.Hour)
	d.writeFile(diskscan.FileName(key(4)), -time.Hour)
	d.writeFile(diskscan.FileName(key(5)), 500*24*time.Hour)
	d.scan()
	d.writeFile(diskscan.FileName(key(6)), 48*time.Hour)
	d.scan()
	d.leave(key(5))
	engine, prompt := d.promptOf(key(5))
	engine.Serve(prompt)
	d.process.Flush()

	// The files that the scans have found come first, oldest first. The stored keys follow, and then key 5, whose old
	// file has just been read.
	got := []int{0, 1, 2, 3, 4, 5, 6}
	slices.SortFunc(got, func(a, b int) int {
		return int(int64(f.Chunks().LastUsed(key(a))) - int64(f.Chunks().LastUsed(key(b))))
	})
	if want := []int{3, 6, 2, 4, 0, 1, 5}; !slices.Equal(got, want) {
		t.Errorf("got the eviction order %v, want %v", got, want)
	}

	// A chunk is idle since its newest copy was written or used.
	other := f.startWithDisk("b")
	other.force = true
	other.writeFile(diskscan.FileName(key(0)), 90*24*time.Hour)
	other.writeFile(diskscan.FileName(key(6)), 24*time.Hour)
	other.writeFile(diskscan.FileName(key(7)), 30*365*24*time.Hour)
	other.scan()
	now := f.sim.Now().Unix() / 60
	for n, wantHours := range map[int]int64{
		0: 0, // stored during the test
		2: 1,
		3: 400 * 24,
		4: 0,            // written in the future
		5: 0,            // read during the test
		6: 24,           // the newer of two copies
		7: 2 * 365 * 24, // the longest idle time that a scan records
	} {
		if got := (now - f.Chunks().LastUseMinute(key(n), now)) / 60; got != wantHours {
			t.Errorf("key %d: got an idle time of %d hours, want %d", n, got, wantHours)
		}
	}
}

func TestScan_EventsWin(t *testing.T) {
	for _, step := range []string{diskscan.StepBegin, diskscan.StepRemove, diskscan.StepAdd} {
		t.Run("before "+step, func(t *testing.T) {
			d := newFleet(t).startWithDisk("a")
			d.store(keys(0, 10)...)
			d.unlink(key(0), key(1))
			d.write(key(10), key(11))
			otherTenant := key(11)
			otherTenant.Salt = "u"
			d.once(step, func() {
				d.store(key(0), otherTenant)
				d.delete(key(10))
			})
			d.scan()
			d.wantIndex(append(keys(2, 10), key(0), key(11), otherTenant)...)
			d.wantIncomplete(false)
		})
	}
}

func TestScan_EventsLostDuringTheScanKeepTheMark(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	d.write(key(0))
	d.once(diskscan.StepBegin, func() {
		d.process.LoseReports(true)
		d.store(key(1))
		d.process.LoseReports(false)
		d.store(key(2))
	})
	d.scan()
	d.wantIncomplete(true)
	d.scan()
	d.wantIndex(keys(0, 3)...)
	d.wantIncomplete(false)
}

// A pool that cannot be listed loses the mark of a restart, so the mark alone does not show the loss.
func TestScan_RestartDuringTheScanLeavesThePoolUnscanned(t *testing.T) {
	for restarted, wantScanned := range map[string]bool{"a": false, "other": true} {
		f := newFleet(t)
		d, pool := f.startWithDisk("a"), directory.Pool{Instance: "a", Backend: "fs"}
		f.startWithDisk("other")
		d.write(key(0))
		d.once(diskscan.StepBegin, func() {
			f.mount(restarted, f.servers[restarted].path, "", false)
			f.apply(mpfsm.EncodeRepair(directory.Repair{Pool: pool, Step: directory.Unlistable}))
		})
		d.scan()
		if got := f.Scanned(pool); got != wantScanned {
			t.Errorf("after a restart of %s: got scanned %t, want %t", restarted, got, wantScanned)
		}
		d.scan()
		if !f.Scanned(pool) {
			t.Errorf("after a restart of %s: the second scan was not recorded", restarted)
		}
	}
}

func (f *fleet) abandonRepair() {
	l := f.RepairState().Listing
	f.apply(mpfsm.EncodeRepair(
		directory.Repair{Term: l.Term, Number: l.Number, Pool: l.Pool, Step: directory.Abandon}))
}

func TestScan_LooksAgainAfterALeaderChange(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	d.write(keys(0, 3)...)
	d.once(diskscan.StepAdd, func() {
		d.abandonRepair()
		d.delete(key(0))
	})
	d.scan()
	d.wantIndex(keys(1, 3)...)
}

func TestScan_InterruptedScanKeepsTheMarkAndOthersWait(t *testing.T) {
	f := newFleet(t)
	a, b := f.startWithDisk("a"), f.startWithDisk("b")
	a.store(keys(0, 5)...)
	a.unlink(key(0))
	a.write(key(5))
	b.write(key(9))
	killed := errors.New("killed")
	a.once(diskscan.StepRemove, func() { a.before = func(diskscan.Request) error { return killed } })
	if result, err := a.tryScan(a.path); !errors.Is(err, killed) || result.Removed != 1 {
		t.Fatalf("got %+v and the error %v, want one removal before the scan is killed", result, err)
	}
	a.wantIndex(keys(1, 5)...)
	a.wantIncomplete(true)

	attempts := 0
	b.before = func(r diskscan.Request) error {
		if r.Step == diskscan.StepBegin {
			attempts++
			if attempts == 4 {
				f.abandonRepair()
			}
		}
		return nil
	}
	b.scan()
	b.wantIndex(key(9))
	if attempts != 4 {
		t.Errorf("got %d attempts to begin, want 4", attempts)
	}
}

func TestScan_WrongDirectoryChangesNothing(t *testing.T) {
	f := newFleet(t)
	a, b, fresh := f.startWithDisk("a"), f.startWithDisk("b"), f.startWithDisk("fresh")
	a.store(keys(0, 20)...)
	b.store(keys(19, 40)...)
	f.startWithDisk("restarted").store(keys(50, 70)...)
	restarted := f.startWithDisk("restarted")
	outdated := f.startWithDisk("copied")
	outdated.store(keys(70, 80)...)
	copied := f.startWithDisk("copied")
	copied.store(keys(80, 90)...)
	entries := f.entries
	for _, tt := range []struct {
		name string
		as   *disk
		path string
		want error // nil accepts any error
	}{
		{"missing directory", a, filepath.Join(a.path, "nope"), os.ErrNotExist},
		{"a file", a, filepath.Join(a.path, diskscan.FileName(key(0))), nil},
		{"empty mount point", a, t.TempDir(), diskscan.ErrWrongDirectory},
		{"empty mount point after a restart", restarted, t.TempDir(), diskscan.ErrWrongDirectory},
		{"parent directory", a, filepath.Dir(a.path), diskscan.ErrWrongDirectory},
		{"outdated copy", copied, outdated.path, diskscan.ErrWrongDirectory},
		{"wrong instance", a, b.path, diskscan.ErrWrongDirectory},
		{"wrong instance without keys", fresh, b.path, diskscan.ErrWrongDirectory},
		{"unknown instance", &disk{server: &server{fleet: f, id: "typo"}}, a.path, disks.ErrUnknownServer},
	} {
		for _, tt.as.location = range []diskscan.Location{diskscan.UnknownLocation, diskscan.SamePath} {
			_, err := tt.as.tryScan(tt.path)
			isWanted := err != nil && (tt.want == nil || errors.Is(err, tt.want))
			if !isWanted || f.entries != entries {
				t.Fatalf("%s (location %d): got the error %v and %d entries, want %v and none", tt.name,
					tt.as.location, err, f.entries-entries, tt.want)
			}
		}
	}

	a.unlink(keys(0, 20)...)
	a.force = true
	a.scan()
	a.wantIndex()
}

// With round-robin routing, the disks of two servers have many files in common.
func TestScan_WrongInstanceIsRejectedAlthoughTheDisksOverlap(t *testing.T) {
	for _, common := range []int{15, 30, 60, 85} {
		f := newFleet(t)
		a, b := f.startWithDisk("a"), f.startWithDisk("b")
		a.store(keys(0, 100)...)
		b.store(keys(100-common, 200-common)...)
		if _, err := b.tryScan(a.path); !errors.Is(err, diskscan.ErrWrongDirectory) {
			t.Errorf("%d common files: got the error %v, want %v", common, err, diskscan.ErrWrongDirectory)
		}

		// The right directory is accepted, even if its unindexed files are on the other disk too.
		b.write(keys(0, 3)...)
		b.unlink(keys(100, 115)...)
		if got := b.scan(); got.Added != 3 || got.Removed != 15 {
			t.Errorf("%d common files: got %+v, want 3 keys added and 15 removed", common, got)
		}
	}
}

func TestScan_DirectoryThatIsUnmountedMidwayRemovesNothing(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	d.store(keys(0, 5)...)
	d.unlink(key(0))
	d.once(diskscan.StepBegin, func() {
		d.store(key(0))
		if err := errors.Join(os.Rename(d.path, filepath.Join(t.TempDir(), "d")), os.Mkdir(d.path, 0o755)); err != nil {
			t.Fatal(err)
		}
	})
	if _, err := d.tryScan(d.path); err == nil {
		t.Error("got no error, want one about the replaced directory")
	}
	d.wantIndex(keys(0, 5)...)
}

func TestScan_EmptiedDiskIsTrustedOnceTheServerStoresInIt(t *testing.T) {
	f := newFleet(t)
	f.startWithDisk("a").store(keys(0, 50)...)
	restarted := f.startWithDisk("a")
	if _, err := restarted.tryScan(restarted.path); !errors.Is(err, diskscan.ErrWrongDirectory) {
		t.Errorf("got the error %v, want %v", err, diskscan.ErrWrongDirectory)
	}
	restarted.store(key(50))
	restarted.scan()
	restarted.wantIndex(key(50))
}

func TestScan_SidecarAcceptsADiskThatWasEmptiedWhileTheServerRan(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	d.location = diskscan.SamePath
	d.store(keys(0, 50)...)
	d.unlink(keys(0, 50)...)
	d.store(key(50))
	d.scan()
	d.wantIndex(key(50))
}

// File names are content hashes, so any volume of the fleet may have a popular prompt.
func TestScan_SidecarRejectsAVolumeThatSharesOneFileWithTheServer(t *testing.T) {
	f := newFleet(t)
	d, wrong := f.startWithDisk("a"), &disk{server: &server{fleet: f, path: t.TempDir()}}
	d.location = diskscan.SamePath
	d.store(keys(0, 50)...)
	wrong.writeChunks(keys(49, 80))
	if _, err := d.tryScan(wrong.path); !errors.Is(err, diskscan.ErrWrongDirectory) {
		t.Errorf("got the error %v, want %v", err, diskscan.ErrWrongDirectory)
	}
	d.wantIndex(keys(0, 50)...)
}

func TestScan_AcceptsADiskWhoseFirstFilesAreStoredDuringTheScan(t *testing.T) {
	d := newFleet(t).startWithDisk("a")
	d.beforeKeys = func() { d.store(keys(0, 5)...) }
	d.scan()
	d.wantIndex(keys(0, 5)...)
}

func TestScans_RejectsWhatItCannotScan(t *testing.T) {
	f := newFleet(t)
	f.startWithDisk("a")
	target := func(f *fleet, adapter string, paths ...string) error {
		_, err := f.scans().Target("a", adapter, "/x", map[string][]string{"fs": paths})
		return err
	}
	step := func(r diskscan.Request) error {
		r.Instance, r.Adapter = "a", "fs"
		_, err := f.scans().Step(r)
		return err
	}
	add := func(g diskscan.Group) error {
		return step(diskscan.Request{Step: diskscan.StepAdd, Keys: []diskscan.Group{g}})
	}
	longID := diskscan.StoreReport{ID: strings.Repeat("x", diskscan.MaxIDBytes+1)}
	one := []int64{1}
	for name, tt := range map[string]struct{ got, want error }{
		"another adapter": {target(f, "fs_native"), disks.ErrCannotScan},
		"two directories": {target(f, "", "/x", "/y"), disks.ErrCannotScan},
		"no store":        {step(diskscan.Request{Step: diskscan.StepStore}), disks.ErrBadRequest},
		"long store ID":   {step(diskscan.Request{Step: diskscan.StepStore, Store: &longID}), disks.ErrBadRequest},
		"no age":          {add(diskscan.Group{Hashes: []diskscan.Hash{{1}}, Sizes: one}), disks.ErrBadRequest},
		"empty hash": {
			add(diskscan.Group{Hashes: []diskscan.Hash{{}}, Sizes: one, Ages: one}), disks.ErrBadRequest},
		"negative size": {
			add(diskscan.Group{Hashes: []diskscan.Hash{{1}}, Sizes: []int64{-1}, Ages: one}), disks.ErrBadRequest},
	} {
		if !errors.Is(tt.got, tt.want) {
			t.Errorf("%s: got the error %v, want %v", name, tt.got, tt.want)
		}
	}
}

func TestScan_IsRecordedEvenWithoutDifferences(t *testing.T) {
	f := newFleet(t)
	d := f.startWithDisk("a")
	d.store(keys(0, 3)...)
	f.apply(mpfsm.EncodeRepair(directory.Repair{Pool: d.pool(), Step: directory.Unlistable}))
	d.wantIncomplete(false)
	if f.Scanned(d.pool()) {
		t.Error("the disk counts as scanned before its first scan")
	}
	d.scan()
	if !f.Scanned(d.pool()) {
		t.Error("the scan was not recorded")
	}
}
