package plan

import (
	"bytes"
	"math/bits"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/evidence"
)

// Chunk names a chunk with all of its ranks and object groups. The hash alone is not enough, because models and
// tenants that share a prompt have the same hashes.
type Chunk struct {
	Namespace chunks.Namespace
	Hash      string // raw bytes
}

// Copy identifies one server's L1 copy of a chunk.
type Copy struct {
	Server string
	Chunk
}

// Watch subscribes to the L1 events about some chunks until it is cancelled. Polling the directory would miss a
// temporary copy that is deleted and fetched again between two polls.
//
// A watch takes effect before the following actions of the same step. Events do not wake the planner: the driver
// delivers them right before the next other observation.
type Watch struct {
	// Server is the one server of interest, or empty for all servers.
	Server string
	// Chunks must not be modified while the watch runs.
	Chunks map[Chunk]bool
	// Accesses also subscribes to access events and to the position of the event stream. It requires Server.
	Accesses bool
	// L2Deletes also subscribes to the deletes in L2.
	L2Deletes bool
	// Reports subscribes to the arrival of reports, whichever chunks they name.
	Reports bool
}

// Report is the latest report of one server.
type Report struct {
	Server string
	evidence.Report
}

// Events holds what a Watch has seen since its previous Events. Each list is in order of first occurrence and has no
// duplicates, which bounds its length.
type Events struct {
	Watch *Watch
	// Deleted lists the copies of which a key was deleted.
	Deleted []Copy
	// Repaired lists the copies that an index repair has added to the directory without a store event.
	Repaired []Copy
	// Accessed lists the keys that access events have named.
	Accessed []chunks.Key
	// Stream is the state of the server's event stream after the last batch. It is nil if no batch has arrived.
	Stream *directory.StreamState
	// Reports lists the servers that have reported.
	Reports []Report
}

// Collector gathers the Events of one Watch. A driver passes it to Directory.ObserveDeletes.
//
// Concurrency: all methods may be called from any goroutine.
type Collector struct {
	watch *Watch
	now   func() time.Time

	mu                sync.Mutex
	events            Events
	deleted, repaired map[Copy]bool
	accessed          map[chunks.Name]bool
	reported          map[string]int // server ID -> index in events.Reports
}

var (
	_ directory.RepairObserver = (*Collector)(nil)
	_ directory.StreamObserver = (*Collector)(nil)
)

// NewCollector returns a collector for a watch. now reads the clock that the planner's steps use.
func NewCollector(w *Watch, now func() time.Time) *Collector {
	return &Collector{
		watch: w, now: now, deleted: map[Copy]bool{}, repaired: map[Copy]bool{},
		accessed: map[chunks.Name]bool{}, reported: map[string]int{},
	}
}

// Take returns the events that were collected since the previous call, and whether there are any.
func (c *Collector) Take() (events Events, found bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.deleted)+len(c.repaired)+len(c.reported) == 0 && c.events.Stream == nil {
		return Events{}, false
	}
	events = c.events
	c.events = Events{}
	events.Watch = c.watch
	clear(c.deleted)
	clear(c.repaired)
	clear(c.accessed)
	clear(c.reported)
	return events, true
}

// Observes implements directory.DeleteObserver.
func (c *Collector) Observes(server string) bool {
	return c.watch.Server == "" || c.watch.Server == server
}

// Deleted implements directory.DeleteObserver.
func (c *Collector) Deleted(server string, space chunks.Namespace, hash []byte) {
	c.record(&c.events.Deleted, c.deleted, server, space, hash)
}

// Repaired implements directory.RepairObserver.
func (c *Collector) Repaired(server string, space chunks.Namespace, hash []byte) {
	c.record(&c.events.Repaired, c.repaired, server, space, hash)
}

func (c *Collector) record(list *[]Copy, listed map[Copy]bool, server string, space chunks.Namespace, hash []byte) {
	if !c.watch.Chunks[Chunk{Namespace: space, Hash: string(hash)}] {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if held := (Copy{Server: server, Namespace: space, Hash: string(hash)}); !listed[held] {
		listed[held] = true
		*list = append(*list, held)
	}
}

// BatchApplied implements directory.StreamObserver.
func (c *Collector) BatchApplied(b *directory.Batch, stream directory.StreamState) {
	if c.watch.Reports {
		c.recordReport(b)
	}
	if c.watch.L2Deletes && b.Type == directory.Delete && b.Tier == chunks.L2 {
		for key := range chunks.Keys(b.Families, b.Runs) {
			c.Deleted(b.Instance, key.Namespace(), key.Hash)
		}
	}
	if !c.watch.Accesses {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.events.Stream = new(stream)
	if b.Type != directory.Access || b.Tier != chunks.L1 {
		return
	}
	for _, run := range b.Runs {
		family := &b.Families[run.Family]
		for hash := range slices.Chunk(run.Hashes, family.Width) {
			if !c.watch.Chunks[Chunk{Namespace: family.Namespace(), Hash: string(hash)}] {
				continue
			}
			for _, key := range AppendKeys(nil, *family, bytes.Clone(hash), run.Ranks) {
				if !c.accessed[key.Name()] {
					c.accessed[key.Name()] = true
					c.events.Accessed = append(c.events.Accessed, key)
				}
			}
		}
	}
}

func (c *Collector) recordReport(b *directory.Batch) {
	report := Report{Server: b.Instance, Sent: b.Sent, Arrived: c.now()}
	c.mu.Lock()
	defer c.mu.Unlock()
	if i, listed := c.reported[b.Instance]; listed {
		c.events.Reports[i] = report
		return
	}
	c.reported[b.Instance] = len(c.events.Reports)
	c.events.Reports = append(c.events.Reports, report)
}

// AppendKeys appends one key of the given family and chunk hash for each bit that is set in ranks.
func AppendKeys(keys []chunks.Key, family chunks.Family, hash []byte, ranks uint16) []chunks.Key {
	for ; ranks != 0; ranks &= ranks - 1 {
		keys = append(keys, family.Key(hash, chunks.JoinRank(family.Ranks, bits.TrailingZeros16(ranks))))
	}
	return keys
}
