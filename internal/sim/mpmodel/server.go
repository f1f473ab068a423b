package mpmodel

import (
	"slices"
	"time"
)

// Config has the settings of a server process. There are no defaults.
type Config struct {
	ID          string
	Incarnation int64
	// ChunkSize, HashAlgorithm and P2P only appear in the status.
	ChunkSize     int
	HashAlgorithm string
	P2P           bool
	// Engines are connected from the start. All have the same number of ranks.
	Engines []Engine
	// Shard identifies the part of a multi-node engine's KV data that this server holds.
	Shard int

	// ObjectBytes is the size of every object.
	ObjectBytes int64
	// L1Objects and L2Objects are the capacities of the tiers. 0 means no limit.
	L1Objects, L2Objects int
	// InitialL1Objects, unless it is 0, is the size of a lazily allocated L1 at the start (--l1-init-size-gb). L1 then
	// grows by L1Growth objects per second.
	InitialL1Objects int
	L1Growth         float64
	// Adapter is the type of the L2 adapter, or "" for a server without L2.
	Adapter string
	// SharedL2 makes the reports describe L2 as a shared pool. See also Server.ShareL2.
	SharedL2 bool
	// ReportsAbsentDeletes makes L2 report the deletion of an object that it lacks, as the s3 adapter does.
	ReportsAbsentDeletes bool
	// ReportsPresentStores makes L2 report the store of an object that it already has, as native adapters do.
	ReportsPresentStores bool
	// BufferOnly deletes stored chunks from L1 as soon as L2 has them, and never evicts from L1.
	BufferOnly bool
	// Watermark is the L1 usage at which eviction starts, and EvictionRatio the share of objects that it removes.
	Watermark, EvictionRatio float64
	// EvictionInterval is the time between checks of the watermark. If it is negative, the watermark is checked after
	// every store and load, and none is dropped.
	EvictionInterval time.Duration
	// Keep has the hashes of the chunks that are exempt from eviction.
	Keep map[string]bool
	// RetainLookups makes the copies that an engine's lookup fetches permanent.
	RetainLookups bool

	// Link is the bandwidth in bytes per second that the peers' prefetches from this server share. 0 means no limit.
	Link int64
	// LoadTimeout limits the transfer from one peer (--p2p-load-timeout).
	LoadTimeout time.Duration
	// PeerUnlockDelay is how long objects stay read-locked after a peer has fetched them.
	PeerUnlockDelay time.Duration

	// NoEvents disables event reporting, and NoTokenIDs omits token IDs from all store events.
	NoEvents, NoTokenIDs bool
	// OnChange, if set, is called after an object has been added to a tier or removed from it.
	OnChange func(Change)

	// RankByRank reports stores and lookups one rank after the other, as LMCache does. The events are the same without
	// it, but take fewer batches, and are cheaper to compress and to parse.
	RankByRank bool
}

// Change is the addition or removal of an object.
type Change struct {
	Object
	Tier      Tier
	Added     bool
	Temporary bool
}

// Counters count what has happened since the start of the process.
type Counters struct {
	Deletes         int // delete requests received
	SkippedKeys     int // keys that delete requests skipped because they were locked
	Prefetches      int // prefetch jobs accepted
	Fetches         int // objects whose load from L2 or from a peer has begun
	TemporaryCopies int // objects that lookups fetched as temporary copies
	Evicted         int // objects evicted from L1
	LostEvents      int // events whose report failed
	DroppedEvents   int // events that did not fit into the queue
	PeerTimeouts    int // P2P lookups that timed out because the peer had stopped
	LoadTimeouts    int // transfers from a peer that exceeded LoadTimeout
	// LongestStall is the longest time that a lookup or prefetch has waited for the prefetch thread.
	LongestStall time.Duration
}

// Server is the cache of one MP server process.
type Server struct {
	cfg          Config
	createdAt    time.Time
	now          time.Time // the latest time that any call has passed
	running      bool      // the process responds to its peers
	stopped      bool
	disconnected map[string]bool // by model

	l1, l2       *tier
	tiers        []*tier        // l1, followed by l2 if the server has an adapter
	staged       map[Object]int // object -> number of running loads that have reserved L1 memory for it
	stagedCount  int            // sum of the values in staged
	nextEviction time.Time
	failsDelete  func(Object) bool // see FailL2Deletes; may be nil
	storedAgain  map[Object]bool   // see StoredAgain

	peers        []attachedPeer // in the order of attachment
	registered   bool           // the last poll of the coordinator listed this server
	link         link
	threadFreeAt time.Time // when the prefetch thread will have worked off its timeouts

	jobs           map[string]*prefetchJob // by request ID, until a poll has returned the result
	runningJobs    []*prefetchJob
	hungJobs       []*prefetchJob // accepted while hangPrefetches was set, and not started yet
	hangPrefetches bool
	activeRequests int

	events   eventQueue
	counters Counters
	l1Flows  map[string]KeyFlow // by cache salt
}

// New returns a server with empty tiers. Its engines work at once, but it responds to peers only after Start.
func New(now time.Time, cfg Config) *Server {
	s := &Server{
		cfg:          cfg,
		createdAt:    now,
		now:          now,
		disconnected: map[string]bool{},
		l1:           newTier(L1, cfg.L1Objects, cfg.Keep),
		l2:           newTier(L2, cfg.L2Objects, cfg.Keep),
		staged:       map[Object]int{},
		nextEviction: now.Add(cfg.EvictionInterval),
		link:         link{rate: float64(cfg.Link), at: now},
		jobs:         map[string]*prefetchJob{},
		l1Flows:      map[string]KeyFlow{},
	}
	s.tiers = []*tier{s.l1}
	if cfg.Adapter != "" {
		s.tiers = append(s.tiers, s.l2)
	}
	return s
}

// Config returns the server's settings, which the caller must not change.
func (s *Server) Config() *Config { return &s.cfg }

// Counters returns the current counters.
func (s *Server) Counters() Counters { return s.counters }

// InheritL2 gives a new process the disk of its predecessor. Like LMCache, it does not announce the contents.
func (s *Server) InheritL2(old *Server) { s.l2.copyFrom(old.l2) }

// ShareL2 makes a server that has an adapter use the L2 of another. The two must not be used concurrently.
func (s *Server) ShareL2(other *Server) {
	s.l2 = other.l2
	s.tiers[1] = other.l2
}

// FailL2Deletes makes delete requests leave the L2 objects for which fails returns true. As in LMCache, the response
// still counts them as deleted.
func (s *Server) FailL2Deletes(fails func(Object) bool) { s.failsDelete = fails }

// Start makes the server respond to its peers.
func (s *Server) Start() { s.running = true }

// Stop ends the process. Its L1 and its unfinished transfers to peers are lost. Queued events can still be taken.
func (s *Server) Stop(now time.Time) {
	s.Advance(now)
	s.link.cut(s.now)
	s.running = false
	s.stopped = true
}

// Engine returns the engine of a model, whether or not it is connected.
func (s *Server) Engine(model string) (engine Engine, ok bool) {
	i := slices.IndexFunc(s.cfg.Engines, func(e Engine) bool { return e.Model == model })
	if i < 0 {
		return Engine{}, false
	}
	return s.cfg.Engines[i], true
}

// SetConnected connects or disconnects the engine of a model. Without the engine, the server rejects prefetches of the
// model, but keeps its chunks and serves them to peers.
func (s *Server) SetConnected(model string, connected bool) { s.disconnected[model] = !connected }

// Connected reports whether an engine of the model is connected.
func (s *Server) Connected(model string) bool {
	_, ok := s.Engine(model)
	return ok && !s.disconnected[model]
}
