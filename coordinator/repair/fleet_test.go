package repair_test

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/repair"
	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// The scenarios run on package simulation. This file lets them refer to chunks by number, and inject faults into the
// Repairer's requests and proposals.

var traceFlag = flag.Bool("trace-fleet", false, "log every event of the simulated fleets")

const (
	// reportTime is how long a server's events take to reach the index.
	reportTime = 1100 * time.Millisecond
	// pageKeys makes even a small bucket take several pages.
	pageKeys = 7
)

type fleet struct {
	*simulation.Fleet
	// The hooks may be nil, and run on the Repairer's goroutines. onRequest can make a request to a server fail, onPage
	// can damage a page of a listing, and onPropose replaces a proposal.
	onRequest func(ctx context.Context, server string) error
	onPage    func(*client.Page)
	onPropose func(ctx context.Context, log cluster.Log, entry []byte) (cluster.Applied, error)
	// model is the model of the next server. The default is "m".
	model string
	// hidesLocations makes every request for a server's locations fail.
	hidesLocations bool
	// pages counts the requests for a listing, by server.
	pages map[string]int
}

// server is a buffer-only MP server, so all indexed keys are in L2.
type server struct {
	simulation.Server
	f     *fleet
	store simulation.Store
	// pool is the server's pool, unless a shared one has been split.
	pool directory.Pool
}

func withFleet(t *testing.T, test func(t *testing.T, f *fleet)) {
	synctest.Test(t, func(t *testing.T) {
		test(t, &fleet{Fleet: simulation.NewStorageFleet(t, *traceFlag), pages: map[string]int{}})
	})
}

func (f *fleet) addServer(store simulation.Store, shared bool) server {
	engine := mpmodel.Engine{Model: cmp.Or(f.model, "m"), Ranks: 1}
	options := simulation.DefaultServer(engine, 1<<20, simulation.ObjectBytes)
	options.P2P, options.BufferOnly, options.NoTokenIDs, options.SharedL2 = false, true, true, shared
	options.PeerDiscovery = time.Hour
	s := server{Server: f.AddServer(options, store), f: f, store: store}
	s.pool = directory.PoolOf(&chunks.Holder{Instance: s.ID(), Backend: s.Cache().Config().Adapter, Shared: shared})
	return s
}

func (f *fleet) newBucket() simulation.Store { return f.NewStore("s3", 0) }

// startRepairer waits for the pending reports, and then elects a leader that runs the Repairer.
func (f *fleet) startRepairer() {
	f.Run(reportTime)
	f.StartRepairer(func(o *repair.Options) {
		o.Log, o.Servers = faultyLog{o.Log, f}, faultyServers{o.Servers, f}
	})
}

// indexed returns the number of placements in the index.
func (f *fleet) indexed() (n int) {
	for _, usage := range f.Directory().Chunks().StorageUsage() {
		n += int(usage.Keys)
	}
	return n
}

// tokens returns a prompt that consists of one chunk.
func tokens(chunk int) []int64 { return slices.Repeat([]int64{int64(chunk)}, simulation.ChunkSize) }

func (s server) storeEach(first, end int) {
	for n := first; n < end; n++ {
		s.Store(tokens(n))
	}
}

// removeFiles deletes the files from first up to end without a report.
func (s server) removeFiles(first, end int) {
	for n := first; n < end; n++ {
		s.store.Remove(s.Objects(tokens(n))...)
	}
}

// toggle makes the server delete a chunk that its store has, or store one that it lacks.
func (s server) toggle(chunk int) {
	if objects := s.Objects(tokens(chunk)); s.store.Has(objects[0]) {
		s.Cache().Delete(s.f.Now(), objects, "l2", false)
	} else {
		s.Store(tokens(chunk))
	}
}

// toggleUnreported toggles chunks in a report that is lost.
func (s server) toggleUnreported(numbers ...int) {
	s.f.Run(reportTime)
	s.LoseReports(true)
	for _, n := range numbers {
		s.toggle(n)
	}
	s.f.Run(reportTime)
	s.LoseReports(false)
}

// wrongChunks returns the chunks from first up to end about which the index and the server's store disagree.
func (s server) wrongChunks(first, end int) (wrong []int) {
	for n := first; n < end; n++ {
		indexed := s.pool.Has(s.f.Directory().Chunks(), s.Keys(tokens(n))[0], new(chunks.Entry))
		if indexed != s.store.Has(s.Objects(tokens(n))[0]) {
			wrong = append(wrong, n)
		}
	}
	return wrong
}

// nextRegistration returns the entry with which the server's process would register again.
func (s server) nextRegistration() []byte {
	current, _ := s.f.Directory().Server(s.ID())
	current.RegistrationID++
	return mpfsm.EncodeRegister(current.Registration, 0)
}

type faultyLog struct {
	cluster.Log
	f *fleet
}

func (l faultyLog) Propose(ctx context.Context, entry []byte) (cluster.Applied, error) {
	if l.f.onPropose != nil {
		return l.f.onPropose(ctx, l.Log, entry)
	}
	return l.Log.Propose(ctx, entry)
}

type faultyServers struct {
	repair.Servers
	f *fleet
}

var errBusy = errors.New("the server is busy")

func (s faultyServers) admit(ctx context.Context, server directory.Server) error {
	if s.f.onRequest != nil {
		return s.f.onRequest(ctx, server.ID)
	}
	return nil
}

func (s faultyServers) Adapters(ctx context.Context, of directory.Server) ([]string, error) {
	if err := s.admit(ctx, of); err != nil {
		return nil, err
	}
	return s.Servers.Adapters(ctx, of)
}

func (s faultyServers) DiskPaths(ctx context.Context, of directory.Server) (map[string][]string, error) {
	if err := s.admit(ctx, of); err != nil {
		return nil, err
	}
	if s.f.hidesLocations {
		return nil, errBusy
	}
	return s.Servers.DiskPaths(ctx, of)
}

func (s faultyServers) List(ctx context.Context, from directory.Server, adapter, token string,
	size int) (client.Page, error) {
	if err := s.admit(ctx, from); err != nil {
		return client.Page{}, err
	}
	s.f.pages[from.ID]++
	page, err := s.Servers.List(ctx, from, adapter, token, min(size, pageKeys))
	if err == nil && s.f.onPage != nil {
		s.f.onPage(&page)
	}
	return page, err
}
