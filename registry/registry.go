package registry

import (
	"cmp"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/registry/index"
)

// Registry is the replicated state of the cache controller. See the package comment for the concurrency rules.
type Registry struct {
	opts Options
	idx  *index.Index[*stream]

	// mu guards everything below. The writer holds it for the whole of a change,
	// so that counts, lists and digests are those of a moment between two changes.
	// Search, P2PLookup and Registered never take it.
	mu sync.RWMutex

	// state holds the scalar fields of the State; the lists are in the fields below. Its Time follows the leaders'
	// clocks (see advanceTime). Its LastNumber numbers instances, workers, streams and operations in order of creation,
	// and numbers are never reused.
	state     State
	clock     atomicMicros // copy of state.Time, for lock-free readers
	instances []*instance  // by number
	byID      map[string]*instance
	names     sync.Map // the keys of byID, for readers without the lock
	workers   map[WorkerRef]*worker
	byAddress addressIndex
	unscoped  atomic.Int64 // number of workers that do not separate scopes, for readers without the lock

	events   eventLog
	marks    markTable
	members  atomic.Pointer[[]Member] // sorted by node ID; copy-on-write, so readers never wait
	sessions map[SessionID]SessionState
	departed []Departed // oldest first

	instanceSlots, workerSlots, streamSlots slotAllocator

	syncs SyncStats // local, not replicated

	searches sync.Pool
}

// New makes an empty registry. It panics when opts does not validate.
func New(opts Options) *Registry {
	if err := opts.Validate(); err != nil {
		panic("bug: registry options: " + err.Error())
	}
	indexOpts := index.Options{Shards: opts.Shards}
	if opts.Memory != nil {
		indexOpts.Memory = opts.Memory()
	}
	r := &Registry{
		opts:      opts.withDefaults(),
		idx:       index.New[*stream](indexOpts),
		state:     State{Level: Level1},
		byID:      make(map[string]*instance),
		workers:   make(map[WorkerRef]*worker),
		byAddress: addressIndex{},
		sessions:  make(map[SessionID]SessionState),
	}
	r.events.byID = make(map[string]*EventEntry)
	r.events.latestRoutine = make(map[routineResult]*EventEntry)
	r.marks.byWorker = make(map[WorkerRef][]*markSet)
	r.members.Store(new([]Member))
	r.searches.New = func() any { return &Search{reg: r} }
	return r
}

// advanceTime sets the registry's time, which drives the retention of operations and sessions, from a leader's clock.
// It follows the clock backward immediately, but forward only in steps of MaxTick. A wrong clock or a long suspension
// thus does not make recent operations look old. While the time catches up, it advances faster than real time, so these
// steps do not count toward the age of a session.
func (r *Registry) advanceTime(at Micros) {
	if limit := r.state.Time + MaxTick; r.state.Time != 0 && at > limit {
		if at > limit+MaxTick {
			r.shiftSessions(MaxTick)
		}
		at = limit
	}
	r.state.Time = at
	r.clock.store(at)
}

// nextNumber allocates the next object number, which records creation order.
func (r *Registry) nextNumber() uint64 {
	r.state.LastNumber++
	return r.state.LastNumber
}

// Sweep removes the stale index entries of dropped holders from up to the given number of index slots. It changes no
// query result and no digest.
func (r *Registry) Sweep(slots int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.idx.Sweep(slots)
}

// Limits and periods that no option changes.
const (
	// DefaultSuspectAfter is three to six times the usual heartbeat period.
	DefaultSuspectAfter Micros = 60 * second
	// DefaultSyncTimeout is LMCache's full_sync_timeout_s.
	DefaultSyncTimeout Micros = 300 * second

	// MaxSyncBatches is the largest batch count of a full sync: at LMCache's 2 000
	// keys a batch, two thousand million keys.
	MaxSyncBatches = 1 << 20
	// MaxMissingListed bounds the list in a SyncStatus. A worker sends the listed
	// batches again and asks again, so a longer list would save nothing.
	MaxMissingListed = 1024

	// MaxTick is the most that one liveness report or no-op entry advances the registry's time. With one every 5 s, a
	// clock that is a day ahead needs two hours to advance the time by a day.
	MaxTick = 60 * second

	second Micros = 1_000_000
	hour   Micros = 3600 * second
)

const (
	eventMaxAge   = 24 * hour // age at which a finished event is dropped
	sessionMaxAge = hour      // silence after which a batch session is forgotten
)

// Options bound what a registry keeps. The zero value of each field means its
// default.
//
// Determinism: all but SyncThreshold, Shards and Memory decide what Apply does, so they must be equal
// on every replica. kvctrld leaves them at their defaults; tests set them small.
type Options struct {
	MaxEvents     int // finished events kept (10 000)
	MaxOpenEvents int // events open at a time (4 096); more are refused

	// ConfirmWithin is how long a finished move waits for its destination's events before
	// it is called unconfirmed (30 s).
	ConfirmWithin Micros

	MaxSessions int // batch sessions remembered (1 024); the least recently used is evicted

	MaxWorkers   int // workers registered at a time (65 536)
	MaxRanks     int // workers of one instance (1 024)
	MaxLocations int // streams of one worker (64)

	// MaxSyncEvicts bounds the keys evicted during one full sync that are
	// remembered until it ends (262 144, about 10 MB). Beyond it the sync fails.
	MaxSyncEvicts int

	// SyncThreshold is LMCache's full_sync_completion_threshold (0.8): the fraction of concurrent full syncs that
	// must complete before the remaining workers may leave freeze mode. It affects only queries.
	SyncThreshold float64

	Shards int // number of shards of the chunk index, a power of two (256)

	// Memory gives each registry the memory for its index's large tables; nil means Go's
	// heap.
	Memory func() index.Memory
}

func (o Options) withDefaults() Options {
	o.MaxEvents = cmp.Or(o.MaxEvents, 10_000)
	o.MaxOpenEvents = cmp.Or(o.MaxOpenEvents, 4096)
	o.ConfirmWithin = cmp.Or(o.ConfirmWithin, 30*second)
	o.MaxSessions = cmp.Or(o.MaxSessions, 1024)
	o.MaxWorkers = cmp.Or(o.MaxWorkers, 1<<16)
	o.MaxRanks = cmp.Or(o.MaxRanks, 1024)
	o.MaxLocations = cmp.Or(o.MaxLocations, 64)
	o.MaxSyncEvicts = cmp.Or(o.MaxSyncEvicts, 1<<18)
	o.SyncThreshold = cmp.Or(o.SyncThreshold, 0.8)
	return o
}

// Validate returns an error if a value is out of bounds.
func (o Options) Validate() error {
	if least := min(o.MaxEvents, o.MaxOpenEvents, int(o.ConfirmWithin), o.MaxSessions,
		o.MaxWorkers, o.MaxRanks, o.MaxLocations, o.MaxSyncEvicts); least < 0 {
		return fmt.Errorf("a bound is %d: it must be at least 1, or 0 for the default", least)
	}
	if o.SyncThreshold < 0 || o.SyncThreshold > 1 {
		return fmt.Errorf("SyncThreshold is %g: it must be from 0 to 1", o.SyncThreshold)
	}
	return index.Options{Shards: o.Shards}.Validate()
}
