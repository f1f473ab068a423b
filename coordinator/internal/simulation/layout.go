package simulation

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/purge"
	"github.com/kvctrl/kvctrl/internal/diskscan"
	"github.com/kvctrl/kvctrl/internal/l2policy"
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
	// moved holds the servers that have changed to another store.
	moved map[*server]bool
	// changing counts the changes of the layout that are in progress.
	changing int
}

func runLayoutScenario(seed uint64, tracing bool) *world {
	w := newWorld(seed, chunkSize, tracing)
	w.goroutines = newGoroutines(&w.queue)
	l := &layout{
		scenario: &scenario{
			world: w, workload: w.random("workload"), faults: w.random("faults"), operator: w.newClient("operator"),
			nextToken: 1000, active: true, tenants: []string{"", "a", "b"},
		},
		storeOracle: newStoreOracle(), setup: w.random("setup"),
		sidecars: map[*server]*storeSidecar{}, fileNames: map[mpmodel.Object]string{},
		moved: map[*server]bool{},
	}
	w.layout = l
	defer l.stop()
	r := l.setup
	l.choosePolicy()
	w.cluster.clocks.start()
	w.cluster.elect(r.IntN(replicas))
	l.createZones()
	w.runFor(3 * time.Second)

	l.repeat(l.workload, pick(r, []time.Duration{300 * time.Millisecond, time.Second, 3 * time.Second}), l.serveOne)
	if r.oneIn(2) {
		w.flaky = r.oneIn(2)
		l.repeat(l.faults, pick(r, []time.Duration{8 * time.Second, 30 * time.Second}), l.injectFault)
	}
	for range r.IntN(3) {
		w.after(r.between(0, activePhase), l.changeLayout)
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

	l.active, w.flaky = false, false
	l.awaitJobs()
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
	if l.cluster.leader != nil {
		l.cluster.leader.stop()
	}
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
	l.scans, l.scanInterval = !r.oneIn(4), pick(r, []time.Duration{40 * time.Second, 2 * time.Minute})
	l.tracef("storage policy: %v; scans: %t, every %v", l.storage.Policy, l.scans, l.scanInterval)
}

// createZones starts one to three groups of servers. A group has a disk for each server, or one store for all.
func (l *layout) createZones() {
	r := l.setup
	adapters := []string{"fs", "fs", "fs", "fs_native", "fs_native", "s3", "s3", "s3", "valkey"}
	adapter, equalPaths := pick(r, adapters), r.oneIn(2)
	zonesOfType := map[string]int{}
	for range 1 + r.IntN(3) {
		if r.oneIn(5) {
			adapter = pick(r, adapters)
		}
		newStore := func() *store {
			if equalPaths && (strings.HasPrefix(adapter, "fs") || r.oneIn(4)) {
				return l.addStore(adapter, "/l2")
			}
			return l.addStore(adapter, fmt.Sprint("/l2-", len(l.stores)))
		}
		kind := pick(r, []string{"private", "shared", "shared", "undeclared"})
		l.count(kind + " stores")
		if zonesOfType[adapter+kind]++; kind == "shared" && zonesOfType[adapter+kind] == 2 {
			l.count(fmt.Sprint("several shared stores of one type, with equal paths: ", equalPaths))
		}
		st := newStore()
		for i := range 1 + r.IntN(2) + strings.Count(kind, "undeclared") {
			if kind == "private" && i > 0 {
				st = newStore()
			}
			m := &mount{store: st, path: st.path}
			if i > 0 && kind != "private" && r.oneIn(6) {
				m.path = "/mnt" + st.path
				l.count("stores with several paths")
			}
			if r.oneIn(40) {
				m.second = l.newStore(adapter, fmt.Sprint("/second-", len(l.stores)))
				l.count("servers with two adapters of one type")
			}
			s := l.addMember(m, kind == "shared")
			l.after(r.between(0, 2*time.Second), func() { l.startMember(s) })
		}
	}
}

// addStore adds a store, sometimes with contents of which no server reports, or with failing deletes.
func (l *layout) addStore(adapter, path string) *store {
	r, st := l.setup, l.newStore(adapter, path)
	l.tracef("%s is an %s store at %s", st.name, adapter, path)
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
		share, until := pick(r, []byte{30, 255}), pick(r, []time.Duration{activePhase / 2, never})
		l.tracef("%s fails %d of 255 deletes until %v", st.name, share, until)
		st.keeps = func(o mpmodel.Object) bool { return o.Hash[0] <= share }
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
func (l *layout) addMember(m *mount, declaresShared bool) *server {
	config := baseConfig(l.engines, pick(l.setup, []int{16, 60}), objectBytes)
	config.Adapter, config.SharedL2, config.P2P = m.store.adapter, declaresShared, false
	s := l.addServer(config)
	s.mount = m
	l.fleet = append(l.fleet, s)
	return s
}

// startMember starts a server with its sidecar, as a new pod.
func (l *layout) startMember(s *server) {
	r, st := l.setup, s.mount.store
	l.tracef("%s mounts %s at %s (shared: %t, second adapter: %t)", s.id, st.name, s.mount.path, s.config.SharedL2,
		s.mount.second != nil)
	s.start()
	if !l.scans || !st.isDirectory() || r.oneIn(20) {
		return
	}
	// A sidecar that has another volume at the server's path cannot tell, unless it can inspect the server's process.
	setup, reads := rightDirectory, st
	locations := []diskscan.Location{diskscan.SameDirectory, diskscan.SamePath, diskscan.UnknownLocation}
	if r.oneIn(10) {
		l.count("sidecars with the wrong directory")
		locations[0] = diskscan.OtherDirectory
		switch other := pick(r, l.stores); {
		case other != st && other.isDirectory():
			setup, reads = otherStore, other
		case r.oneIn(2):
			setup = parentDirectory
		default:
			setup, reads = emptyDirectory, nil
		}
	}
	location := pick(r, locations)
	l.tracef("the sidecar of %s has setup %d and location %d", s.id, setup, location)
	l.sidecars[s] = s.startStoreSidecar(setup, reads, location, l.scanInterval)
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
	s, p := pick(l.workload, l.fleet), l.nextPrompt()
	if !l.isBeingPurged(p.Parts[0].Object) {
		l.serve(s, p, 0)
	}
}

// changeLayout makes one of the changes that operators make to a running fleet.
func (l *layout) changeLayout() {
	r := l.setup
	s := pick(r, l.fleet)
	if s.process == nil {
		return
	}
	switch st := s.mount.store; r.IntN(5) {
	case 0:
		l.count(`changes of "shared"`)
		shared, delay := !s.config.SharedL2, time.Duration(0)
		for _, member := range l.serversOf(st) {
			l.changing++
			l.after(delay, func() {
				l.changing--
				l.recreate(member, func() *server {
					member.config.SharedL2 = shared
					return member
				})
			})
			delay += r.between(0, 15*time.Second)
		}
	case 1, 2:
		l.count("servers replaced under a new ID")
		l.recreate(s, func() *server {
			l.fleet = slices.DeleteFunc(l.fleet, func(other *server) bool { return other == s })
			successor := l.addMember(s.mount, s.config.SharedL2)
			if r.oneIn(2) {
				successor.ip = cmp.Or(s.ip, s.id)
			}
			return successor
		})
	case 3:
		other := pick(r, l.fleet)
		if other.mount.store == st || other.config.Adapter != st.adapter {
			return
		}
		l.count("servers that moved to another store")
		l.recreate(s, func() *server {
			l.moved[s] = true
			s.mount, s.config.SharedL2 = &mount{store: other.mount.store, path: other.mount.path}, other.config.SharedL2
			return s
		})
	default:
		l.count("servers that joined")
		m := &mount{store: st, path: s.mount.path}
		if r.oneIn(2) {
			m.store = l.addStore(st.adapter, st.path)
		}
		l.startMember(l.addMember(m, s.config.SharedL2))
	}
}

// recreate stops the pod of a server, unless it is down. After a pause, it starts that of the server that next returns.
func (l *layout) recreate(s *server, next func() *server) {
	if s.process == nil {
		return
	}
	l.stopSidecar(s)
	s.stop(!l.setup.oneIn(3))
	l.changing++
	l.after(l.setup.between(time.Second, 10*time.Second), func() {
		l.changing--
		l.startMember(next())
	})
}

func (l *layout) injectFault() {
	r := l.faults
	s, duration := pick(r, l.fleet), r.between(time.Second, 8*time.Second)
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
	salt, model := pick(r, l.tenants), pick(r, l.engines).Model
	filter := pick(r, []purge.Filter{
		{BySalt: true, Salt: salt}, {BySalt: true, Salt: salt, Model: model}, {Model: model},
	})
	l.operator.purge(purge.Spec{Filter: filter}, l.track(func(job directory.Job) {
		l.tracef("the purge has ended with %+v", job.PurgeProgress)
		l.count("purges that ended with " + cmp.Or(job.Result.Cause, "success"))
		done(job)
	}))
}
