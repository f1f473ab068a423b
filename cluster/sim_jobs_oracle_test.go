//go:build !nosim

package cluster_test

import (
	"bytes"
	"io"
	"net/http"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

const (
	// sampleInterval is how often the oracle records the contents of all servers.
	sampleInterval = 500 * time.Millisecond
	// raceWindow is how long a coordinator may still rely on a copy that a crash or an eviction has removed. No
	// coordinator can rule this race out. The window covers a flush interval, a report's timeout and a sampleInterval.
	raceWindow = 4 * time.Second
)

// cacheOracle records the true contents of the MP servers, and checks deletes against them.
type cacheOracle struct {
	s *jobScenario

	mu      sync.Mutex
	servers [fleetSize]serverHistory
}

// serverHistory is what the oracle knows about one server, across its restarts.
type serverHistory struct {
	copies  map[simserver.ChunkID]*copyHistory // every chunk that the server has ever had
	stopped bool                               // no process is registered
}

// copyHistory is the history of a chunk on one server.
type copyHistory struct {
	// lastHeld is when the server last had a permanent copy in any tier. It is zero after a job has deleted the copy.
	lastHeld time.Time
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
func (o *cacheOracle) sampleLocked(slot *serverSlot) map[simserver.ChunkID]mpmodel.Residency {
	history := &o.servers[slot.index]
	contents := o.s.fleet.server(slot).Contents()
	now := time.Now()
	for id := range contents {
		if history.copies[id] == nil {
			history.copies[id] = &copyHistory{}
		}
	}
	for id, c := range history.copies {
		// The disk of a stopped server keeps its chunks for the next process.
		isInMemory := contents[id].L1 && !history.stopped
		if contents[id].L2 || isInMemory {
			c.lastHeld = now
		}
	}
	return contents
}

func (o *cacheOracle) serverStopped(slot *serverSlot) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.sampleLocked(slot)
	o.servers[slot.index].stopped = true
}

// serverStarted records that a new process has registered.
func (o *cacheOracle) serverStarted(slot *serverSlot) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.servers[slot.index].stopped = false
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
	if o.servers[slot.index].stopped {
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
	remaining map[simserver.ChunkID]mpmodel.Residency) {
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
