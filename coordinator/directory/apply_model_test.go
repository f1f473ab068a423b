package directory

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// anyVerdict means that the model does not predict the verdict of a batch.
const anyVerdict Verdict = 0

// serverModel is a reference model of one server's event stream and L1. Unlike a Cursor, it has no limits: it remembers
// every position and every ended incarnation.
type serverModel struct {
	deregistered bool            // Cursor.Deregistered
	absent       bool            // Cursor.Absent
	awaitsReport bool            // Cursor.Renewed
	absentSince  registry.Micros // Cursor.Since

	incarnation       int64
	endedIncarnations map[int64]bool
	received          map[StreamPosition]bool // nil until the server's first batch
	completeBatches   map[int64]bool          // numbers of the batches whose last part was received
	newest            StreamPosition          // position of the newest received part
	moreExpected      bool                    // true if the newest part is not the last of its batch
	l1                map[byte]bool           // hashes of the chunks in L1
}

// startProcess begins the stream of a process, with an empty L1.
func (m *serverModel) startProcess(incarnation int64) {
	m.incarnation = incarnation
	m.received = map[StreamPosition]bool{}
	m.completeBatches = map[int64]bool{}
	m.l1 = map[byte]bool{}
}

// apply applies a batch to the model, and returns the expected verdict.
func (m *serverModel) apply(b *Batch) Verdict {
	if m.received == nil {
		m.startProcess(b.Incarnation)
	}
	if b.Incarnation != m.incarnation {
		isOlderProcess := b.Incarnation < m.incarnation && !m.awaitsReport
		if m.endedIncarnations[b.Incarnation] || isOlderProcess {
			return Stale
		}
		if m.endedIncarnations == nil {
			m.endedIncarnations = map[int64]bool{}
		}
		m.endedIncarnations[m.incarnation] = true
		*m = serverModel{endedIncarnations: m.endedIncarnations}
		m.startProcess(b.Incarnation)
	}

	newestBatchHasEnded := b.Seq == m.newest.Seq && !m.moreExpected
	isOld := !m.newest.before(b.Position()) || newestBatchHasEnded
	switch {
	case m.deregistered && b.Tier == chunks.L1:
		if !isOld {
			m.receive(b)
		}
		return Stale
	case m.received[b.Position()]:
		return Duplicate
	case isOld && m.completeBatches[b.Seq]:
		return anyVerdict // No server sends a part after the last part of a batch.
	case isOld:
		return Late
	}
	m.receive(b)
	m.absent = false
	m.awaitsReport = false
	if b.Tier == chunks.L1 {
		m.l1[byte(b.Seq)] = true
	}
	return Applied
}

// receive advances the model's stream to a batch.
func (m *serverModel) receive(b *Batch) {
	m.received[b.Position()] = true
	m.completeBatches[b.Seq] = !b.More
	m.newest = b.Position()
	m.moreExpected = b.More
}

// modelRun applies the same operations to a Directory and to the models of its servers.
type modelRun struct {
	directory          *Directory
	models             map[string]*serverModel // by server ID
	now                registry.Micros
	lastRegistrationID uint64
}

// register registers a server with a new registration ID.
func (r *modelRun) register(id string) {
	r.lastRegistrationID++
	r.directory.Register(newRegistration(id, r.lastRegistrationID), noChunkSize)
	m := r.models[id]
	if m.received == nil {
		*m = serverModel{}
		return
	}
	m.deregistered = false
	m.absent = false
	m.awaitsReport = true
}

// deregister deregisters a server, whether it is registered or not.
func (r *modelRun) deregister(id string) {
	if r.directory.IsActive(id) {
		m := r.models[id]
		m.deregistered = true
		m.absent = true
		m.awaitsReport = false
		m.absentSince = r.now
		m.l1 = map[byte]bool{}
	}
	r.directory.Deregister(id, 0, r.now)
}

// expire expires a server, and removes the servers whose retention period has ended.
func (r *modelRun) expire(id string) {
	server, _ := r.directory.Server(id)
	isOtherServer := func(reporter Reporter) bool { return reporter.Instance != id }
	stalled := slices.DeleteFunc(r.directory.ActiveReporters(), isOtherServer)
	r.directory.Expire([]uint64{server.RegistrationID}, stalled, r.now)

	if m := r.models[id]; !m.absent {
		m.absent = true
		m.absentSince = r.now
	}
	for _, m := range r.models {
		retention := hour
		if m.deregistered {
			retention = 24 * hour
		}
		if m.absent && r.now-m.absentSince >= retention {
			*m = serverModel{}
		}
	}
}

// randomBatch returns a batch of a server. Most batches are near the stream's current position.
func (r *modelRun) randomBatch(rnd *rand.Rand, id string) *Batch {
	incarnation := int64(1 + rnd.IntN(3))
	seq := int64(1 + rnd.IntN(30))
	options := []batchOption{fromServer(id), asPart(int64(rnd.IntN(2)), rnd.IntN(2) == 0)}
	if rnd.IntN(3) == 0 {
		options = append(options, inL2)
	}
	if m := r.models[id]; m.received != nil && rnd.IntN(3) > 0 {
		incarnation = m.incarnation
		seq = max(m.newest.Seq+int64(rnd.IntN(3)), 1)
	}
	return process(incarnation).batch(seq, options...)
}

// apply applies a batch, and returns the directory's verdict and the model's.
func (r *modelRun) apply(b *Batch) (got, want Verdict) {
	want = r.models[b.Instance].apply(b)
	got = r.directory.Apply(b)
	if stream, found := r.directory.streams.get(b.Instance); found && want == Late && len(stream.Holes) == maxHoles {
		want = anyVerdict // The cursor may have dropped the batch's hole.
	}
	return got, want
}

// l1Placements returns the sorted visible L1 placements of the directory and of the models.
func (r *modelRun) l1Placements() (got, want []string) {
	for placement := range strings.SplitSeq(placements(r.directory), ", ") {
		if strings.Contains(placement, "l1") {
			got = append(got, placement)
		}
	}
	for id, m := range r.models {
		if m.absent {
			continue
		}
		for hash := range m.l1 {
			want = append(want, fmt.Sprintf("%d l1 %s", hash, id))
		}
	}
	slices.Sort(got)
	slices.Sort(want)
	return got, want
}

func TestApply_MatchesReferenceModel(t *testing.T) {
	ids := []string{"a", "b"}
	for seed := range uint64(60) {
		rnd := rand.New(rand.NewPCG(seed, 3))
		run := &modelRun{directory: &Directory{}, models: map[string]*serverModel{"a": {}, "b": {}}}
		for step := range 150 {
			id := ids[rnd.IntN(len(ids))]
			run.now += hour / 4
			switch rnd.IntN(20) {
			case 0:
				run.register(id)
			case 1:
				run.deregister(id)
			case 2, 3:
				run.expire(id)
			default:
				b := run.randomBatch(rnd, id)
				if got, want := run.apply(b); want != anyVerdict && got != want {
					t.Fatalf("seed %d, step %d: got verdict %d for %+v, want %d", seed, step, got, b, want)
				}
				if step%8 != 0 {
					continue // Listing the placements after every batch would be slow.
				}
			}
			if got, want := run.l1Placements(); !slices.Equal(got, want) {
				t.Fatalf("seed %d, step %d: got L1 placements %v, want %v", seed, step, got, want)
			}
		}
	}
}
