package simulation

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
)

// sidecarSetup says what the sidecar of a server has mounted.
type sidecarSetup int

const (
	noSidecar sidecarSetup = iota
	rightDirectory
	emptyDirectory
	parentDirectory
)

// storeSidecar is the sidecar of a server in a random layout. Unlike scanner, it takes part in identifying stores, and
// leaves it to the leader to end its repairs.
type storeSidecar struct {
	*sidecar
	setup sidecarSetup
	// hasConfirmed is true once the cluster has received the directory's ID as confirmed.
	hasConfirmed bool
	// confirmedFor holds the processes of the store's servers at the latest confirmation.
	confirmedFor []*process
}

// startStoreSidecar starts a sidecar that reads a store, and scans at an interval.
func (s *server) startStoreSidecar(setup sidecarSetup, reads *store, location diskscan.Location,
	interval time.Duration) *storeSidecar {
	w := s.w
	sc := &storeSidecar{setup: setup, sidecar: &sidecar{
		scanner:  &scanner{server: s, random: w.random(s.id + " sidecar"), reliable: true},
		location: location,
	}}
	dir := &storeDirectory{sidecar: sc, store: reads, isParent: setup == parentDirectory}
	sc.run(sc, dir, interval)
	return sc
}

func (sc *storeSidecar) ReadIndex(start func(diskscan.Target), keys func(*diskscan.Group)) error {
	scans, err := sc.request()
	if err != nil {
		return err
	}
	var paths map[string][]string
	if sc.process != nil {
		paths = sc.paths()
	}
	target, err := scans.Target(sc.id, "", sc.mount.path, paths)
	if err != nil {
		return err
	}
	start(target)
	if keys != nil {
		scans.Keys(sc.id, target, keys)
	}
	return nil
}

func (sc *storeSidecar) Step(r diskscan.Request) (diskscan.Response, error) {
	sc.reliable = !sc.w.flaky
	scans, err := sc.request()
	if err != nil {
		return diskscan.Response{}, err
	}
	if sc.w.flaky && sc.random.oneIn(100) {
		return diskscan.Response{}, errScanKilled
	}
	response, err := scans.Step(r)
	if r.Step == diskscan.StepStore && err == nil && !response.Unsettled {
		if r.Store.Confirmed {
			sc.hasConfirmed = true
			sc.confirmedFor = sc.processes()
		}
	}
	if sc.w.tracing && r.Step != diskscan.StepSamples {
		sc.w.tracef("the scan of %s sends %s with %d groups and the store %+v: %+v, error %v",
			sc.id, r.Step, len(r.Keys), r.Store, response, err)
	}
	return response, err
}

// processes returns the latest process of each server of the sidecar's store.
func (sc *storeSidecar) processes() (all []*process) {
	if l := sc.w.layout; l != nil {
		for _, s := range l.serversOf(sc.mount.store) {
			all = append(all, s.latest)
		}
	}
	return all
}

// storeDirectory is the diskscan.Directory of a store, or of its parent. Without a store, it is empty.
type storeDirectory struct {
	sidecar  *storeSidecar
	store    *store
	isParent bool
}

// List skips the files that are deleted during the listing, and misses those that are written.
func (d *storeDirectory) List(visit func(name string, isFile bool) error) error {
	var names []string
	switch {
	case d.isParent:
		return visit("l2", false)
	case d.store != nil:
		names = d.store.names()
	}
	for i, name := range names {
		if i == len(names)/2 {
			if err := d.sidecar.sleep(d.sidecar.random.between(time.Millisecond, time.Second)); err != nil {
				return err
			}
		}
		if err := visit(name, true); err != nil {
			return err
		}
	}
	return nil
}

func (d *storeDirectory) Stat(name string) (size int64, age time.Duration, found bool, err error) {
	if d.store == nil || d.isParent {
		return 0, 0, false, nil
	}
	if f := d.store.files[name]; f != nil {
		return objectBytes, d.store.w.now - f.writtenAt, true, nil
	}
	_, found = d.store.temporary[name]
	return objectBytes, -longAgo, found, nil
}

func (d *storeDirectory) Subdirectory(string) (diskscan.Directory, error) {
	return &storeDirectory{sidecar: d.sidecar, store: d.store}, nil
}

func (d *storeDirectory) StoreID() (diskscan.StoreID, error) {
	if d.store == nil || d.isParent {
		return diskscan.StoreID{ID: "local:mount of " + d.sidecar.id, Boot: d.sidecar.id}, nil
	}
	return d.store.id, nil
}

func (d *storeDirectory) Check() error { return nil }
