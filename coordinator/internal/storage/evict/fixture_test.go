package evict

import (
	"encoding/binary"
	"errors"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/internal/l2policy"
	"github.com/kvctrl/kvctrl/internal/l2type"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

// chunkBytes is the size of every chunk. Chunks are numbered, and their hash is their number.
const chunkBytes = 1000

// fleet drives the planner in virtual time against servers with one L2 adapter each.
type fleet struct {
	t   testing.TB
	dir *directory.Directory
	log *memlog.Log
	env Env

	now    time.Time
	timers []timer // sorted by time
	term   int
	leases uint64
	// reports holds the planner's latest report, and deleted counts the keys in all delete requests.
	reports []l2policy.PoolReport
	deleted int
	servers map[string]*server
}

type timer struct {
	at  time.Time
	run func()
}

// server behaves like an MP server: it confirms every delete, and reports its events a second later.
type server struct {
	*fleet
	chunks.Holder
	seq int64
	// files maps each stored chunk to the incarnation that stored it. If it is nil, every chunk exists.
	files               map[uint64]int64
	down, hangs, denied bool
	// paused makes the gate withhold the deletes, as during a dispute between the replicas.
	paused bool
	// stuck holds the chunks whose files cannot be deleted.
	stuck map[uint64]bool
}

func newFleet(t testing.TB, policy l2policy.Policy) *fleet {
	f := &fleet{t: t, dir: &directory.Directory{}, now: time.Unix(1_800_000_000, 0), servers: map[string]*server{}}
	f.log = memlog.New(coordinator.Plane{Directory: f.dir})
	f.env = Env{
		Directory: f.dir, Logger: hclog.NewNullLogger(), Every: 5 * time.Second, Ratio: 0.2, Watermark: 1,
		Policy: policy, OnReport: func(reports []l2policy.PoolReport) { f.reports = reports },
	}
	return f
}

func limitOf(chunkCount int64) l2policy.Policy {
	return l2policy.Policy{Limits: map[string]int64{l2policy.AnyAdapter: chunkCount * chunkBytes}}
}

func (f *fleet) after(delay time.Duration, run func()) {
	at := f.now.Add(delay)
	i := len(f.timers)
	for i > 0 && f.timers[i-1].at.After(at) {
		i--
	}
	f.timers = slices.Insert(f.timers, i, timer{at: at, run: run})
}

func (f *fleet) runFor(d time.Duration) {
	end := f.now.Add(d)
	for len(f.timers) > 0 && !f.timers[0].at.After(end) {
		next := f.timers[0]
		f.timers, f.now = f.timers[1:], next.at
		next.run()
	}
	f.now = end
}

// elect discards the planner, and starts a new one after a delay.
func (f *fleet) elect(delay time.Duration) {
	f.term++
	f.env.Inherited = f.term > 1
	term := f.term
	f.after(delay, func() {
		if term == f.term {
			f.drive(New(f.env), nil)
		}
	})
}

// drive runs a planner until it exits or the term ends.
func (f *fleet) drive(planner plan.Planner, exit func()) {
	term := f.term
	var step func(plan.Observation)
	step = func(o plan.Observation) {
		if term != f.term {
			return
		}
		for _, action := range planner.Step(f.now, o) {
			done := func() { step(plan.Done{Action: action}) }
			switch a := action.(type) {
			case *plan.Sleep:
				f.after(a.For, done)
			case *plan.Exit:
				f.after(0, exit)
			case *plan.Operation:
				a.Started = true
				f.after(0, func() { f.drive(a.Planner, done) })
			case *plan.Propose:
				f.log.Commit(f.t, a.Entry)
				f.after(0, done)
			case *plan.Delete:
				f.after(10*time.Millisecond, func() {
					step(plan.Barrier{Delete: a})
					f.after(f.servers[a.Server.ID].delete(a), done)
				})
			}
		}
	}
	step(plan.Start{})
}

func (f *fleet) addServer(id, backend string) *server {
	s := &server{fleet: f, Holder: chunks.Holder{Instance: id, Tier: chunks.L2, Backend: backend}}
	s.files, f.servers[id] = map[uint64]int64{}, s
	s.restart()
	return s
}

func (s *server) restart() {
	s.leases++
	s.Incarnation++
	s.seq, s.down = 0, false
	s.dir.Register(directory.Registration{ID: s.Instance, IP: "10.0.0.1", HTTPPort: 1, Lease: s.leases}, 0)
	s.send(directory.Batch{Holder: s.Holder, Type: directory.Config, Capacity: 20 * chunkBytes})
}

func hashOf(chunk uint64) []byte { return binary.BigEndian.AppendUint64(nil, chunk) }

func keyOf(chunk uint64) chunks.Key {
	return chunks.Key{Hash: hashOf(chunk), Model: "m", Rank: chunks.KVRank(1, 0)}
}

func (s *server) batch(tier chunks.Tier, event directory.EventType, numbers ...uint64) directory.Batch {
	b := directory.Batch{
		Holder: s.Holder, Type: event,
		Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 8}},
		Runs:     []chunks.Run{{Ranks: 1, Size: chunkBytes, Times: 1}},
	}
	b.Tier = tier
	for _, chunk := range numbers {
		b.Runs[0].Hashes = binary.BigEndian.AppendUint64(b.Runs[0].Hashes, chunk)
	}
	return b
}

func (s *server) send(b directory.Batch) {
	s.seq++
	b.Seq = s.seq
	s.after(time.Second, func() {
		s.dir.Chunks().SetMinute(s.now.Unix() / 60)
		s.dir.ApplyOrdered(&b, s.now.Unix())
		s.dir.Chunks().SetMinute(0)
	})
}

// store stores a prompt, and reports the parent of each chunk.
func (s *server) store(prompt ...uint64) {
	b := s.batch(chunks.L2, directory.Store, prompt...)
	var parent []byte
	for i, chunk := range prompt {
		s.files[chunk] = s.Incarnation
		b.Contents = append(b.Contents, directory.ChunkTokens{
			Hash: hashOf(chunk), Offset: int64(i), Tokens: []uint32{1}, Parent: parent, ParentKnown: true,
		})
		parent = hashOf(chunk)
	}
	s.send(b)
}

// storeEach stores each chunk from first up to end as a prompt of its own.
func (s *server) storeEach(first, end uint64) {
	for chunk := first; chunk < end; chunk++ {
		s.store(chunk)
	}
}

// delete handles a request, and returns how long it takes.
func (s *server) delete(a *plan.Delete) time.Duration {
	if s.paused {
		a.Err = &plan.Error{Failure: plan.Unreachable, Withheld: true, Paused: true}
		return 0
	}
	if s.down || s.hangs {
		a.Err = errors.New("no response")
		if s.hangs {
			return 30 * time.Second
		}
		return 0
	}
	reported := map[string][]uint64{} // by model
	for _, key := range a.Deletion.Keys {
		chunk := binary.BigEndian.Uint64(key.Hash)
		storedBy, exists := s.files[chunk]
		ignored := l2type.Of(s.Backend).Deletes == l2type.DeletesOwnKeys && storedBy != s.Incarnation
		if s.denied || s.stuck[chunk] || ignored {
			continue
		}
		delete(s.files, chunk)
		if s.files == nil || s.Backend == "s3" ||
			exists && (l2type.Of(s.Backend).Reports != l2type.ReportsOwnKeys || storedBy == s.Incarnation) {
			reported[key.Model] = append(reported[key.Model], chunk)
		}
	}
	a.Deleted = int64(len(a.Deletion.Keys))
	s.deleted += len(a.Deletion.Keys)
	for _, model := range slices.Sorted(maps.Keys(reported)) {
		b := s.batch(chunks.L2, directory.Delete, reported[model]...)
		b.Families[0].Model = model
		s.send(b)
	}
	return 50 * time.Millisecond
}

func (s *server) has(chunk uint64) bool { return s.files[chunk] != 0 }

func (s *server) report() l2policy.PoolReport {
	for _, report := range s.reports {
		if report.Instance == s.Instance {
			return report
		}
	}
	return l2policy.PoolReport{}
}
