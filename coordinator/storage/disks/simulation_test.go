package disks_test

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/coordinator/storage/disks"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// The scenarios run on package simulation, which provides the cluster, the MP servers and their reports. This file lets
// them refer to chunks by number, and decide when the Tracker runs.

var traceFlag = flag.Bool("trace-fleet", false, "log every event of the simulated fleets")

const fileBytes = simulation.ObjectBytes

var engines = []mpmodel.Engine{
	{Model: "org/m", Ranks: 1}, {Model: "a-SEP-b", Ranks: 1}, {Model: "theirs", Ranks: 1}, {Model: longModel, Ranks: 1},
}

type fleet struct {
	t   *testing.T
	sim *simulation.Fleet
	*directory.Directory
	// entries counts those that the Tracker, the scans and the test have committed.
	entries int
	tracker *disks.Tracker
	servers map[string]*server
	// stores holds the store behind each directory.
	stores map[string]simulation.Store
	// storeIDs overrides the IDs of directories, by path. Each is otherwise a local one of the same machine.
	storeIDs map[string]diskscan.StoreID
}

// server is a buffer-only MP server with an fs adapter, so all indexed keys are in L2.
type server struct {
	*fleet
	process        simulation.Server
	l2             simulation.Store
	id, path       string
	basePath       string // as reported, if it differs from path
	shared, closed bool   // closed is true if the HTTP port does not respond
	asked          int    // the number of the Tracker's requests
}

func newFleet(t *testing.T) *fleet { return newFleetAt(t, registry.NewestLevel) }

func newFleetAt(t *testing.T, level int) *fleet {
	sim := simulation.NewStorageFleetAt(t, level, *traceFlag)
	f := &fleet{
		t: t, sim: sim, Directory: sim.Directory(), servers: map[string]*server{},
		stores: map[string]simulation.Store{}, storeIDs: map[string]diskscan.StoreID{},
	}
	f.elect()
	return f
}

func (f *fleet) elect() {
	f.sim.Elect()
	f.tracker = disks.NewTracker(f.Directory, hclog.NewNullLogger())
}

func (f *fleet) apply(entry []byte) any {
	f.t.Helper()
	f.entries++
	return f.sim.Commit(entry)
}

func (f *fleet) stamp() registry.Micros { return registry.Micros(f.sim.Now().UnixMicro()) }

// run steps the Tracker for a while. It skips through a period of more than an hour.
func (f *fleet) run(d time.Duration) {
	for end := f.sim.Now().Add(d); f.sim.Now().Before(end); {
		next := f.sim.Now().Add(disks.Interval)
		f.step()
		if d > time.Hour {
			f.sim.Suspend(d / 500)
		} else {
			f.sim.Run(next.Sub(f.sim.Now()))
		}
	}
}

func (f *fleet) step() {
	now := f.sim.Now()
	entries, ask := f.tracker.Step(now, now)
	for _, entry := range entries {
		f.apply(entry)
	}
	for _, asked := range ask {
		s := f.servers[asked.ID]
		s.asked++
		if s.closed {
			f.tracker.Answered(now, asked, nil, errors.New("connection refused"))
		} else {
			f.tracker.Answered(now, asked, map[string][]string{"fs": {cmp.Or(s.basePath, s.path)}}, nil)
		}
	}
}

// start starts a server with a new store.
func (f *fleet) start(id, ip string, port int64, path string) *server {
	delete(f.stores, path)
	return f.register(&server{id: id, path: path}, ip, port)
}

// register starts a server with the store at its path. It replaces an earlier process with the same ID.
func (f *fleet) register(s *server, ip string, port int64) *server {
	if _, found := f.stores[s.path]; !found {
		f.stores[s.path] = f.sim.NewStore("fs", 0)
	}
	options := simulation.DefaultServer(engines[0], 1<<20, fileBytes)
	options.Engines, options.SharedL2 = engines, s.shared
	options.P2P, options.BufferOnly, options.NoTokenIDs = false, true, true
	s.fleet, s.l2, f.servers[s.id] = f, f.stores[s.path], s
	s.process = f.sim.StartServer(s.id, ip, port, options, s.l2)
	return s
}

func (s *server) stop() {
	s.process.Stop()
	s.sim.RunUntil(time.Second, func() bool { return !s.IsActive(s.id) })
}

// promptOf returns the engine and the token IDs that yield a key.
func (s *server) promptOf(key chunks.Key) (simulation.Server, []int64) {
	n := slices.IndexFunc(hashes, func(hash []byte) bool { return slices.Equal(hash, key.Hash) })
	return s.process.Engine(key.Model).Tenant(key.Salt), []int64{int64(n), 0, 0, 0}
}

func (s *server) objectsOf(keys ...chunks.Key) (objects []mpmodel.Object) {
	for _, key := range keys {
		engine, prompt := s.promptOf(key)
		objects = append(objects, engine.Objects(prompt)...)
	}
	return objects
}

// store stores keys, and waits for the report.
func (s *server) store(keys ...chunks.Key) {
	for _, key := range keys {
		engine, prompt := s.promptOf(key)
		engine.Store(prompt)
	}
	s.process.Flush()
}

// leave puts keys into the store without a report.
func (s *server) leave(keys ...chunks.Key) {
	for _, key := range keys {
		engine, prompt := s.promptOf(key)
		engine.LeaveFiles(prompt, time.Hour)
	}
}

// delete deletes keys, and waits for the report.
func (s *server) delete(keys ...chunks.Key) {
	s.process.Cache().Delete(s.sim.Now(), s.objectsOf(keys...), "l2", false)
	s.process.Flush()
}

// hashes holds the hash of each numbered chunk.
var hashes = func() (list [][]byte) {
	hasher, err := tokens.New(tokens.Blake3, simulation.ChunkSize)
	if err != nil {
		panic(err)
	}
	for n := range uint32(400) {
		list = append(list, hasher.Hashes(nil, []uint32{n, 0, 0, 0}))
	}
	return list
}()

func key(n int) chunks.Key {
	return chunks.Key{Hash: hashes[n], Model: "org/m", Salt: "t", Rank: chunks.KVRank(1, 0)}
}

func keys(from, to int) (list []chunks.Key) {
	for n := from; n < to; n++ {
		list = append(list, key(n))
	}
	return list
}

// wantKeys checks the number of keys on each server's disk.
func (f *fleet) wantKeys(want map[string]int64) {
	f.t.Helper()
	got := map[string]int64{}
	for pool, n := range disks.KeysByPool(f.Directory) {
		got[pool.Instance] = n
	}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		f.t.Errorf("got the keys by server %v, want %v", got, want)
	}
}
