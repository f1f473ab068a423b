package cluster

import (
	"context"
	"encoding/binary"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/registry"
)

// mpServer is the model of an MP server in TestSim_Fleet. It stores and deletes random chunks, reports that in numbered
// batches, and remembers which reports were acknowledged.
type mpServer struct {
	fleet *mpFleet
	id    string
	rand  *rand.Rand
	// relayed is true if a relay retries its batches until they are acknowledged.
	relayed bool

	incarnation, seq int64           // the start time of its process, and the number of its last batch
	clockLag         registry.Micros // how far its clock was set back
	deregistered     bool
	reported         bool // a batch of this process was acknowledged
	expired          bool // this process has been expired at least once
	copies           map[mpCopyID]mpCopy

	// highestIncarnation is that of the process with the latest start time by the server's clock.
	highestIncarnation int64
	// rejected is true if the batch that is being delivered was rejected because the clock was set back.
	rejected bool
}

// mpBackends are a server's memory, its disk and a shared pool. No two servers have the same chunk.
var mpBackends = []chunks.Holder{{Tier: chunks.L1}, {Tier: chunks.L2, Backend: "fs"},
	{Tier: chunks.L2, Backend: "s3", Shared: true}}

// mpCopyID identifies a chunk in one of mpBackends.
type mpCopyID struct{ backend, chunk int }

// mpCopy is the true state of a chunk in a backend.
type mpCopy struct {
	size        int64 // 0 if it was deleted
	incarnation int64 // the process that last changed it
	acked       bool  // the report of that change was acknowledged
}

const mpChunks = 24 // number of distinct chunks per server

func (s *mpServer) hash(chunk int) []byte {
	h := make([]byte, 32)
	copy(h, s.id)
	binary.BigEndian.PutUint64(h[24:], uint64(chunk))
	return h
}

func (s *mpServer) key(chunk, rank int) chunks.Key {
	return chunks.Key{Hash: s.hash(chunk), Model: mpFamily.Model, Salt: mpFamily.Salt,
		Rank: chunks.JoinRank(mpFamily.Ranks, rank)}
}

func (s *mpServer) set(k mpCopyID, held mpCopy) {
	s.fleet.mu.Lock()
	defer s.fleet.mu.Unlock()
	s.copies[k] = held
}

// mpFirstRank is LMCache's packed kv_rank for rank 0 of an engine with two ranks: the world size is at bit 24, and the
// number of ranks per machine at bit 8.
const mpFirstRank = 2<<24 | 2<<8

// mpFamily describes the keys of all servers: one model with two ranks.
var mpFamily = chunks.Family{Model: "model", Salt: "tenant", Ranks: mpFirstRank, Width: 32}

const hourInMicros = 3600e6

// mpTokens returns the token IDs of a chunk.
func mpTokens(chunk int) []uint32 { return []uint32{uint32(chunk), 7} }

// startProcess starts a new process with an empty L1, sometimes with its clock set back, and registers it.
func (s *mpServer) startProcess() {
	s.clockLag = 0
	if s.rand.IntN(3) == 0 {
		s.clockLag = registry.Micros(s.rand.Int64N(hourInMicros))
	}
	s.incarnation = int64(s.clock())
	s.seq = 0
	s.reported = false
	s.deregistered = false
	s.expired = false
	s.highestIncarnation = max(s.highestIncarnation, s.incarnation)
	s.clearL1()
	s.register()
}

// clearL1 empties L1. The directory must infer this from a restart or a deregistration, without any report.
func (s *mpServer) clearL1() {
	for k := range s.copies {
		if mpBackends[k.backend].Tier == chunks.L1 {
			s.set(k, mpCopy{incarnation: s.incarnation, acked: true})
		}
	}
}

func (s *mpServer) clock() registry.Micros { return now() - s.clockLag }

func (s *mpServer) register() {
	r := directory.Registration{ID: s.id, IP: s.id, HTTPPort: 8080, RegistrationID: s.rand.Uint64(), At: now()}
	result, err := mpfsm.DecodeRegistered(s.fleet.submit(s.rand, mpfsm.EncodeRegister(r, 256)))
	if err != nil || result.Bound != 0 || result.Full {
		s.fleet.c.history.failf("register %s: got %+v, %v, want success", s.id, result, err)
	}
}

// step performs one random action, usually a report.
func (s *mpServer) step() {
	roll := s.rand.IntN(100)
	switch {
	case s.deregistered:
		if roll < 10 {
			s.startProcess()
		}
	case !s.reported:
		// Do not stop a process that has never reported, because its late events would look like those of a new one
		// (coordinator/DESIGN.md, "Event streams").
		s.report()
	case roll < 4: // The server crashes and restarts.
		s.fleet.count(func(c *fleetCounts) { c.restarts++ })
		last := s.nextBatch()
		if s.rand.IntN(2) == 0 {
			s.startProcess()
			s.deliver(last) // The old process's last batch arrives late.
		} else {
			s.deliver(last)
			s.startProcess()
		}
	case roll < 6: // It shuts down.
		s.deregister()
		s.clearL1()
		s.deregistered = true
	case roll < 7: // An operator deregisters it by mistake.
		s.deregister()
		s.markL1Unacked()
		s.register()
	case roll < 11: // It misses its heartbeats.
		s.expire()
		if s.rand.IntN(2) == 0 {
			s.register()
		}
	default:
		s.report()
	}
}

// markL1Unacked records that the directory has dropped the server's L1 contents, although they still exist.
func (s *mpServer) markL1Unacked() {
	for k, held := range s.copies {
		if mpBackends[k.backend].Tier == chunks.L1 {
			held.acked = false
			s.set(k, held)
		}
	}
}

// randomDirectory returns the directory of a random running replica, which may be stale.
func (f *mpFleet) randomDirectory(r *rand.Rand) *directory.Directory {
	for {
		if node := f.c.replicas()[r.IntN(3)].node(); node != nil {
			return node.state.directory
		}
		time.Sleep(10 * time.Millisecond)
	}
}

func (s *mpServer) deregister() {
	server, _ := s.fleet.randomDirectory(s.rand).Server(s.id)
	s.fleet.submit(s.rand, mpfsm.EncodeDeregister(s.id, server.RegistrationID, now()))
	s.fleet.submit(s.rand, mpfsm.EncodeDeregister(s.id, 0, now())) // in case that registration ID was stale
}

// expire commits the entry by which the leader expires a server without heartbeats.
func (s *mpServer) expire() {
	d, at := s.fleet.randomDirectory(s.rand), now()
	server, _ := d.Server(s.id)
	var reporters []directory.Reporter
	for _, reporter := range d.ActiveReporters() {
		if reporter.Instance == s.id {
			reporters = append(reporters, reporter)
		}
	}
	if s.fleet.forgetsExpired && s.rand.IntN(2) == 0 {
		at += 2 * hourInMicros
	}
	s.expired = true
	s.fleet.submit(s.rand, mpfsm.EncodeExpire([]uint64{server.RegistrationID}, reporters, at))
}

// mpBatch is an event batch, with the copies that it changes and their new size.
type mpBatch struct {
	directory.Batch
	keys []mpCopyID
	size int64
}

// nextBatch makes a random change in one backend, and returns the batch that reports it.
func (s *mpServer) nextBatch() mpBatch {
	s.seq++
	backend := s.rand.IntN(len(mpBackends))
	isAnnouncement := s.seq <= int64(len(mpBackends)) // A new process first announces each of its backends.
	if isAnnouncement {
		backend = int(s.seq) - 1
	}
	r := mpBatch{Holder: mpBackends[backend], Seq: s.seq, Type: directory.Store, Sent: s.clock(),
		Families: []chunks.Family{mpFamily}}
	r.Instance, r.Incarnation = s.id, s.incarnation
	switch roll := s.rand.IntN(10); {
	case roll == 0 || isAnnouncement:
		r.Type = directory.Config
		r.Capacity = 1 << 30
		r.Revision = 1
		return r
	case roll == 1:
		r.Type = directory.Access
	case roll < 5:
		r.Type = directory.Delete
	default: // It stays a store.
		r.size = 1 + s.rand.Int64N(1000)
	}
	const bothRanks = 0b11
	run := chunks.Run{Ranks: bothRanks, Size: r.size}
	if r.Type == directory.Access {
		run.Times = 1
	}
	for range 1 + s.rand.IntN(8) {
		k := mpCopyID{backend: backend, chunk: s.rand.IntN(mpChunks)}
		run.Hashes = append(run.Hashes, s.hash(k.chunk)...)
		if r.Type == directory.Access {
			continue
		}
		r.keys = append(r.keys, k)
		s.set(k, mpCopy{size: r.size, incarnation: s.incarnation})
		if r.Type == directory.Store {
			r.Contents = append(r.Contents, directory.ChunkTokens{Hash: s.hash(k.chunk), Tokens: mpTokens(k.chunk)})
		}
	}
	r.Runs = []chunks.Run{run}
	return r
}

func (s *mpServer) report() bool { return s.deliver(s.nextBatch()) }

// deliver sends a batch, and reports whether it was acknowledged. Without a relay, it is sent once or occasionally
// twice.
func (s *mpServer) deliver(r mpBatch) bool {
	s.rejected = false
	acked := s.send(r)
	for began := time.Now(); s.relayed && !acked && !s.rejected; acked = s.send(r) {
		if time.Since(began) > time.Minute {
			s.fleet.c.history.failf("batch %d of %s: got errors for a minute, want success", r.Seq, s.id)
			return false
		}
		time.Sleep(20 * time.Millisecond)
	}
	if !s.relayed && s.rand.IntN(20) == 0 {
		acked = s.send(r) || acked
	}
	hasJustReported := acked && r.Incarnation == s.incarnation
	s.reported = s.reported || hasJustReported
	s.fleet.count(func(c *fleetCounts) {
		if acked {
			c.acked++
		} else {
			c.unacked++
		}
	})
	for _, k := range r.keys {
		if held := s.copies[k]; acked && held.incarnation == r.Incarnation {
			held.acked = true
			s.set(k, held)
		}
	}
	return acked
}

// send sends a batch to a random replica once, and reports whether it was acknowledged.
func (s *mpServer) send(r mpBatch) bool {
	node := s.fleet.c.replicas()[s.rand.IntN(3)].node()
	if node == nil {
		return false
	}
	ctx, cancel := context.WithTimeout(context.Background(), 1500*time.Millisecond)
	defer cancel()
	verdict, err := node.outbox.Put(ctx, r.Batch)
	isFromEarlierProcess := verdict == directory.Stale && r.Incarnation != s.incarnation
	isOutdated := verdict == directory.Late || isFromEarlierProcess
	hasClockSetBack := s.incarnation < s.highestIncarnation
	switch {
	case err != nil || node.hasExited() || s.rand.IntN(20) == 0: // The request or its response is lost.
		return false
	case !s.relayed && isOutdated:
		return false
	case verdict == directory.Stale && r.Incarnation == s.incarnation && hasClockSetBack:
		// The process looks older than its predecessor. The leader accepts it once it has reported for 10 s.
		s.rejected = true
		return false
	case verdict != directory.Applied && verdict != directory.Duplicate:
		s.fleet.c.history.failf("%s: batch %d of %s, incarnation %d (now %d): got verdict %d, want accepted\n%+v",
			node.id, r.Seq, s.id, r.Incarnation, s.incarnation, verdict, node.state.directory.Streams())
	}
	return true
}

// flush registers the server and reports until a batch is acknowledged, so that the directory can detect any lost ones.
func (s *mpServer) flush() {
	if s.deregistered {
		return
	}
	s.register()
	for began := time.Now(); !s.report(); time.Sleep(20 * time.Millisecond) {
		if time.Since(began) > time.Minute {
			s.fleet.c.history.failf("batches of %s: got errors for a minute, want success", s.id)
			return
		}
	}
}

// verify compares a replica's directory with the server's true contents. A copy may differ only if its last report was
// not acknowledged. If it is wrongly present or absent, the directory must also know that it is incomplete, through a
// gap in the server's stream or an incomplete pool.
func (s *mpServer) verify(node string, d *directory.Directory, gap bool, incomplete map[directory.Pool]bool) {
	for id, want := range s.copies {
		backend := mpBackends[id.backend]
		mustMatch := want.acked
		knownIncomplete := gap
		if backend.Tier == chunks.L2 {
			pool, mounted := s.pool(d, backend)
			// If the pool's announcement was lost, only a gap can show that, and a restart clears the gap.
			hasGapOrRestarted := gap || want.incarnation != s.incarnation
			mayLackAnnouncement := !mounted && hasGapOrRestarted
			knownIncomplete = incomplete[pool] || mayLackAnnouncement
		} else if s.fleet.forgetsExpired && s.expired {
			mustMatch = false
		}
		for rank := range 2 {
			got := s.indexedSize(d, id, rank)
			onlySizeDiffers := got != 0 && want.size != 0 // A repair does not correct sizes.
			hasExcuse := knownIncomplete || onlySizeDiffers
			switch {
			case got == want.size:
				s.fleet.count(func(c *fleetCounts) { c.matched++ })
			case !mustMatch && hasExcuse:
				s.fleet.count(func(c *fleetCounts) { c.excused++ })
			default:
				s.fleet.c.history.failf("%s: chunk %d of %s in %v: got size %d (known incomplete: %t), want %+v",
					node, id.chunk, s.id, backend, got, knownIncomplete, want)
			}
		}
		wantTokens := mpTokens(id.chunk)
		if got, ok := d.ChunkTokens(s.hash(id.chunk)); ok && !slices.Equal(got.Tokens, wantTokens) {
			s.fleet.c.history.failf("%s: chunk %d of %s: got tokens %v, want %v",
				node, id.chunk, s.id, got.Tokens, wantTokens)
		}
	}
}

// pool returns the pool of an L2 backend, and whether the directory knows that this server mounts it.
func (s *mpServer) pool(d *directory.Directory, backend chunks.Holder) (pool directory.Pool, mounted bool) {
	pool.Backend = backend.Backend
	if !backend.Shared {
		pool.Instance = s.id
	}
	return pool, slices.ContainsFunc(d.MountingServers(pool), func(m directory.Server) bool { return m.ID == s.id })
}

// indexedSize returns the size that the directory has for one rank of a copy, or 0 if it does not list it.
func (s *mpServer) indexedSize(d *directory.Directory, id mpCopyID, rank int) (size int64) {
	var entry chunks.Entry
	if !d.Chunks().Find(s.key(id.chunk, rank), &entry) {
		return 0
	}
	backend := mpBackends[id.backend]
	for _, p := range entry.Placements {
		isVisible := p.Instance == s.id || backend.Shared
		if isVisible && p.Tier == backend.Tier && p.Backend == backend.Backend {
			size = p.Size
		}
	}
	return size
}
