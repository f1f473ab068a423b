package simulation

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/repair"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// This file lets a Fleet script scenarios on the stores of the random layouts.

// ObjectBytes is the size of every object in a store.
const ObjectBytes = objectBytes

// NewStorageFleet starts a leader without servers; AddServer adds them. It has no oracle, because the tests change the
// stores behind the servers' backs.
func NewStorageFleet(t testing.TB, trace bool) *Fleet {
	f := NewFleet(t, nil, trace)
	f.w.oracle = nil
	f.Elect()
	return f
}

// NewStorageFleetAt is like NewStorageFleet, for a cluster at a format level.
func NewStorageFleetAt(t testing.TB, level int, trace bool) *Fleet {
	f := NewStorageFleet(t, trace)
	c := f.w.cluster
	c.state, c.directory = newStateMachine()
	c.apply(fsm.EncodeRaiseLevel(level))
	f.Elect()
	return f
}

// Store is a disk, a share or a bucket.
type Store struct{ st *store }

// NewStore returns an empty store. Its servers declare a capacity, unless that is 0. Without an adapter, they have no
// L2.
func (f *Fleet) NewStore(adapter string, capacityObjects int) Store {
	f.stores++
	name := fmt.Sprint("store-", f.stores)
	return Store{f.w.newStore(name, adapter, "/"+name, capacityObjects)}
}

// AddServer lets time pass until a new server with a store has registered. Its engines must have one rank.
func (f *Fleet) AddServer(options ServerOptions, store Store) Server {
	f.t.Helper()
	options.Adapter = store.st.adapter
	options.ObjectBytes = objectBytes
	s := f.w.addServer(options.Config)
	if options.Adapter != "" {
		s.mount = &mount{store: store.st, path: store.st.path}
	}
	s.start()
	f.RunUntil(time.Minute, func() bool { return s.process.registered })
	return f.Server(len(f.w.servers) - 1)
}

// StartServer is like AddServer, for a server with a chosen ID and address. If the ID is known, the new process
// replaces the previous one. It also waits for the server's first report.
func (f *Fleet) StartServer(id, ip string, port int64, options ServerOptions, store Store) Server {
	f.t.Helper()
	i := slices.IndexFunc(f.w.servers, func(s *server) bool { return s.id == id })
	if i < 0 {
		i = len(f.w.servers)
		f.w.addServer(options.Config).id = id
	} else {
		f.Run(time.Second) // An incarnation is a start time in seconds.
	}
	s := f.w.servers[i]
	if s.process != nil {
		s.stop(false)
	}
	options.ID = id
	options.Adapter = store.st.adapter
	options.ObjectBytes = objectBytes
	s.config = options.Config
	s.ip = ip
	s.port = port
	s.mount = &mount{store: store.st, path: store.st.path}
	s.start()
	f.RunUntil(time.Minute, func() bool { return s.process.registered })
	f.Server(i).Flush()
	return f.Server(i)
}

// ConfigureEviction changes the settings of eviction, which takes a new term.
func (f *Fleet) ConfigureEviction(configure func(*evict.Env)) {
	f.w.configureEviction = configure
	f.Elect()
}

// StartRepairer begins a new term, from which on the leaders run a repair.Repairer. configure can wrap its log and its
// servers. The test must run in a synctest bubble, and let time pass only through the Fleet.
func (f *Fleet) StartRepairer(configure func(*repair.Options)) {
	time.Sleep(time.Until(f.Now()))
	f.w.goroutines = newGoroutines(&f.w.queue)
	f.w.configureRepairer = configure
	f.Elect()
}

// Term returns the leader's term.
func (f *Fleet) Term() uint64 { return f.w.cluster.term }

// PoolReports returns what the leader's eviction has last told the operator.
func (f *Fleet) PoolReports() []l2policy.PoolReport { return f.w.cluster.leader.poolReports }

// OnDelete shows each delete request to a function when it is sent.
func (f *Fleet) OnDelete(observe func(server string, keys []chunks.Key)) { f.w.onDelete = observe }

// SetDisputed makes the delete gate behave as if the replicas' states differed, or ends that.
func (f *Fleet) SetDisputed(disputed bool) { f.w.disputed = disputed }

// Depose leaves the cluster without a leader for a while, unless it has none already. It does not let time pass.
func (f *Fleet) Depose(d time.Duration) {
	if c := f.w.cluster; c.leader != nil {
		c.depose()
		f.w.after(d, func() { c.elect(0) })
	}
}

// Suspend freezes the cluster and all servers for a while, and then begins a new term. Unlike Run, it is fast for any
// duration.
func (f *Fleet) Suspend(d time.Duration) {
	f.w.cluster.depose()
	f.w.now += d
	for _, e := range f.w.events {
		e.at += d
	}
	f.w.cluster.elect(0)
}

// Len returns the number of files in the store.
func (s Store) Len() int { return len(s.st.files) }

// Has reports whether the store has the file of an object.
func (s Store) Has(o mpmodel.Object) bool { return s.st.files[s.st.fileName(o)] != nil }

// Remove deletes files without a report, as a cleanup job does.
func (s Store) Remove(objects ...mpmodel.Object) {
	s.st.outsider.Delete(s.st.w.time(), objects, "l2", false)
}

// FailDeletes makes the servers' deletes leave the files for which fails returns true. A nil function ends the fault.
func (s Store) FailDeletes(fails func(mpmodel.Object) bool) { s.st.keeps = fails }

// ID returns the server's ID.
func (s Server) ID() string { return s.s.id }

// Tenant selects the cache salt of the prompts.
func (s Server) Tenant(salt string) Server {
	s.salt = salt
	return s
}

// Keys returns the keys of a prompt, chunk by chunk.
func (s Server) Keys(tokens []int64) (keys []chunks.Key) {
	for _, o := range s.Objects(tokens) {
		keys = append(keys, keyOf(o, s.s.ranks()))
	}
	return keys
}

// LeaveFiles puts a prompt into the server's store without a report, as if another process had written it a while ago.
func (s Server) LeaveFiles(tokens []int64, age time.Duration) {
	st := s.s.mount.store
	st.outsider.Store(s.f.Now(), s.prompt(tokens).Prompt)
	for _, o := range s.Objects(tokens) {
		st.files[st.fileName(o)].writtenAt -= age
	}
}

// RejectDeletes makes the server respond to delete requests with an error, or ends that fault.
func (s Server) RejectDeletes(on bool) { s.s.rejectsDeletes = on }

// IgnoreDeletes makes the running process confirm L2 deletes without effect, as an adapter does that has lost its
// connection, or ends that fault.
func (s Server) IgnoreDeletes(on bool) {
	s.s.process.cache.FailL2Deletes(func(o mpmodel.Object) bool { return on || s.s.mount.store.fails(o) })
}

// DelayDeletes makes every delete request wait inside the server.
func (s Server) DelayDeletes(delay time.Duration) { s.s.slowDeletes = delay }

// Flush sends the pending events now, and lets time pass until the leader has applied them.
func (s Server) Flush() {
	s.f.t.Helper()
	const maxLatency = 50 * time.Millisecond
	s.f.Run(max(s.s.process.busyUntil-s.f.w.now, 0))
	s.s.process.report()
	s.f.Run(maxLatency)
}

// SetBacklog delays the server's reports, as a relay does that has fallen behind. They outlive the process.
func (s Server) SetBacklog(delay time.Duration) { s.s.backlog = delay }

// Running reports whether the server has a process.
func (s Server) Running() bool { return s.s.process != nil }

// Stop ends the server's process after a deregistration.
func (s Server) Stop() { s.s.stop(true) }

// Start starts a process of a server that is down. It does not let time pass.
func (s Server) Start() { s.s.start() }

// Scan lets time pass until kvctrld scan --force has scanned the server's store.
func (s Server) Scan() {
	s.f.t.Helper()
	sc := &scanner{server: s.s, random: s.f.w.random(s.s.id + " scans"), reliable: true}
	scan := diskscan.Scan{
		Directory: &storeDirectory{sidecar: &storeSidecar{sidecar: &sidecar{scanner: sc}}, store: s.s.mount.store},
		Cluster:   sc, Instance: s.s.id, Force: true, Now: s.f.Now, Sleep: func(d time.Duration) { _ = sc.sleep(d) },
	}
	var err error
	finished := false
	next, stop := iter.Pull(func(yield func(struct{}) bool) {
		sc.suspend = func() bool { return yield(struct{}{}) }
		_, err = scan.Run(context.Background())
		finished = true
	})
	defer stop()
	sc.resume = func() { next() }
	sc.resume()
	if !s.f.RunUntil(5*time.Minute, func() bool { return finished }) || err != nil {
		s.f.t.Fatalf("the scan of %s has not succeeded (error %v)", s.s.id, err)
	}
}
