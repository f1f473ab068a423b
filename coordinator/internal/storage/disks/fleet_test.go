package disks

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/diskscan"
	"github.com/kvctrl/kvctrl/registry"
)

const fileBytes = 16

// fleet is a state machine with a leader's Tracker, in virtual time.
type fleet struct {
	t *testing.T
	*directory.Directory
	state   *fsm.FSM
	entries uint64
	now     time.Time
	tracker *Tracker
	servers map[string]*server
	// storeIDs overrides the IDs of directories, by path. Each is otherwise a local one of the same machine.
	storeIDs map[string]diskscan.StoreID
}

// server is one process of an MP server with an fs adapter.
type server struct {
	*fleet
	id, path         string
	basePath         string // as reported, if it differs from path
	incarnation, seq int64
	shared, closed   bool // closed is true if the HTTP port does not respond
}

func newFleet(t *testing.T) *fleet { return newFleetAt(t, registry.Level7) }

func newFleetAt(t *testing.T, level int) *fleet {
	f := &fleet{t: t, Directory: &directory.Directory{}, now: time.Unix(1760000000, 0), servers: map[string]*server{}}
	f.state = fsm.New(fsm.Options{
		Planes: []fsm.Plane{coordinator.Plane{Directory: f.Directory}}, Registry: registry.Options{Shards: 1},
	})
	f.storeIDs = map[string]diskscan.StoreID{}
	f.Level = func() int { return f.state.Registry().Level() }
	f.apply(fsm.EncodeRaiseLevel(level))
	f.elect()
	return f
}

func (f *fleet) elect() { f.tracker = NewTracker(f.Directory, hclog.NewNullLogger()) }

func (f *fleet) apply(entry []byte) any {
	f.t.Helper()
	if err := f.state.Check(entry); err != nil {
		f.t.Fatal(err)
	}
	f.entries++
	return f.state.Apply(&raft.Log{Index: f.entries, Term: 1, Type: raft.LogCommand, Data: entry})
}

func (f *fleet) stamp() registry.Micros { return registry.Micros(f.now.UnixMicro()) }

// run steps the tracker for a while.
func (f *fleet) run(d time.Duration) {
	for end := f.now.Add(d); f.now.Before(end); f.now = f.now.Add(max(Interval, d/1000)) {
		changes, ask := f.tracker.Step(f.now, f.now)
		if len(changes) > 0 {
			f.apply(coordinator.EncodeDiskChanges(changes))
		}
		if update := f.tracker.Update(); update != nil {
			f.apply(coordinator.EncodeLayout(*update))
		}
		for _, asked := range ask {
			if s := f.servers[asked.ID]; s.closed {
				f.tracker.Answered(f.now, asked, nil, errors.New("connection refused"))
			} else {
				f.tracker.Answered(f.now, asked, map[string][]string{"fs": {cmp.Or(s.basePath, s.path)}}, nil)
			}
		}
	}
}

func (f *fleet) start(id, ip string, port int64, path string) *server {
	return f.register(&server{id: id, path: path}, ip, port)
}

func (f *fleet) register(s *server, ip string, port int64) *server {
	s.fleet, s.incarnation = f, int64(f.entries)
	f.servers[s.id] = s
	f.apply(coordinator.EncodeRegister(
		directory.Registration{ID: s.id, IP: ip, HTTPPort: port, Lease: f.entries, At: f.stamp()}, 0))
	s.report(directory.Config)
	return s
}

func (s *server) stop() { s.apply(coordinator.EncodeDeregister(s.id, 0, s.stamp())) }

func (s *server) report(kind directory.EventType, keys ...chunks.Key) {
	s.seq++
	batch := directory.Batch{Seq: s.seq, Type: kind, Holder: chunks.Holder{
		Instance: s.id, Incarnation: s.incarnation, Tier: chunks.L2, Backend: "fs", Shared: s.shared,
	}}
	sizes := make([]int64, len(keys))
	for i := range sizes {
		sizes[i] = fileBytes
	}
	batch.Families, batch.Runs = coordinator.Runs(keys, sizes)
	s.apply(coordinator.EncodeReportsAt(s.Directory, s.now, 0, []directory.Batch{batch}))
}

func key(n int) chunks.Key {
	hash := sha256.Sum256(fmt.Append(nil, n))
	return chunks.Key{Hash: hash[:], Model: "org/m", Salt: "t", Rank: 1<<24 | 1<<8}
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
	for pool, n := range keysByPool(f.Directory) {
		got[pool.Instance] = n
	}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		f.t.Errorf("got the keys by server %v, want %v", got, want)
	}
}
