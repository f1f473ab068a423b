package simulation

import (
	"context"
	"errors"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/disks"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// scanner runs kvctrld scan --every beside one server. The scan is blocking code, so it runs as a coroutine that only
// the event queue resumes. A scanner is the scan's diskscan.Directory and diskscan.Cluster.
type scanner struct {
	*server
	random random
	// reliable is true if requests are neither slow nor interrupted.
	reliable bool
	// suspend returns control to the event queue until resume is called. It returns false when the run has ended.
	suspend func() bool
	resume  func()
	// files is the directory as of the time listedAt, with the time at which each file was written.
	files    map[string]time.Duration
	listedAt time.Duration
	// finishedFor is the latest process during which a scan has finished.
	finishedFor *process
}

var errScanKilled = errors.New("the scan was killed")

// startScans gives every disk a scanner in half of the runs. The result stops them.
func (s *scenario) startScans() (stop func()) {
	var stops []func()
	enabled := s.random("scans").oneIn(2)
	for _, server := range s.servers {
		if !enabled || server.config.Adapter == "" || s.oracle == nil {
			continue
		}
		// A scan may index a change before its event, which checkIndex does not expect. checkDisk replaces it.
		s.oracle.history(server).diskUnknowable = true
		sc := &scanner{server: server, random: s.random(server.id + " scans")}
		next, stop := iter.Pull(func(yield func(struct{}) bool) {
			sc.suspend = func() bool { return yield(struct{}{}) }
			for sc.sleep(sc.random.between(0, 10*time.Second)) == nil && s.active {
				sc.scan()
			}
		})
		sc.resume = func() { next() }
		sc.resume()
		stops = append(stops, stop)
		s.repeat(s.random(server.id+" disk checks"), time.Second, sc.checkDisk)
	}
	return func() {
		for _, stop := range stops {
			stop()
		}
	}
}

func (sc *scanner) sleep(d time.Duration) error {
	sc.w.after(d, sc.resume)
	if !sc.suspend() {
		return errScanKilled
	}
	return nil
}

func (sc *scanner) scan() {
	w := sc.w
	scan := diskscan.Scan{
		Directory: sc, Cluster: sc, Instance: sc.id, Force: true,
		Now: sc.w.time, Sleep: func(d time.Duration) { _ = sc.sleep(d) },
	}
	result, err := scan.Run(context.Background())
	w.tracef("the scan of %s ends with %+v, error %v", sc.id, result, err)
	w.counts["keys that scans added"] += int(result.Added)
	w.counts["keys that scans removed"] += int(result.Removed)
	if err == nil {
		sc.finishedFor = sc.latest
	}
}

func (sc *scanner) currentFiles() map[string]time.Duration {
	if sc.files == nil || sc.listedAt != sc.w.now {
		sc.w.advanceCaches()
		sc.files = map[string]time.Duration{}
		sc.listedAt = sc.w.now
		for o := range sc.latest.cache.Objects(mpmodel.L2) {
			history := sc.w.oracle.history(sc.server).copies[copyID{Object: o, tier: mpmodel.L2}]
			sc.files[diskscan.FileName(sc.keyOf(o))] = history.stored.at
		}
	}
	return sc.files
}

func (sc *scanner) keyOf(o mpmodel.Object) chunks.Key {
	return keyOf(o, sc.ranks())
}

// List returns a listing that is out of date by the time it ends.
func (sc *scanner) List(visit func(name string, isFile bool) error) error {
	for _, name := range slices.Sorted(maps.Keys(sc.currentFiles())) {
		if err := visit(name, true); err != nil {
			return err
		}
	}
	return sc.sleep(sc.random.between(time.Millisecond, time.Second))
}

func (sc *scanner) Stat(name string) (size int64, age time.Duration, found bool, err error) {
	written, found := sc.currentFiles()[name]
	return objectBytes, sc.w.now - written, found, nil
}

func (sc *scanner) Subdirectory(string) (diskscan.Directory, error) { return nil, nil }

func (sc *scanner) StoreID() (diskscan.StoreID, error) { return diskscan.StoreID{}, nil }

func (sc *scanner) Check() error { return nil }

// request waits for a request to reach a replica that has a leader. Some take long enough for events to overtake them.
func (sc *scanner) request() (disks.Scans, error) {
	delay := sc.random.between(time.Millisecond, 30*time.Millisecond)
	if !sc.reliable && sc.random.oneIn(3) {
		delay = sc.random.between(time.Second, 4*time.Second)
	}
	err := sc.sleep(delay)
	for err == nil && (sc.partitioned || sc.w.cluster.leader == nil) {
		err = sc.sleep(time.Second)
	}
	c := sc.w.cluster
	commit := func(entry []byte) (result any, err error) {
		c.submit(func() []byte { return entry }, func(applied any) {
			result = applied
			sc.forgetUses()
			sc.w.after(0, sc.resume)
		})
		if !sc.suspend() {
			return nil, errScanKilled
		}
		return result, nil
	}
	now := func() time.Time { return c.clusterTime(sc.replica) }
	return disks.Scans{Directory: c.directory, Commit: commit, Now: now}, err
}

func (sc *scanner) ReadIndex(start func(diskscan.Target), keys func(*diskscan.Group)) error {
	scans, err := sc.request()
	if err != nil {
		return err
	}
	target, err := scans.Target(sc.id, "", "", nil)
	if err == nil {
		start(target)
	}
	if err == nil && keys != nil {
		scans.Keys(sc.id, target, keys)
	}
	return err
}

func (sc *scanner) Step(r diskscan.Request) (diskscan.Response, error) {
	w := sc.w
	if r.Step == diskscan.StepSamples || r.Step == diskscan.StepStore { // Each server keeps its own disk.
		return diskscan.Response{}, nil
	}
	scans, err := sc.request()
	if err != nil {
		return diskscan.Response{}, err
	}
	if !sc.reliable && sc.random.oneIn(40) {
		w.count("interrupted scans")
		return diskscan.Response{}, errScanKilled
	}
	response, err := scans.Step(r)
	w.tracef("the scan of %s sends %s with %d groups: %+v, error %v", sc.id, r.Step, len(r.Keys), response, err)
	if response.Spared > 0 {
		w.count("corrections that an event overrode")
	}
	if r.Step == diskscan.StepBegin && response.Active {
		// The leader ends a repair that takes too long, and a new leader does so at once.
		abandon := mpfsm.EncodeRepair(directory.Repair{
			Term: response.Term, Number: response.Number, Step: directory.Abandon, Pool: sc.pool(),
		})
		w.after(sc.random.between(time.Second, 20*time.Second), func() {
			w.cluster.submit(func() []byte { return abandon }, nil)
		})
	}
	return response, err
}

// forgetUses tells the oracle of expiry that a file which only scans have indexed counts as last used when it was
// written. The index had no entry in which to remember later uses.
func (sc *scanner) forgetUses() {
	w := sc.w
	if w.storage.MaxIdle == 0 || w.oracle == nil {
		return
	}
	byEvent := func(p chunks.Placement) bool { return p.Incarnation != 0 }
	var entry chunks.Entry
	for _, c := range w.oracle.history(sc.server).ordered {
		written := epoch.Add(c.stored.at)
		if c.tier == mpmodel.L2 && written.Before(w.storage.lastUse[c.Object]) &&
			sc.pool().Has(w.directory().Chunks(), sc.keyOf(c.Object), &entry) &&
			!slices.ContainsFunc(entry.Placements, byEvent) {
			w.storage.lastUse[c.Object] = written
		}
	}
}

func (sc *scanner) pool() directory.Pool {
	return directory.Pool{Instance: sc.id, Backend: sc.config.Adapter}
}

// checkDisk checks that the index of a disk that a scan has marked as complete is exact, once all reports have been
// applied. It skips the files whose latest change the server has yet to report.
func (sc *scanner) checkDisk() {
	const invariant = indexIsExact
	w := sc.w
	d := sc.w.directory()
	h := sc.w.oracle.history(sc.server)
	stream, _ := d.StreamState(sc.id)
	_, incomplete := d.IncompletePool(sc.pool())
	if incomplete || sc.process == nil || sc.finishedFor != sc.process || stream.Next.Seq != h.lastSeq+1 ||
		stream.Incarnation != sc.process.cache.Config().Incarnation {
		return
	}
	w.count("scanned disks checked")
	for _, c := range h.ordered {
		latest := c.stored
		if c.lost != nil {
			latest = c.lost
		}
		if c.tier != mpmodel.L2 || slices.Contains(h.unreported, latest) {
			continue
		}
		if indexed := sc.pool().Has(d.Chunks(), sc.keyOf(c.Object), new(chunks.Entry)); indexed != (c.lost == nil) {
			w.violate(invariant, "%v on %s: indexed %t, on the disk %t", w.names(c.Object), sc.id, indexed, !indexed)
		}
	}
}
