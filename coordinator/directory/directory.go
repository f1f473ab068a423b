package directory

import (
	"sync"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/internal/prefixstore"
	"github.com/kvctrl/kvctrl/registry"
)

// MaxServers is how many MP servers can be registered. It is part of the state's rules, so it
// cannot differ between replicas.
const MaxServers = 10_000

// Directory holds the state. The zero value is empty and ready for use.
type Directory struct {
	// Table returns the options of a new table of placements. nil stands for the zero value.
	Table func() chunks.Options
	// Blend keeps an index for Fragments. It must be set before anything else, and so must BlendSize, which is the
	// chunk size of the index until the fleet has one; 0 for any.
	Blend     bool
	BlendSize int
	// Level returns the format level that the cluster writes; nil stands for the newest.
	Level func() int
	// OnLeftOut is called when keys with tags do not come into the log (Takes), with the reason; nil: nobody wants to
	// know.
	OnLeftOut func(f *chunks.Family, why string)

	mu sync.RWMutex
	state
	loads   uint64                 // counts restored snapshots
	dropped map[string]droppedNote // by server

	// rejections maps a server id to its most recent batch that exceeded a limit.
	rejections map[string]Rejection

	joined atomic.Uint64 // counts changes of Members
	noted  atomic.Uint64 // and of what is copied for servers

	table   atomic.Pointer[chunks.Table]
	members atomic.Pointer[Members]
	watch   atomic.Pointer[chunks.Watch]
	left    struct{ older, crowded atomic.Uint64 } // see LeftOut
	quiet   atomic.Pointer[map[uint64]bool]        // leases
	copying atomic.Pointer[copyings]

	// The following fields are local to this replica.
	prefixes        atomic.Pointer[prefixstore.Store]
	resolver        atomic.Pointer[prefixstore.Resolver]
	multiNode       atomic.Pointer[map[string]bool]       // see SetMultiNode
	enginesByServer atomic.Pointer[map[string][][]string] // see SetMultiNodeEngines
	deleteObservers atomic.Pointer[[]DeleteObserver]
	batchObserver   atomic.Pointer[BatchObserver]
	lastBatches     map[string]lastBatch // by server ID; guarded by mu
	tokenSenders    map[string]bool      // by server ID; guarded by mu
	greeted         map[string]uint64    // server ID -> registration ID, see recordGreeting; guarded by mu
	tokenless       map[string][]byte    // server ID -> a chunk hash, see recordTokenless; guarded by mu
}

// state is all but the table of placements.
type state struct {
	chunkSize    int64
	changes      Changes
	servers      list[string, Server]
	streams      list[string, Cursor]
	counts       Counts
	quotas       list[string, Quota]
	defaultQuota int64 // one more than it is; 0 for none
	positions    list[string, Position]
	pins         list[chunks.Name, Pin]
	leases       leases
	pinTable     pinTable
	once         []uint64
	contents     contents
	losses       list[Pool, Loss]
	healing      Healing
	jobs         jobTable
	tickets      Tickets

	awaitingContact restoreMark // see AwaitingContact
	prefixStoreOnly bool        // see DropGenerations
}

// Chunks returns the table of placements. Ask again for each request, because a restored
// snapshot replaces it.
func (d *Directory) Chunks() *chunks.Table {
	if t := d.table.Load(); t != nil {
		return t
	}
	d.table.CompareAndSwap(nil, chunks.New(d.TableOptions()))
	return d.table.Load()
}

// TableOptions returns the options of a new table of placements.
func (d *Directory) TableOptions() (o chunks.Options) {
	if d.Table != nil {
		o = d.Table()
	}
	o.Watch = &d.watch
	return o
}

// Registered is the result of Register.
type Registered struct {
	// Again: the server was registered before, and is now registered as it says.
	Again bool
	// Bound is the fleet's chunk size if the server has another one, which is why it was not
	// registered.
	Bound int64
	// Full: the server was not registered because of MaxServers, MaxRegistrationBytes or MaxChunkSize.
	Full bool
	// Late: it was not registered, because it has registered or left at a later time (After).
	Late bool
}

// mostLate is how long an entry can be on its way. What is further ahead of it comes from a clock that was wrong.
const mostLate registry.Micros = 3600e6

// After returns the time for a change of a server's registration: at, unless the server has registered or left later,
// since the clocks of replicas differ. Then it is just after that. So an entry with an earlier time was proposed
// without knowing of that change.
func (d *Directory) After(id string, at registry.Micros) registry.Micros {
	var last registry.Micros
	if s, registered := d.Server(id); registered {
		last = s.At
	} else if c, _ := find(d, &d.streams, id); c.Left {
		last = c.Since
	}
	if at < last && last-at < mostLate {
		return last + 1
	}
	return at
}

// Register adds a server, or replaces what is known of it. If it has a chunk size, that must
// be the fleet's, and becomes it if there is none yet; 0 stands for none. The same
// registration once more changes nothing.
func (d *Directory) Register(r Registration, chunkSize int64) Registered {
	d.mu.Lock()
	defer d.mu.Unlock()
	old, known := d.servers.get(r.ID)
	switch {
	case known && old.Lease == r.Lease:
		return Registered{Again: old.Again}
	case chunkSize != 0 && d.chunkSize != 0 && chunkSize != d.chunkSize:
		return Registered{Bound: d.chunkSize}
	case !d.registrationFits(r), d.chunkSize == 0 && !d.chunkSizeAllowed(chunkSize):
		return Registered{Full: true}
	}
	if chunkSize != 0 && chunkSize != d.chunkSize {
		d.setChunkSize(chunkSize)
	}
	if !known {
		d.changes.Registered++
		d.joined.Add(1)
	} else {
		d.changes.Again++
		d.dropNote(old)
	}
	if known && old.Unverified() {
		d.joined.Add(1)
	}
	d.awaitingContact = notRestored
	d.servers.set(r.ID, Server{Registration: r, Again: known})
	d.welcome(r.ID)
	return Registered{Again: known}
}

// Deregister removes a server if its registration has this lease, or any with 0, and reports
// whether it did. What it held in L1 is forgotten.
func (d *Directory) Deregister(id string, lease uint64, at registry.Micros) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	m, known := d.servers.get(id)
	switch {
	case known && (lease == 0 || m.Lease == lease):
		d.changes.Deregistered++
		d.joined.Add(1)
		d.dropNote(m)
		d.servers.remove(id)
	case known || lease != 0 || !d.speaks(id):
		return false
	}
	d.away(id, true, at)
	return known
}

// Expire removes the servers whose registrations have these leases, and hides what they and
// the given speakers hold in L1. A server that has registered or spoken again since it was
// judged stays. Then it forgets those who have been away for long, and ends the leases whose time is over.
func (d *Directory) Expire(leases []uint64, silent []Speaker, at registry.Micros) {
	d.endLeases(int64(at / 1e6))
	d.expirePinObjects(int64(at / 1e6))
	gone := make(map[uint64]bool, len(leases))
	for _, l := range leases {
		gone[l] = true
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	for s := range d.servers.each() {
		if gone[s.Lease] {
			d.changes.Expired++
			d.joined.Add(1)
			d.dropNote(s)
			d.away(s.ID, false, at)
			d.servers.remove(s.ID)
		}
	}
	for _, s := range silent {
		if c, ok := d.streams.get(s.Instance); ok && c.speaker() == s && !c.Silent && !d.servers.has(s.Instance) {
			d.away(s.Instance, false, at)
		}
	}
	for _, id := range d.forgotten(at) {
		d.drop(id)
	}
	d.pruneNotes()
}

// find returns a copy of what a list of the directory has.
func find[K comparable, V any](d *Directory, in *list[K, V], k K) (v V, ok bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if known, ok := in.get(k); ok {
		return *known, true
	}
	return v, false
}

// Server returns a registered server.
func (d *Directory) Server(id string) (Server, bool) { return find(d, &d.servers, id) }

// Version differs whenever the registered servers do, or what is copied for them.
type Version struct {
	Changes
	others uint64
}

// Version returns that of the fleet as it is now.
func (d *Directory) Version() Version {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return Version{d.changes, d.noted.Load()}
}

// State returns a copy of the fleet.
func (d *Directory) State() State {
	d.mu.RLock()
	s, servers := State{ChunkSize: d.chunkSize, Changes: d.changes}, d.servers.capture()
	d.mu.RUnlock()
	s.Servers = servers.all()
	return s
}
