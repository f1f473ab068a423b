package feed

import (
	"context"
	"errors"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/prefixstore"
	"github.com/kvctrl/kvctrl/routers"
)

// ErrFollowed is returned by Follow and FollowPlacements if the directory already has a subscriber.
var ErrFollowed = errors.New("the coordinator plane already has a follower")

const (
	// maxUpdateSize is the number of chunks that the subscriber receives in one call.
	maxUpdateSize = 256
	// rescanStride is the number of chunks that a rescan visits between two checks for new changes.
	rescanStride = 1024
	// rescanBackoffFactor is the pause after a rescan, as a multiple of its duration. Rescans thus use at most
	// a fifth of one core.
	rescanBackoffFactor = 4
	// minPruneThreshold is the number of namespaces below which empty namespaces are kept.
	minPruneThreshold = 64
)

// FollowPlacements implements routers.LazySource. A directory supports one subscriber at a time. A chunk is
// reported once the prefix store has resolved its parent, which the store's Serve method does in the background.
//
// Errors: ErrFollowed.
func (f *Feed) FollowPlacements(ctx context.Context, update func([]routers.Chunk)) error {
	return f.subscribe(ctx, update, func() {})
}

// Follow implements routers.Source. It is like FollowPlacements, but loads the token IDs of each chunk, and
// resolves parents itself, so the prefix store's Serve method need not run.
//
// Errors: ErrFollowed.
func (f *Feed) Follow(ctx context.Context, update func([]routers.Chunk)) error {
	withTokenIDs := func(batch []routers.Chunk) {
		for i := range batch {
			c := &batch[i]
			if len(c.Copies) == 0 {
				continue
			}
			var ok bool
			if c.Text, ok = f.TokenIDs(c.ChunkID); !ok {
				c.Copies = nil
			}
			c.NumTokens = 0
		}
		update(batch)
	}
	return f.subscribe(ctx, withTokenIDs, func() { f.directory.Prefixes().ResolveOrphans(ctx) })
}

// subscribe runs a subscription until ctx ends. It calls onWake before it processes changes.
func (f *Feed) subscribe(ctx context.Context, update func([]routers.Chunk), onWake func()) error {
	watch := chunks.NewWatch()
	if !f.directory.Watch(watch) {
		return ErrFollowed
	}
	defer f.directory.Unwatch()
	store := f.directory.Prefixes()
	s := &subscription{
		feed: f, store: store, deliver: update, placementWatch: watch, storeWatch: store.Watch(watch.Wake),
		namespaces: map[chunks.Space]*namespace{}, copies: newCopyBuilder(),
	}
	defer s.storeWatch.Close()

	for ctx.Err() == nil {
		onWake()
		s.processChanges()
		s.pruneNamespaces()
		var backoffOver <-chan time.Time
		if s.needsRescan {
			backoff := time.Until(s.nextRescan)
			if backoff <= 0 {
				s.rescan(ctx)
				continue
			}
			backoffOver = time.After(backoff)
		}
		select {
		case <-ctx.Done():
		case <-watch.Changed():
		case <-backoffOver:
		}
	}
	return nil
}

// subscription keeps one subscriber in sync with the directory. It is level-triggered: a notification only
// names a chunk to reconcile, and reconcile compares the chunk's current state with what was published.
//
// Concurrency: the goroutine that calls subscribe owns all fields.
type subscription struct {
	feed           *Feed
	store          *prefixstore.Store
	placementWatch *chunks.Watch        // chunks that were stored or deleted
	storeWatch     *prefixstore.Watcher // chunks whose token IDs or parent became known

	// The inputs that affect many chunks at once. A change to any of them requires a rescan.
	table        *chunks.Table
	tableVersion uint64 // Table.Dimmed
	members      *directory.Members
	generation   int // incremented when one of these inputs changes

	needsRescan bool
	nextRescan  time.Time // earliest start
	// hasUnresolved is set if a chunk lacked token IDs or a parent since the last rescan began. While it is
	// false, no chunk waits for the prefix store.
	hasUnresolved bool

	namespaces     map[chunks.Space]*namespace
	pruneThreshold int // number of namespaces above which the empty ones are deleted

	deliver     func([]routers.Chunk)
	outbox      []routers.Chunk // updates that are not delivered yet
	deliverTime time.Duration   // total time spent in deliver

	// Scratch buffers.
	touched chunks.Touched
	chain   []chunkState
	holders [1][]chunks.Whole
	copies  *copyBuilder
}

// processChanges reconciles the chunks that changed since the last call, and sets needsRescan if the changes
// cannot be enumerated.
func (s *subscription) processChanges() {
	s.refreshInputs()
	s.placementWatch.Take(&s.touched)
	resolved, overflow := s.storeWatch.Take()
	if s.feed.tokenIDsLost.Swap(false) || s.touched.All || overflow {
		s.needsRescan = true
	}
	for family, hashes := range s.touched.Each() {
		if ns := s.namespaceOf(&family); ns != nil {
			for ; len(hashes) >= family.Width; hashes = hashes[family.Width:] {
				s.reconcile(ns, string(hashes[:family.Width]))
			}
		}
	}
	if s.hasUnresolved {
		s.reconcileResolved(resolved)
	}
	s.flush()
}

func (s *subscription) refreshInputs() {
	table, members := s.feed.directory.Chunks(), s.feed.directory.Members()
	if version := table.Dimmed(); table != s.table || version != s.tableVersion || members != s.members {
		s.table, s.tableVersion, s.members = table, version, members
		s.generation++
		s.needsRescan = true
		s.copies.setMembers(members)
	}
}

// reconcileResolved reconciles chunks whose token IDs or parent became known, in each namespace that has them.
func (s *subscription) reconcileResolved(hashes []string) {
	var families []chunks.Family
	for _, hash := range hashes {
		var complete bool
		if families, complete = s.table.FamiliesWith([]byte(hash), families[:0]); !complete {
			s.needsRescan = true
			return
		}
		for i := range families {
			if ns := s.namespaceOf(&families[i]); ns != nil && !ns.isPublished(hash) {
				s.reconcile(ns, hash)
			}
		}
	}
}

// rescan reconciles every chunk that is published or cached. It streams its results, and processes new changes
// as it goes, so neither its memory nor the delay of changes grows with the directory.
func (s *subscription) rescan(ctx context.Context) {
	start, deliverTimeAtStart := time.Now(), s.deliverTime
	s.needsRescan, s.hasUnresolved = false, false
	s.reconcileAll(ctx)
	s.flush()
	busy := time.Since(start) - (s.deliverTime - deliverTimeAtStart)
	s.nextRescan = time.Now().Add(rescanBackoffFactor * busy)
}

func (s *subscription) reconcileAll(ctx context.Context) {
	table, visited := s.table, 0
	// proceed returns false if the rescan must stop. A replaced table has already scheduled another rescan.
	proceed := func() bool {
		visited++
		if visited%rescanStride != 0 {
			return true
		}
		s.processChanges()
		return ctx.Err() == nil && s.table == table
	}
	for _, ns := range s.namespaces {
		for hash := range ns.trackedHashes() {
			if s.reconcile(ns, hash); !proceed() {
				return
			}
		}
	}
	for family, hash := range table.Rows() {
		if ns := s.namespaceOf(family); ns != nil && !ns.isPublished(string(hash)) {
			s.reconcile(ns, string(hash))
		}
		if !proceed() {
			return
		}
	}
}

// namespaceOf returns the namespace of a family's chunks, or nil if such chunks are never published.
func (s *subscription) namespaceOf(family *chunks.Family) *namespace {
	space := family.Space()
	ns := s.namespaces[space]
	if ns == nil && hasOnlyKnownTags(space.Tags) {
		ns = newNamespace(space)
		s.namespaces[space] = ns
	}
	return ns
}

// pruneNamespaces deletes the empty namespaces once the number of namespaces has doubled. It must not be
// called during a rescan.
func (s *subscription) pruneNamespaces() {
	if len(s.namespaces) <= max(s.pruneThreshold, minPruneThreshold) {
		return
	}
	for space, ns := range s.namespaces {
		if ns.isEmpty() {
			delete(s.namespaces, space)
		}
	}
	s.pruneThreshold = 2 * len(s.namespaces)
}

func (s *subscription) enqueue(c routers.Chunk) {
	if s.outbox = append(s.outbox, c); len(s.outbox) >= maxUpdateSize {
		s.flush()
	}
}

func (s *subscription) flush() {
	if len(s.outbox) == 0 {
		return
	}
	start := time.Now()
	s.deliver(s.outbox)
	s.deliverTime += time.Since(start)
	clear(s.outbox)
	s.outbox = s.outbox[:0]
}
