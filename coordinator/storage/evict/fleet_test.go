package evict_test

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// The scenarios run on package simulation. This file only lets them refer to chunks by number. They state limits and
// quotas in chunks, and each chunk is one file. A pool above its limit is reduced to 90% of it.

var traceFlag = flag.Bool("trace-fleet", false, "log every event of the simulated fleets")

const (
	chunkBytes = simulation.ObjectBytes
	// reportTime is how long a server's events take to reach the index.
	reportTime = 1100 * time.Millisecond
	// otherModel has an engine on every server, but is not served unless a test does so.
	otherModel = "theirs"
)

type fleet struct {
	*simulation.Fleet
	objects map[int]mpmodel.Object // by chunk number
	numbers map[string]int         // by chunk hash
	// requests describes each delete request, such as "mp-0: [1 2]", and deleted counts their keys.
	requests []string
	deleted  int
}

// server is a buffer-only MP server, so all indexed keys are in L2.
type server struct {
	simulation.Server
	f    *fleet
	disk simulation.Store
}

func newFleet(t testing.TB) *fleet {
	f := &fleet{
		Fleet:   simulation.NewStorageFleet(t, *traceFlag),
		objects: map[int]mpmodel.Object{}, numbers: map[string]int{},
	}
	f.OnDelete(f.recordDelete)
	return f
}

func (f *fleet) recordDelete(server string, keys []chunks.Key) {
	var numbers []int
	for _, key := range keys {
		numbers = append(numbers, f.numbers[string(key.Hash)])
	}
	f.requests = append(f.requests, fmt.Sprint(server, ": ", numbers))
	f.deleted += len(keys)
}

// takeRequests returns the sorted delete requests since the last call.
func (f *fleet) takeRequests() string {
	requests := f.requests
	f.requests = nil
	slices.Sort(requests)
	return strings.Join(requests, "; ")
}

// indexed returns the number of placements in the index.
func (f *fleet) indexed() (n int) {
	for _, usage := range f.Directory().Chunks().StorageUsage() {
		n += int(usage.Keys)
	}
	return n
}

func limitOf(chunkCount int64) l2policy.Policy {
	return l2policy.Policy{Limits: map[string]int64{l2policy.AnyAdapter: chunkCount * chunkBytes}}
}

// enforce waits for the pending reports, and then elects a leader with a policy.
func (f *fleet) enforce(policy l2policy.Policy) {
	f.Run(reportTime)
	f.ConfigureEviction(func(env *evict.Env) { env.Policy = policy })
}

// enforceQuota is like enforce, for a default quota and an eviction ratio.
func (f *fleet) enforceQuota(chunkCount, ratio float64) {
	f.Run(reportTime)
	f.Directory().SetDefaultQuota(int64(chunkCount * chunkBytes))
	f.ConfigureEviction(func(env *evict.Env) { env.Ratio = ratio })
}

// bounds holds the two ways to make a fleet evict above a number of chunks.
var bounds = map[string]func(f *fleet, chunkCount int64){
	"limit": func(f *fleet, chunkCount int64) { f.enforce(limitOf(chunkCount)) },
	"quota": func(f *fleet, chunkCount int64) { f.enforceQuota(float64(chunkCount), 0.2) },
}

// addServerOn adds a server with a store. configure may be nil.
func (f *fleet) addServerOn(disk simulation.Store, configure func(*simulation.ServerOptions)) server {
	options := simulation.DefaultServer(mpmodel.Engine{Model: "m", Ranks: 1}, 1<<20, chunkBytes)
	options.Engines = append(options.Engines, mpmodel.Engine{Model: otherModel, Ranks: 1})
	options.P2P, options.BufferOnly, options.PeerDiscovery = false, true, time.Hour
	if configure != nil {
		configure(&options)
	}
	return server{Server: f.AddServer(options, disk), f: f, disk: disk}
}

func (f *fleet) addServer(adapter string) server { return f.addServerOn(f.NewStore(adapter, 0), nil) }

// addSharedPool adds servers that declare one store as shared.
func (f *fleet) addSharedPool(adapter string, count int) (servers []server) {
	disk := f.NewStore(adapter, 0)
	for range count {
		servers = append(servers, f.addServerOn(disk, func(o *simulation.ServerOptions) { o.SharedL2 = true }))
	}
	return servers
}

// prompt returns the token IDs of a prompt that consists of the given chunks.
func (s server) prompt(numbers ...int) (tokens []int64) {
	for _, n := range numbers {
		tokens = append(tokens, slices.Repeat([]int64{int64(n)}, simulation.ChunkSize)...)
	}
	for i, o := range s.Objects(tokens) {
		s.f.objects[numbers[i]], s.f.numbers[o.Hash] = o, numbers[i]
	}
	return tokens
}

// storeEach stores each chunk from first up to end as a prompt of its own.
func (s server) storeEach(first, end int) {
	for n := first; n < end; n++ {
		s.Store(s.prompt(n))
	}
}

// leave is like storeEach, for files that are a day old and that no event reports.
func (s server) leave(first, end int) {
	for n := first; n < end; n++ {
		s.LeaveFiles(s.prompt(n), 24*time.Hour)
	}
}

// removeFiles deletes the files from first up to end without a report.
func (s server) removeFiles(first, end int) {
	for n := first; n < end; n++ {
		s.disk.Remove(s.f.objects[n])
	}
}

// pin adds delta to the pin count of each chunk from first up to end.
func (s server) pin(first, end, delta int) {
	var keys []chunks.Key
	for n := first; n < end; n++ {
		keys = append(keys, s.Keys(s.prompt(n))...)
	}
	s.f.Directory().ChangePins(uint64(s.f.Now().UnixNano()), keys, delta)
}

func (s server) has(n int) bool { return s.disk.Has(s.f.objects[n]) }

// countFiles returns the number of files from first up to end.
func (s server) countFiles(first, end int) (count int) {
	for n := first; n < end; n++ {
		if s.has(n) {
			count++
		}
	}
	return count
}

// denyDeletes makes the store keep all files, although its servers confirm the deletes.
func (s server) denyDeletes(on bool) { s.disk.FailDeletes(func(mpmodel.Object) bool { return on }) }

func (s server) report() l2policy.PoolReport {
	for _, report := range s.f.PoolReports() {
		if report.Instance == s.ID() {
			return report
		}
	}
	return l2policy.PoolReport{}
}
