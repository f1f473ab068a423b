package simulation

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// foreignModel is the model of the second fleet.
const foreignModel = "foreign"

// layout is a run with a random arrangement of stores. Limits, quotas, expiry and purges act on it while it changes.
type layout struct {
	*scenario
	storeOracle
	setup random

	stores []*store
	// fleet holds the servers that have not been replaced.
	fleet     []*server
	sidecars  map[*server]*storeSidecar
	fileNames map[mpmodel.Object]string
	// scans is true if directories have sidecars. They scan at scanInterval.
	scans        bool
	scanInterval time.Duration
	// documents holds the popular prompts that many stores have from before kvctrl.
	documents []*prompt
	// absent holds the servers whose nodes are down for maintenance.
	absent []*server
	// changing counts the changes of the layout that are in progress.
	changing int
}

// newLayout returns a world without stores, servers or a leader. It must be called in a synctest bubble.
func newLayout(seed uint64, tracing bool) *layout {
	w := newWorld(seed, chunkSize, tracing)
	w.goroutines = newGoroutines(&w.queue)
	l := &layout{
		scenario: &scenario{
			world: w, workload: w.random("workload"), faults: w.random("faults"), operator: w.newClient("operator"),
			nextToken: 1000, active: true, tenants: []string{"", "a", "b"},
		},
		storeOracle: newStoreOracle(), setup: w.random("setup"),
		sidecars: map[*server]*storeSidecar{}, fileNames: map[mpmodel.Object]string{},
	}
	w.layout = l
	return l
}

// runLayoutScenario creates a random layout, and runs traffic, faults and changes on it during the active phase. It
// then checks that the fleet settles within its limits, and that a final purge is verified.
func runLayoutScenario(seed uint64, tracing bool) *world {
	l := newLayout(seed, tracing)
	defer l.stop()
	w := l.world
	r := l.setup
	l.choosePolicy()
	w.cluster.clocks.start()
	w.cluster.elect(r.IntN(replicas))
	l.createZones()
	w.runFor(3 * time.Second)

	l.repeat(l.workload, pick(r, []time.Duration{300 * time.Millisecond, time.Second, 3 * time.Second}), l.serveOne)
	if r.oneIn(2) {
		if r.oneIn(2) {
			l.makeFlaky()
		}
		l.repeat(l.faults, pick(r, []time.Duration{8 * time.Second, 30 * time.Second}), l.injectFault)
	}
	for range r.IntN(3) {
		w.after(r.between(0, activePhase), l.changeLayout)
	}
	if snapshots := w.random("snapshots"); snapshots.oneIn(4) {
		w.after(snapshots.between(activePhase/4, activePhase), l.cloneRunningDisk)
	}
	if r.oneIn(3) {
		w.after(r.between(0, activePhase), func() {
			l.setQuota(pick(r, l.tenants), int64(20+r.IntN(60))*objectBytes)
		})
	}
	if r.oneIn(2) {
		w.after(r.between(10*time.Second, activePhase), func() { l.purge(func(directory.Job) {}) })
	}
	w.runFor(activePhase + time.Second)

	l.active = false
	w.flaky = false
	l.awaitJobs()
	if len(l.absent) > 0 && w.violation == "" {
		l.count("purges while a node was absent")
		l.purge(func(directory.Job) {})
		l.awaitJobs()
	}
	l.endMaintenance()
	l.awaitReducedOrReported()
	if w.violation == "" {
		l.purge(l.checkQuietPurge)
		l.awaitJobs()
	}
	return w
}

func (l *layout) awaitJobs() {
	if !l.await(jobDeadline, func() bool { return l.runningJobs+l.changing+l.lateDeletes == 0 }) {
		l.violate("every job ends", "%d jobs are still running", l.runningJobs)
	}
}

// stop ends the goroutines of the run.
func (l *layout) stop() {
	for _, s := range l.servers {
		l.stopSidecar(s)
	}
	l.close()
}

func (l *layout) choosePolicy() {
	r := l.setup
	l.engines = []mpmodel.Engine{{Model: "dense", Ranks: 1}}
	if r.oneIn(4) {
		l.engines = append(l.engines, mpmodel.Engine{Model: "other", Ranks: 1})
	}
	if !r.oneIn(3) {
		l.storage.Limits = map[string]int64{l2policy.AnyAdapter: int64(30+r.IntN(70)) * objectBytes}
	}
	if r.oneIn(4) {
		l.storage.MaxIdle = r.between(30*time.Second, 90*time.Second)
	}
	l.scans = !r.oneIn(4)
	l.scanInterval = pick(r, []time.Duration{40 * time.Second, 2 * time.Minute})
	l.tracef("storage policy: %v; scans: %t, every %v", l.storage.Policy, l.scans, l.scanInterval)
}

// createZones starts one to three groups of servers. A group has a disk for each server, or one store for all.
func (l *layout) createZones() {
	r := l.setup
	adapters := []string{"fs", "fs", "fs", "fs_native", "fs_native", "s3", "s3", "valkey"}
	adapter := pick(r, adapters)
	equalPaths := r.oneIn(2)
	if r.oneIn(2) {
		for range 4 + r.IntN(12) {
			l.documents = append(l.documents, l.nextPrompt())
		}
	}
	for range 1 + r.IntN(3) {
		if r.oneIn(5) {
			adapter = pick(r, adapters)
		}
		// The endpoint of a bucket names it. That of Valkey leaves out the database.
		newStore := func() *store {
			isDirectory := strings.HasPrefix(adapter, "fs")
			if equalPaths && (isDirectory || (adapter == "valkey" && r.oneIn(4))) {
				return l.addStore(adapter, "/l2")
			}
			return l.addStore(adapter, fmt.Sprint("/l2-", len(l.stores)))
		}
		kind := pick(r, []string{"private", "private", "shared", "shared", "undeclared"})
		l.count(kind + " stores")
		if kind == "private" {
			l.createDisks(newStore)
		} else {
			l.createShare(newStore(), kind == "shared")
		}
	}
}

// createDisks starts servers with a store each. Their disks may be clones of one machine image.
func (l *layout) createDisks(newStore func() *store) {
	r := l.setup
	first := newStore()
	l.makeLocal(first)
	areClones := first.isDirectory() && r.oneIn(4)
	l.launch(&mount{store: first, path: first.path}, first.adapter, false)
	for range r.IntN(3) {
		st := newStore()
		l.makeLocal(st)
		if areClones {
			l.count("cloned disks")
			st.id.ID = first.id.ID
			l.addDocuments(first, st)
		}
		l.launch(&mount{store: st, path: st.path}, st.adapter, false)
	}
}

// createShare starts servers that use one store.
func (l *layout) createShare(st *store, declared bool) {
	r := l.setup
	if r.oneIn(4) {
		l.makeLocal(st) // The servers run on one machine.
	}
	servers := 1 + r.IntN(3)
	if !declared {
		servers = max(servers, 2)
	}
	for i := range servers {
		m := &mount{store: st, path: st.path}
		adapter := st.adapter
		if i > 0 && st.isDirectory() && r.oneIn(6) {
			l.count("stores with several paths")
			m.path = "/mnt" + st.path
		}
		if i > 0 && st.isDirectory() && r.oneIn(5) {
			l.count("shares with both adapter types")
			adapter = map[string]string{"fs": "fs_native", "fs_native": "fs"}[adapter]
		}
		l.launch(m, adapter, declared)
	}
}

// launch adds a server that starts soon.
func (l *layout) launch(m *mount, adapter string, declaresShared bool) {
	if l.setup.oneIn(60) {
		l.count("servers with two adapters of one type")
		m.second = l.newStore(adapter, fmt.Sprint("/second-", len(l.stores)))
	}
	s := l.addMember(m, adapter, declaresShared)
	l.after(l.setup.between(0, 2*time.Second), func() { l.startMember(s) })
}

// makeLocal puts a directory on the disk of one machine.
func (l *layout) makeLocal(st *store) {
	if st.isDirectory() {
		st.id = diskscan.StoreID{ID: "local:" + st.name, Boot: "boot of " + st.name}
	}
}

// isLocal reports whether a store is on the disk of one machine.
func (st *store) isLocal() bool { return st.id.Boot != "" }

// addDocuments gives stores the same old files.
func (l *layout) addDocuments(stores ...*store) {
	for _, st := range stores {
		for _, p := range l.documents {
			l.count("stores with the same old files")
			st.outsider.Store(l.time(), p.Prompt)
		}
	}
}

// addStore adds a store, sometimes with contents of which no server reports, or with failing deletes.
func (l *layout) addStore(adapter, path string) *store {
	r := l.setup
	st := l.newStore(adapter, path)
	l.tracef("%s is an %s store at %s", st.name, adapter, path)
	if st.isDirectory() && !r.oneIn(10) { // The others are on a file system without IDs.
		st.id.ID = "net:" + st.name
	}
	if !r.oneIn(4) {
		l.addDocuments(st)
	}
	if r.oneIn(3) {
		l.tracef("%s has old files", st.name)
		l.count("stores with old files")
		for range 1 + r.IntN(40) {
			st.outsider.Store(l.time(), l.nextPrompt().Prompt)
		}
	}
	if r.oneIn(6) {
		l.tracef("%s is also used by a second fleet", st.name)
		l.count("stores of a second fleet")
		write := func() {
			l.nextToken += 2 * chunkSize
			tokens := make([]int64, 2*chunkSize)
			tokens[0] = l.nextToken
			engine := mpmodel.Engine{Model: foreignModel, Ranks: 1}
			st.outsider.Store(l.time(), l.newPrompt(engine, pick(r, []string{"", "a", "theirs"}), tokens).Prompt)
		}
		for range r.IntN(60) {
			write()
		}
		l.repeat(l.random(st.name+" second fleet"), 10*time.Second, write)
	}
	if r.oneIn(10) {
		l.count("stores with failing deletes")
		share := pick(r, []byte{30, 255})
		until := pick(r, []time.Duration{activePhase / 2, never})
		l.tracef("%s fails %d of 255 deletes until %v", st.name, share, until)
		st.keeps = func(o mpmodel.Object) bool { return o.Hash[0] <= share }
		st.hasFailedDeletes = true
		if until != never {
			l.after(until, func() { st.keeps = nil })
		}
	}
	if st.isDirectory() && r.oneIn(20) {
		l.tracef("%s has a temporary file", st.name)
		o := l.nextPrompt().Parts[0].Object
		st.temporary[strings.TrimSuffix(st.fileName(o), ".data")+".tmp"] = o
	}
	return st
}

// addMember adds a server that is down.
func (l *layout) addMember(m *mount, adapter string, declaresShared bool) *server {
	config := baseConfig(l.engines, pick(l.setup, []int{16, 60}), objectBytes)
	config.Adapter = adapter
	config.SharedL2 = declaresShared
	config.P2P = false
	s := l.addServer(config)
	s.mount = m
	l.fleet = append(l.fleet, s)
	return s
}

// startMember starts a server with its sidecar, as a new pod.
func (l *layout) startMember(s *server) {
	r := l.setup
	st := s.mount.store
	l.tracef("%s mounts %s at %s as %s (ID: %v, shared: %t, second adapter: %t)", s.id, st.name, s.mount.path,
		s.config.Adapter, st.id, s.config.SharedL2, s.mount.second != nil)
	s.start()
	l.wasShared[s] = l.wasShared[s] || s.config.SharedL2
	l.wasPrivate[s] = l.wasPrivate[s] || !s.config.SharedL2
	if !st.isDirectory() {
		return
	}
	if !l.scans || r.oneIn(20) {
		l.unidentified[st] = true
		return
	}
	l.unidentified[st] = l.unidentified[st] || st.id.ID == ""
	// A sidecar that has another volume at the server's path cannot tell, unless it can inspect the server's process.
	setup := rightDirectory
	reads := st
	locations := []diskscan.Location{
		diskscan.SameDirectory, diskscan.SameDirectory, diskscan.SamePath, diskscan.UnknownLocation,
	}
	if r.oneIn(20) {
		l.count("sidecars with the wrong directory")
		locations[0] = diskscan.OtherDirectory
		locations[1] = diskscan.SamePath
		setup = parentDirectory
		if r.oneIn(2) {
			setup = emptyDirectory
			reads = nil
		}
	}
	location := pick(r, locations)
	l.tracef("the sidecar of %s has setup %d and location %d", s.id, setup, location)
	if location != diskscan.SameDirectory {
		l.count("sidecars without /proc")
	}
	l.sidecars[s] = s.startStoreSidecar(setup, reads, location, l.scanInterval)
	l.allSidecars[st] = append(l.allSidecars[st], l.sidecars[s])
}

func (l *layout) stopSidecar(s *server) {
	if sc := l.sidecars[s]; sc != nil {
		sc.stop()
		delete(l.sidecars, s)
	}
}

// serversOf returns the servers of the fleet that mount a store.
func (l *layout) serversOf(st *store) []*server {
	return slices.DeleteFunc(slices.Clone(l.fleet), func(s *server) bool {
		return s.mount.store != st && s.mount.second != st
	})
}

func (l *layout) serveOne() {
	s := pick(l.workload, l.fleet)
	p := l.nextPrompt()
	if len(l.documents) > 0 && l.workload.oneIn(4) {
		p = pick(l.workload, l.documents)
	}
	if !l.isBeingPurged(p.Parts[0].Object) {
		s.mount.store.prompts = append(s.mount.store.prompts, p)
		l.serve(s, p, 0)
	}
}

func (l *layout) injectFault() {
	l.faultInjected = true
	r := l.faults
	s := pick(r, l.fleet)
	duration := r.between(time.Second, 8*time.Second)
	switch r.IntN(6) {
	case 0, 1:
		l.changeLeader()
	case 2:
		l.restart(s, r.oneIn(3), duration)
	case 3:
		l.failReports(s, reportsLost, duration/2)
	case 4:
		l.failReports(s, reportsHeldBack, duration)
	default:
		l.temporarily("partitions", s.id, 5*duration, func(on bool) { s.partitioned = on })
	}
}

func (l *layout) setQuota(salt string, bytes int64) {
	l.quotas[salt] = bytes
	l.operator.setQuota(salt, bytes)
}

// purge purges a random tenant or model, whose traffic stops.
func (l *layout) purge(done func(directory.Job)) {
	r := l.setup
	salt := pick(r, l.tenants)
	model := pick(r, l.engines).Model
	filter := pick(r, []purge.Filter{
		{BySalt: true, Salt: salt}, {BySalt: true, Salt: salt, Model: model}, {Model: model},
	})
	l.operator.purge(purge.Spec{Filter: filter}, l.track(func(job directory.Job) {
		l.tracef("the purge has ended with %+v", job.PurgeProgress)
		l.count("purges that ended with " + cmp.Or(job.Result.Cause, "success"))
		done(job)
	}))
}
