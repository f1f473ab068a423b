package cluster_test

import (
	"bytes"
	"io"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

const (
	// sampleInterval is how often the oracle records the contents of all servers.
	sampleInterval = 500 * time.Millisecond
	// raceWindow is how long a coordinator may still rely on a copy that a crash or an eviction has removed. No
	// coordinator can rule this race out. The window covers a flush interval, a report's timeout and a sampleInterval.
	raceWindow = 4 * time.Second
	// crashDetection is how long a crashed server may still count as a holder for a drain: three heartbeats.
	crashDetection = 15 * time.Second
)

// cacheOracle records the true contents of the MP servers, and checks deletes and drain results against them.
type cacheOracle struct {
	s *jobScenario

	mu      sync.Mutex
	servers [fleetSize]serverHistory
}

// serverHistory is what the oracle knows about one server, across its restarts.
type serverHistory struct {
	copies     map[simserver.ChunkID]*copyHistory // every chunk that the server has ever had
	stoppedAt  time.Time                          // zero while a process is registered
	lastReport time.Time                          // when the newest successful report was sent
}

// copyHistory is the history of a chunk on one server. "Held" means a permanent copy in any tier of a running server.
type copyHistory struct {
	heldSince time.Time // zero if the chunk is not held now
	lastHeld  time.Time // zero after a job has deleted the copy
	// lastPlausible is like lastHeld, but also covers the time in which the coordinator cannot know of the copy's
	// removal, because the server has crashed unnoticed or has not delivered a report since.
	lastPlausible time.Time
	// unreported is true from the removal of the copy until the coordinator can know of the removal.
	unreported bool
	// evictedFromL2 is when a quota eviction last deleted the chunk from the server's L2.
	evictedFromL2 time.Time
}

func newCacheOracle(s *jobScenario) *cacheOracle {
	o := &cacheOracle{s: s}
	for i := range o.servers {
		o.servers[i].copies = map[simserver.ChunkID]*copyHistory{}
	}
	return o
}

func (o *cacheOracle) sampleAll() {
	for _, slot := range o.s.fleet.slots {
		o.sample(slot)
	}
}

func (o *cacheOracle) sample(slot *serverSlot) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.sampleLocked(slot)
}

// sampleLocked records and returns the contents of a server. The caller holds mu.
func (o *cacheOracle) sampleLocked(slot *serverSlot) map[simserver.ChunkID]simserver.Residency {
	history := &o.servers[slot.index]
	contents := o.s.fleet.server(slot).Contents()
	now := time.Now()
	for id := range contents {
		if history.copies[id] == nil {
			history.copies[id] = &copyHistory{}
		}
	}
	stopped := !history.stoppedAt.IsZero()
	for id, c := range history.copies {
		residency := contents[id]
		if !stopped && (residency.L1 || residency.L2) {
			if c.heldSince.IsZero() {
				c.heldSince = now
			}
			c.lastHeld = now
			c.lastPlausible = now
			c.unreported = true
			continue
		}
		c.heldSince = time.Time{}
		if stopped && residency.L2 { // the disk keeps the chunk for the next process
			c.lastHeld = now
		}
		if stopped {
			c.unreported = c.unreported && now.Sub(history.stoppedAt) < crashDetection
		} else {
			c.unreported = c.unreported && !history.lastReport.After(c.lastHeld.Add(sampleInterval))
		}
		if c.unreported {
			c.lastPlausible = now
		}
	}
	return contents
}

func (o *cacheOracle) serverStopped(slot *serverSlot) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.sampleLocked(slot)
	o.servers[slot.index].stoppedAt = time.Now()
}

// serverStarted records that a new process has registered.
func (o *cacheOracle) serverStarted(slot *serverSlot) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.servers[slot.index].stoppedAt = time.Time{}
}

// observeReport passes a request of a server to the coordinator. A successful event report informs the coordinator of
// all earlier removals, either by their events or by a gap in the sequence numbers.
func (o *cacheOracle) observeReport(server int, req *http.Request, next http.RoundTripper) (*http.Response, error) {
	sent := time.Now()
	resp, err := next.RoundTrip(req)
	if req.URL.Path != "/events" {
		return resp, err
	}
	if err != nil || resp.StatusCode != http.StatusOK {
		o.s.tracef("mp-%d: a report has failed", server)
		return resp, err
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.servers[server].lastReport = sent
	return resp, nil
}

// observeCommand passes a request of the coordinator to a server, and checks what a delete has removed.
func (o *cacheOracle) observeCommand(slot *serverSlot, req *http.Request) (*http.Response, error) {
	server := o.s.fleet.server(slot)
	if req.Method == http.MethodPost {
		o.s.tracef("%s receives a prefetch", slot.id)
	}
	if req.Method != http.MethodDelete {
		return server.RoundTrip(req)
	}
	body, err := io.ReadAll(req.Body)
	if err != nil {
		return nil, err
	}
	req = req.Clone(req.Context())
	req.Body = io.NopCloser(bytes.NewReader(body))

	o.mu.Lock()
	defer o.mu.Unlock()
	for _, other := range o.s.fleet.slots {
		o.sampleLocked(other)
	}
	before := server.Contents()
	resp, err := server.RoundTrip(req)
	after := o.sampleLocked(slot)
	if !o.servers[slot.index].stoppedAt.IsZero() {
		return resp, err
	}
	var fromL1, fromL2 []simserver.ChunkID
	for id, was := range before {
		if !bytes.Contains(body, hexOf(id.Hash)) {
			continue // an engine has made room at the same instant
		}
		if was.L1 && !after[id].L1 {
			fromL1 = append(fromL1, id)
		}
		if was.L2 && !after[id].L2 {
			fromL2 = append(fromL2, id)
		}
	}
	o.s.tracef("%s deletes %v from L1 and %v from L2", slot.id, o.s.fleet.namesOf(fromL1), o.s.fleet.namesOf(fromL2))
	// Only jobs delete from L1, and only quota eviction deletes from L2.
	o.checkJobDelete(slot, fromL1, after)
	for _, id := range fromL2 {
		o.servers[slot.index].copies[id].evictedFromL2 = time.Now()
	}
	o.s.pins.checkEviction(slot, fromL2)
	return resp, err
}

// checkJobDelete checks that each chunk that a job has deleted from L1 still has a permanent copy. The caller holds mu.
func (o *cacheOracle) checkJobDelete(slot *serverSlot, deleted []simserver.ChunkID,
	remaining map[simserver.ChunkID]simserver.Residency) {
	o.s.counters.add("chunks deleted by jobs", len(deleted))
	var lost []simserver.ChunkID
	for _, id := range deleted {
		if remaining[id].L2 {
			continue
		}
		history := o.servers[slot.index].copies[id]
		// A drain stages chunks from L2 in L1, and deletes the staged copies afterwards. If the quota has just evicted
		// the original, the chunk is lost to the quota, as it would be without the drain.
		originalEvicted := slot.draining.Load() && time.Since(history.evictedFromL2) <= raceWindow
		// A delete by a job is no excuse for a later one, as with two moves in opposite directions.
		*history = copyHistory{}
		if originalEvicted {
			continue
		}
		if !o.elsewhere(slot, id, func(c *copyHistory) bool { return time.Since(c.lastHeld) <= raceWindow }) {
			lost = append(lost, id)
		}
	}
	if len(lost) > 0 {
		o.s.violation("no job deletes a last copy", "%s has deleted %v, of which no other server has a permanent copy",
			slot.id, o.s.fleet.namesOf(lost))
	}
}

// elsewhere reports whether another server has a history of the chunk that matches. The caller holds mu.
func (o *cacheOracle) elsewhere(slot *serverSlot, id simserver.ChunkID, match func(*copyHistory) bool) bool {
	for i := range o.servers {
		if c := o.servers[i].copies[id]; i != slot.index && c != nil && match(c) {
			return true
		}
	}
	return false
}

// listedChunks returns the chunks of a server that the leader's directory lists for that server. A drain cannot account
// for a chunk whose store report was lost.
func (o *cacheOracle) listedChunks(slot *serverSlot) map[simserver.ChunkID]bool {
	leader := o.s.replicas.leader()
	if leader == nil {
		return nil
	}
	listed := map[simserver.ChunkID]bool{}
	var entry chunks.Entry
	for id := range o.s.fleet.server(slot).Contents() {
		key := chunks.Key{Hash: []byte(id.Hash), Model: id.Model, Rank: chunks.KVRank(1, 0)}
		listed[id] = leader.Directory.Chunks().Find(key, &entry) &&
			slices.ContainsFunc(entry.Placements, func(p chunks.Placement) bool { return p.Instance == slot.id })
	}
	return listed
}

// drainRecord is what the oracle needs to know about a drain that has ended.
type drainRecord struct {
	id              string
	slot            *serverSlot
	listedAtStart   map[simserver.ChunkID]bool
	started, ended  time.Time
	claimedFraction float64
}

// checkDrain compares a drain's saved_fraction with an upper bound, saved / (saved + unsaved).
//
// Unsaved are the chunks that the server held and the directory listed throughout the drain, and that no other server
// plausibly had at its end. The drain must have counted all of them. Saved are all chunks that the server has ever had
// and that another server plausibly had at the end. The drain cannot have saved more.
func (o *cacheOracle) checkDrain(d drainRecord) {
	listedAtEnd := o.listedChunks(d.slot)
	o.sampleAll()
	o.mu.Lock()
	defer o.mu.Unlock()
	var savedObjects, unsavedObjects float64
	var unsaved []simserver.ChunkID
	for id, c := range o.servers[d.slot.index].copies {
		objects := 1.0
		if id.Model == hybridModel {
			objects = 2
		}
		heldThroughout := !c.heldSince.IsZero() && !c.heldSince.After(d.started)
		switch {
		case o.elsewhere(d.slot, id, func(c *copyHistory) bool { return d.ended.Sub(c.lastPlausible) <= raceWindow }):
			savedObjects += objects
		case heldThroughout && d.listedAtStart[id] && listedAtEnd[id]:
			// LRU eviction removes single objects, so a former holder may still have one of a hybrid chunk's two
			// objects. saved_fraction covers only the bytes that no other server holds.
			if objects > 1 && o.elsewhere(d.slot, id, func(*copyHistory) bool { return true }) {
				objects--
			}
			unsavedObjects += objects
			unsaved = append(unsaved, id)
		}
	}
	o.s.counters.add("drain results checked", 1)
	if len(unsaved) == 0 {
		return
	}
	o.s.counters.add("drains that truly left chunks unsaved", 1)
	if bound := savedObjects / (savedObjects + unsavedObjects); d.claimedFraction > bound+0.005 {
		o.s.violation("no drain overstates what it saved",
			"%s of %s reports a saved_fraction of %.3f, want at most %.3f: no other server has %v",
			d.id, d.slot.id, d.claimedFraction, bound, o.s.fleet.namesOf(unsaved))
	}
}
