package l1repair

import (
	"encoding/binary"
	"flag"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

var modelSeeds = flag.Int("model.seeds", 150, "number of seeds for TestL1Tracker_NeverConcludesWrongly")

const (
	modelStep    = 250 * time.Millisecond
	modelLockTTL = time.Minute
)

var modelFamily = chunks.Family{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 4}

func modelKey(n int) chunks.Key {
	return modelFamily.Key(binary.BigEndian.AppendUint32(nil, uint32(n)), modelFamily.Ranks)
}

func nothingIndexed(chunks.Key) bool { return false }

// modelRequest holds a read lock on one key.
type modelRequest struct {
	key  int
	ends time.Time
	// abandoned is true if the lock expires without a final access.
	abandoned bool
}

// modelReport is a report on its way to the leader.
type modelReport struct {
	batches []observedBatch
	// resident is the server's L1 after the batches.
	resident []int
	arrives  time.Time
}

// lruModel is LMCache's L1 with numbered keys: LRU order, eviction at a watermark, dropped stores, read
// locks, slow prefetches, temporary copies, explicit deletes, and accesses to keys that L1 lacks.
type lruModel struct {
	rnd       *rand.Rand
	now       time.Time
	clockSkew time.Duration
	capacity  int

	order     []int // resident keys, least recently used first
	temporary map[int]bool
	requests  []modelRequest
	nextKey   int
	// hotKeys are accessed all the time and never stored again, whether or not they are resident.
	hotKeys []int
	// Probabilities per step.
	lockRate, deleteRate, droppedStoreRate float64
	slowPrefetches                         bool

	pending  []observedBatch
	inFlight []modelReport
}

func newLRUModel(seed uint64) *lruModel {
	rnd := rand.New(rand.NewPCG(seed, 7))
	sometimes := func(rate float64) float64 { return rate * float64(rnd.IntN(2)) }
	return &lruModel{
		rnd:              rnd,
		now:              time.Unix(1_760_000_000, 0),
		clockSkew:        time.Duration(rnd.IntN(7200)-3600) * time.Second,
		capacity:         40 + rnd.IntN(120),
		temporary:        map[int]bool{},
		lockRate:         sometimes(0.3),
		deleteRate:       sometimes(0.2),
		droppedStoreRate: sometimes(0.1),
		slowPrefetches:   seed%3 == 1,
	}
}

func (m *lruModel) emit(eventType directory.EventType, key int) {
	if n := len(m.pending); n == 0 || m.pending[n-1].eventType != eventType {
		keys := directory.KeySet{Families: []chunks.Family{modelFamily}, Runs: []chunks.Run{{Ranks: 1}}}
		m.pending = append(m.pending, observedBatch{eventType: eventType, keys: keys})
	}
	run := &m.pending[len(m.pending)-1].keys.Runs[0]
	run.Hashes = append(run.Hashes, modelKey(key).Hash...)
}

func (m *lruModel) isLocked(key int) bool {
	return slices.ContainsFunc(m.requests, func(r modelRequest) bool { return r.key == key })
}

func (m *lruModel) store(key int) {
	if len(m.order) < m.capacity && !slices.Contains(m.order, key) {
		m.order = append(m.order, key)
		m.emit(directory.Store, key)
	}
}

func (m *lruModel) access(key int) {
	if i := slices.Index(m.order, key); i >= 0 {
		m.order = append(slices.Delete(m.order, i, i+1), key)
	}
	m.emit(directory.Access, key)
}

// remove deletes a key if it is resident and has no lock.
func (m *lruModel) remove(key int) bool {
	i := slices.Index(m.order, key)
	if i < 0 || m.isLocked(key) {
		return false
	}
	m.order = slices.Delete(m.order, i, i+1)
	delete(m.temporary, key)
	m.emit(directory.Delete, key)
	return true
}

func (m *lruModel) recentKey() int { return max(m.nextKey-m.rnd.IntN(2*m.capacity), 0) }

// serve runs the requests of one step.
func (m *lruModel) serve() {
	for range m.rnd.IntN(3) {
		m.nextKey++
		if m.rnd.Float64() >= m.droppedStoreRate {
			m.store(m.nextKey)
		}
		m.access(m.nextKey)
	}
	for _, key := range m.hotKeys {
		if m.rnd.IntN(4) == 0 {
			m.access(key)
		}
	}
	if m.rnd.Float64() < m.lockRate {
		m.startRequest(m.recentKey())
	}
	if m.slowPrefetches && len(m.order) > 0 && m.rnd.IntN(100) == 0 {
		// A prefetch locks a key that is about to be evicted, and reports the access only when it ends.
		ends := m.now.Add(time.Duration(m.rnd.IntN(120)) * modelStep)
		m.requests = append(m.requests, modelRequest{key: m.order[m.rnd.IntN(len(m.order)/5+1)], ends: ends})
	}
	if m.rnd.Float64() < m.deleteRate {
		m.remove(m.recentKey())
	}
}

// startRequest locks a key. A key that L1 lacks is fetched as a temporary copy.
func (m *lruModel) startRequest(key int) {
	if !slices.Contains(m.order, key) {
		if len(m.order) == m.capacity {
			return
		}
		m.store(key)
		m.temporary[key] = true
	}
	m.access(key)
	request := modelRequest{key: key, ends: m.now.Add(time.Duration(m.rnd.IntN(8)) * modelStep)}
	if m.rnd.IntN(20) == 0 {
		request.ends = m.now.Add(time.Duration(m.rnd.Int64N(int64(modelLockTTL))))
		request.abandoned = m.rnd.IntN(2) == 0
	}
	m.requests = append(m.requests, request)
}

func (m *lruModel) endRequests() {
	for {
		i := slices.IndexFunc(m.requests, func(r modelRequest) bool { return !r.ends.After(m.now) })
		if i < 0 {
			return
		}
		request := m.requests[i]
		m.requests = slices.Delete(m.requests, i, i+1)
		if request.abandoned {
			continue
		}
		if m.temporary[request.key] {
			m.remove(request.key)
		}
		m.access(request.key)
	}
}

// step advances the time. Once a second, the server evicts and sends a report.
func (m *lruModel) step(busy bool) {
	m.now = m.now.Add(modelStep)
	m.endRequests()
	if busy {
		m.serve()
	}
	if m.now.Nanosecond() != 0 {
		return
	}
	if len(m.order)*5 >= m.capacity*4 { // At a watermark of 80%, the server evicts 20% of its keys.
		victims := len(m.order) / 5
		for _, key := range slices.Clone(m.order) {
			if victims > 0 && m.remove(key) {
				victims--
			}
		}
	}
	if len(m.pending) == 0 {
		return
	}
	for i := range m.pending {
		m.pending[i].sent = registry.Micros(m.now.Add(m.clockSkew).UnixMicro())
	}
	delay := time.Duration(m.rnd.IntN(4)) * modelStep
	m.inFlight = append(m.inFlight,
		modelReport{batches: m.pending, resident: slices.Clone(m.order), arrives: m.now.Add(delay)})
	m.pending = nil
}

func (m *lruModel) sample() statusSample {
	locked := map[int]bool{}
	for _, request := range m.requests {
		locked[request.key] = true
	}
	return statusSample{requested: m.now, received: m.now,
		ResidentKeys: int64(len(m.order)),
		LockedKeys:   int64(len(locked)),
		LockTTL:      modelLockTTL,
		LRU:          true,
		ServerTime:   m.now.Add(m.clockSkew).Truncate(time.Second)}
}

// trackModel loses all events of a model for a while, and then tracks it through busy and idle periods.
// It checks every exact conclusion, and reports whether there was one, and whether one was possible without a probe.
func trackModel(t *testing.T, seed uint64) (concluded, decidable bool) {
	m := newLRUModel(seed)
	for range 2 * m.capacity {
		m.step(true)
	}
	residentHot, absentHot := m.rnd.IntN(4), m.rnd.IntN(3)
	for i := range residentHot {
		m.hotKeys = append(m.hotKeys, m.order[len(m.order)-1-i])
	}
	for i := range absentHot {
		m.hotKeys = append(m.hotKeys, 1<<30+i) // The server never stores a key with so high a number.
	}
	m.pending = nil
	m.inFlight = nil

	tracker := newTracker()
	reported := slices.Clone(m.order) // the server's L1 at the position that the tracker has reached
	var arrived []observedBatch
	const busySteps, idleSteps = 60, 28
	for step := range 14 * (busySteps + idleSteps) {
		m.step(step%(busySteps+idleSteps) < busySteps)
		for len(m.inFlight) > 0 && !m.inFlight[0].arrives.After(m.now) {
			for _, b := range m.inFlight[0].batches {
				b.appliedAt = m.now
				arrived = append(arrived, b)
			}
			reported = m.inFlight[0].resident
			m.inFlight = m.inFlight[1:]
		}
		if m.rnd.IntN(3) != 0 { // The tracker gets a sample after a third of the steps.
			continue
		}
		tracker.addSample(m.sample(), arrived)
		arrived = nil

		inference := tracker.inferResidentKeys(nothingIndexed)
		if inference.kind == inferredContradiction {
			t.Fatalf("seed %d, step %d: got an inconsistency, but no event was lost", seed, step)
		}
		if inference.kind != inferredExactSet {
			continue
		}
		concluded = true
		got := slices.Collect(maps.Keys(tracker.keys.stored))
		got = slices.AppendSeq(got, maps.Keys(inference.survivors))
		var want []keyID
		for _, key := range reported {
			want = append(want, tracker.keys.id(modelKey(key)))
		}
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Fatalf("seed %d, step %d: got an exact conclusion with %d keys, want the %d resident keys",
				seed, step, len(got), len(want))
		}
	}
	// Without a probe, nothing tells a resident hot key from an absent one.
	hotAndResident := 0
	for _, key := range m.hotKeys {
		if slices.Contains(m.order, key) {
			hotAndResident++
		}
	}
	return concluded, hotAndResident == 0 || hotAndResident == len(m.hotKeys)
}

func TestL1Tracker_NeverConcludesWrongly(t *testing.T) {
	decidableRuns, concludedRuns := 0, 0
	// In these runs, an eviction skips a locked key, and the lock ends before the next eviction (2448) or
	// before the report of the eviction arrives (6162). In 562 and 724, a prefetch that has not reported its access
	// hides as many survivors as there are absent candidates.
	seeds := []uint64{2448, 6162, 562, 724}
	for seed := range uint64(*modelSeeds) {
		seeds = append(seeds, seed)
	}
	for _, seed := range seeds {
		concluded, decidable := trackModel(t, seed)
		if decidable {
			decidableRuns++
		}
		if decidable && concluded {
			concludedRuns++
		}
	}
	t.Logf("%d of %d decidable runs reached an exact conclusion", concludedRuns, decidableRuns)
	if concludedRuns*100 < decidableRuns*95 {
		t.Errorf("got an exact conclusion in %d of %d decidable runs, want at least 95%%", concludedRuns, decidableRuns)
	}
}
