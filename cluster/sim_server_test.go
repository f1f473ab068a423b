package cluster

import (
	"context"
	"encoding/binary"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// mpServer is an MP server: what it holds, and what it knows of its reports.
type mpServer struct {
	f    *mpFleet
	id   string
	rand *rand.Rand
	// relayed: its batches are repeated until the log has them. Otherwise each is sent once.
	relayed bool

	incarnation, seq int64
	slow             registry.Micros // how far its clock was set back
	left             bool            // it has deregistered and not come back
	heard            bool            // a report of it is in the log
	absent           bool            // it was taken for silent since it began
	facts            map[mpKey]mpFact

	// highestIncarnation is that of the process with the latest start time by the server's clock.
	highestIncarnation int64
	// rejected is true if the batch that is being delivered was rejected because the clock was set back.
	rejected bool
}

// mpPlaces are where servers keep chunks. Each has chunks of its own in the shared pool.
var mpPlaces = []chunks.Holder{{Tier: chunks.L1}, {Tier: chunks.L2, Backend: "fs"},
	{Tier: chunks.L2, Backend: "s3", Shared: true}}

type mpKey struct{ place, chunk int }

// mpFact is what a server knows of one of its chunks.
type mpFact struct {
	size        int64 // 0: it does not have it
	incarnation int64 // that reported it
	sure        bool  // it knows that the log has the report
}

const mpChunks = 24 // that a server stores and deletes at each place

func (s *mpServer) hash(chunk int) []byte {
	h := make([]byte, 32)
	copy(h, s.id)
	binary.BigEndian.PutUint64(h[24:], uint64(chunk))
	return h
}

func (s *mpServer) key(chunk, place int) chunks.Key {
	return chunks.Key{Hash: s.hash(chunk), Model: mpFamily.Model, Salt: mpFamily.Salt,
		Rank: chunks.JoinRank(mpFamily.Ranks, place)}
}

// set notes a fact.
func (s *mpServer) set(k mpKey, fact mpFact) {
	s.f.mu.Lock()
	defer s.f.mu.Unlock()
	s.facts[k] = fact
}

var mpFamily = chunks.Family{Model: "model", Salt: "tenant", Ranks: 2<<24 | 2<<8, Width: 32}

// begin starts a process: it registers, and has an empty L1.
func (s *mpServer) begin() {
	s.slow, s.heard = 0, false
	if s.rand.IntN(3) == 0 {
		s.slow = registry.Micros(s.rand.Int64N(3600e6))
	}
	s.incarnation, s.seq, s.left, s.absent = int64(s.clock()), 0, false, false
	s.highestIncarnation = max(s.highestIncarnation, s.incarnation)
	for k := range s.facts {
		if mpPlaces[k.place].Tier == chunks.L1 {
			s.set(k, mpFact{incarnation: s.incarnation, sure: true})
		}
	}
	s.register()
}

func (s *mpServer) clock() registry.Micros { return now() - s.slow }

func (s *mpServer) register() {
	r := directory.Registration{ID: s.id, IP: s.id, HTTPPort: 8080, Lease: s.rand.Uint64(), At: now()}
	result, err := coordinator.DecodeRegistered(s.f.submit(s.rand, coordinator.EncodeRegister(r, 256)))
	if err != nil || result.Bound != 0 || result.Full {
		s.f.c.h.failf("registration of %s: %+v, %v", s.id, result, err)
	}
}

func (s *mpServer) step() {
	what := s.rand.IntN(100)
	switch {
	case s.left:
		if what < 10 {
			s.begin()
		}
	case !s.heard: // Its late events would look like those of a new process (coordinator/DESIGN.md, "Event streams")
		s.report()
	case what < 4: // killed
		s.f.count(func(c *fleetCounts) { c.restarts++ })
		last := s.batch()
		if s.rand.IntN(2) == 0 {
			s.begin()
			s.put(last) // by a relay, or a replica that had it all the time
		} else {
			s.put(last)
			s.begin()
		}
	case what < 6:
		s.deregister()
		for k := range s.facts {
			if mpPlaces[k.place].Tier == chunks.L1 {
				s.set(k, mpFact{incarnation: s.incarnation, sure: true})
			}
		}
		s.left = true
	case what < 7: // by an operator who takes it for gone
		s.deregister()
		s.doubt()
		s.register()
	case what < 11:
		s.expire()
		if s.rand.IntN(2) == 0 {
			s.register()
		}
	default:
		s.report()
	}
}

func (s *mpServer) doubt() {
	for k, fact := range s.facts {
		if mpPlaces[k.place].Tier == chunks.L1 {
			fact.sure = false
			s.set(k, fact)
		}
	}
}

// known returns a replica's state, which may be old.
func (f *mpFleet) known(r *rand.Rand) *directory.Directory {
	for {
		if l := f.c.all()[r.IntN(3)].now(); l != nil {
			return l.machine.directory
		}
		<-time.After(10 * time.Millisecond)
	}
}

func (s *mpServer) deregister() {
	server, _ := s.f.known(s.rand).Server(s.id)
	s.f.submit(s.rand, coordinator.EncodeDeregister(s.id, server.Lease, now()))
	s.f.submit(s.rand, coordinator.EncodeDeregister(s.id, 0, now())) // if that was an old one
}

// expire takes the server for silent, by what some replica knows.
func (s *mpServer) expire() {
	d, at := s.f.known(s.rand), now()
	server, _ := d.Server(s.id)
	var silent []directory.Reporter
	for _, speaker := range d.ActiveReporters() {
		if speaker.Instance == s.id {
			silent = append(silent, speaker)
		}
	}
	if s.f.forgets && s.rand.IntN(2) == 0 {
		at += 2 * 3600e6
	}
	s.absent = true
	s.f.submit(s.rand, coordinator.EncodeExpire([]uint64{server.Lease}, silent, at))
}

// mpReport is a batch, and what it says of the chunks in it.
type mpReport struct {
	directory.Batch
	keys []mpKey
	size int64
}

// batch makes changes and the report on them.
func (s *mpServer) batch() mpReport {
	s.seq++
	place, first := s.rand.IntN(len(mpPlaces)), s.seq <= int64(len(mpPlaces))
	if first { // a process begins with where it keeps chunks
		place = int(s.seq) - 1
	}
	r := mpReport{Batch: directory.Batch{Holder: mpPlaces[place], Seq: s.seq, Type: directory.Store, Sent: s.clock(),
		Families: []chunks.Family{mpFamily}}}
	r.Instance, r.Incarnation = s.id, s.incarnation
	switch what := s.rand.IntN(10); {
	case what == 0 || first:
		r.Type, r.Capacity, r.Revision = directory.Config, 1<<30, 1
		return r
	case what == 1:
		r.Type = directory.Access
	case what < 5:
		r.Type = directory.Delete
	default:
		r.size = 1 + s.rand.Int64N(1000)
	}
	run := chunks.Run{Ranks: 3, Size: r.size}
	if r.Type == directory.Access {
		run.Times = 1
	}
	for range 1 + s.rand.IntN(8) {
		k := mpKey{place, s.rand.IntN(mpChunks)}
		run.Hashes = append(run.Hashes, s.hash(k.chunk)...)
		if r.Type == directory.Access {
			continue
		}
		r.keys = append(r.keys, k)
		s.set(k, mpFact{r.size, s.incarnation, false})
		if r.Type == directory.Store {
			r.Contents = append(r.Contents,
				directory.ChunkTokens{Hash: s.hash(k.chunk), Tokens: []uint32{uint32(k.chunk), 7}})
		}
	}
	r.Runs = []chunks.Run{run}
	return r
}

func (s *mpServer) report() bool { return s.put(s.batch()) }

// put delivers a batch, and reports whether the log has it for certain.
func (s *mpServer) put(r mpReport) bool {
	s.rejected = false
	sure := s.send(r)
	for began := time.Now(); s.relayed && !sure && !s.rejected; sure = s.send(r) {
		if time.Since(began) > time.Minute {
			s.f.c.h.failf("batch %d of %s was not applied for a minute", r.Seq, s.id)
			return false
		}
		<-time.After(20 * time.Millisecond)
	}
	if !s.relayed && s.rand.IntN(20) == 0 {
		sure = s.send(r) || sure
	}
	s.heard = s.heard || sure && r.Incarnation == s.incarnation
	s.f.count(func(c *fleetCounts) {
		if sure {
			c.sure++
		} else {
			c.unsure++
		}
	})
	for _, k := range r.keys {
		if fact := s.facts[k]; sure && fact.incarnation == r.Incarnation {
			fact.sure = true
			s.set(k, fact)
		}
	}
	return sure
}

func (s *mpServer) send(r mpReport) bool {
	l := s.f.c.all()[s.rand.IntN(3)].now()
	if l == nil {
		return false
	}
	ctx, cancel := context.WithTimeout(context.Background(), 1500*time.Millisecond)
	defer cancel()
	v, err := l.outbox.Put(ctx, r.Batch)
	switch {
	case err != nil || l.isDead() || s.rand.IntN(20) == 0: // the answer is lost
		return false
	case !s.relayed && (v == directory.Late || v == directory.Stale && r.Incarnation != s.incarnation):
		return false
	case v == directory.Stale && r.Incarnation == s.incarnation && s.incarnation < s.highestIncarnation:
		// The process looks older than its predecessor. The leader accepts it once it has reported for 10 s.
		s.rejected = true
		return false
	case v != directory.Applied && v != directory.Duplicate:
		s.f.c.h.failf("%s: batch %d of process %d of %s has verdict %d; process %d lives, the state has %+v",
			l.NodeID(), r.Seq, r.Incarnation, s.id, v, s.incarnation, l.machine.directory.Streams())
	}
	return true
}

// settle ends a time of faults: the server is registered, and the newest of its reports is in
// the log.
func (s *mpServer) settle() {
	if s.left {
		return
	}
	s.register()
	for began := time.Now(); !s.report(); <-time.After(20 * time.Millisecond) {
		if time.Since(began) > time.Minute {
			s.f.c.h.failf("no batch of %s was applied for a minute", s.id)
			return
		}
	}
}

// verify checks what a replica knows of each chunk. gap: the state says that something of L1 is
// lost. lossy are the pools in L2 of which it says so.
func (s *mpServer) verify(node string, d *directory.Directory, gap bool, lossy map[directory.Pool]bool) {
	var entry chunks.Entry
	for k, fact := range s.facts {
		said, pool := gap, directory.Pool{Instance: s.id, Backend: mpPlaces[k.place].Backend}
		if mpPlaces[k.place].Shared {
			pool.Instance = ""
		}
		if mpPlaces[k.place].Tier == chunks.L2 {
			mounts := slices.ContainsFunc(d.MountingServers(pool),
				func(by directory.Server) bool { return by.ID == s.id })
			// Of a pool that was never reported, only the stream can tell, and that has ended with its process.
			said = lossy[pool] || !mounts && (gap || fact.incarnation != s.incarnation)
		}
		for place := range 2 {
			size := int64(0)
			if d.Chunks().Find(s.key(k.chunk, place), &entry) {
				for _, p := range entry.Placements {
					h := mpPlaces[k.place]
					if (p.Instance == s.id || h.Shared) && p.Tier == h.Tier && p.Backend == h.Backend {
						size = p.Size
					}
				}
			}
			sure := fact.sure && !(s.f.forgets && s.absent && mpPlaces[k.place].Tier == chunks.L1)
			switch {
			case size == fact.size:
				s.f.count(func(c *fleetCounts) { c.equal++ })
			case sure, !said && (size == 0 || fact.size == 0): // a comparison does not correct sizes
				s.f.c.h.failf("%s: chunk %d of %s at %v has %d bytes, not %d (%+v, process %d, loss known: %v)", node,
					k.chunk, s.id, mpPlaces[k.place], size, fact.size, fact, s.incarnation, said)
			default:
				s.f.count(func(c *fleetCounts) { c.lost++ })
			}
		}
		if c, ok := d.ChunkTokens(s.hash(k.chunk)); ok && !slices.Equal(c.Tokens, []uint32{uint32(k.chunk), 7}) {
			s.f.c.h.failf("%s: chunk %d of %s consists of %v", node, k.chunk, s.id, c.Tokens)
		}
	}
}
