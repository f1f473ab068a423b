package feed

import (
	"context"
	"errors"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// ErrFollowed is returned by FollowPlacements if the directory already has a subscriber.
var ErrFollowed = errors.New("the coordinator plane already has a follower")

const (
	// maxChunksPerUpdate is the maximum number of chunks that the subscriber receives in one call.
	maxChunksPerUpdate = 256
	// rescanChangeCheckInterval is the number of chunks that a rescan of the directory visits between two checks for
	// new changes and for cancellation.
	rescanChangeCheckInterval = 1024
	// rescanBackoffFactor is the pause after a rescan, as a multiple of its duration. Rescans thus use at most
	// a fifth of one core.
	rescanBackoffFactor = 4
	// minNamespacesToPrune is the number of namespaces up to which pruneNamespaces deletes nothing.
	minNamespacesToPrune = 64
)

// FollowPlacements implements routers.Source. It calls update with the copies of all cached chunks, and then with
// every change, until ctx ends. A chunk without copies is a retraction. update must not retain the slice. A directory
// supports one subscriber at a time.
//
// A chunk is reported once the prefix store has resolved its parent, which the store's Serve method does in the
// background.
//
// Errors: ErrFollowed.
func (f *Feed) FollowPlacements(ctx context.Context, update func([]routers.Chunk)) error {
	watch := chunks.NewWatch()
	if !f.directory.Watch(watch) {
		return ErrFollowed
	}
	defer f.directory.Unwatch()
	s := &subscription{
		feed: f, deliver: update, placementWatch: watch, storeWatch: f.directory.Prefixes().Watch(watch.Wake),
		namespaces: map[chunks.Namespace]*namespace{}, published: newPublishedChunks(),
		copies: newCopyBuilder(f.directory.Attached()),
	}
	defer s.close()

	for ctx.Err() == nil {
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
		case <-s.enginesChanged:
		case <-backoffOver:
		}
	}
	return nil
}

// subscription keeps one subscriber's view of the cached chunks in sync with the directory. It is level-triggered: a
// notification only names a chunk, and reconcile publishes the chunk's current state if that differs from the published
// state. If the changed chunks cannot be enumerated, a rescan reconciles all chunks.
//
// Concurrency: the goroutine that calls FollowPlacements owns all fields.
type subscription struct {
	// feed is the Feed that was subscribed to.
	feed *Feed
	// placementWatch collects the chunks that were stored or deleted.
	placementWatch *chunks.Watch
	// storeWatch collects the chunks whose token IDs or parent became known, and looks up chunks in the prefix store.
	storeWatch *prefixstore.Watcher

	// table is the directory's chunk table as of the last requestRescanIfStale. Installing a snapshot replaces it.
	table *chunks.Table
	// tableVersion is table.VisibilityVersion as of the last requestRescanIfStale.
	tableVersion uint64
	// members is the summary of the registered servers as of the last requestRescanIfStale.
	members *directory.Members
	// enginesVersion and enginesChanged are the results of attached.Table.Version in the last requestRescanIfStale.
	enginesVersion uint64
	enginesChanged <-chan struct{}
	// generation is incremented when table, members or a version changes. It invalidates the namespaces' cached
	// layouts.
	generation int

	// needsRescan is true if all chunks must be reconciled, because the changed ones are not known.
	needsRescan bool
	// nextRescan is the earliest time at which the next rescan may start.
	nextRescan time.Time
	// hasUnresolved is set if a chunk lacked token IDs or a parent since the last rescan began. While it is
	// false, no chunk waits for the prefix store.
	hasUnresolved bool

	// namespaces holds the published state for each combination of model, cache salt and tags.
	namespaces map[chunks.Namespace]*namespace
	// byScope holds the same namespaces by their scope. The scopes of deleted ones are nil, and listed in freeScopes.
	byScope    []*namespace
	freeScopes []uint32
	// published holds the checksum of each published chunk's copies.
	published *publishedChunks
	// pruneThreshold is the number of namespaces above which pruneNamespaces deletes the empty ones.
	pruneThreshold int

	// deliver is the subscriber's callback.
	deliver func([]routers.Chunk)
	// outbox holds the chunk updates that have not been passed to deliver yet.
	outbox []routers.Chunk
	// deliverTime is the total time spent in deliver, which does not count toward the pause after a rescan.
	deliverTime time.Duration

	// touched is a reusable buffer for the changes from placementWatch.
	touched chunks.Touched
	// chain is a reusable buffer for the states of a chunk and its ancestors in reconcile.
	chain []chunkState
	// holders is a reusable buffer for the result of findHolders.
	holders [1][]chunks.CompleteGroups
	// copies converts the holders of a chunk into the copies to publish.
	copies *copyBuilder
}

// close releases the nodes of the published chunks, and stops watching the prefix store.
func (s *subscription) close() {
	for key := range s.published.all() {
		s.storeWatch.ReleaseID(key.node)
	}
	s.storeWatch.Close()
}

// processChanges sends the subscriber the current state of the chunks that were stored or deleted since the last call,
// or whose token IDs or parent have become known. It sets needsRescan, which requests a comparison of all chunks, if
// too many changes were queued, if the token IDs of a published chunk are missing, or if the chunk table, its
// visibility version or the set of servers has changed.
func (s *subscription) processChanges() {
	s.requestRescanIfStale()
	s.placementWatch.Take(&s.touched)
	resolved, overflow := s.storeWatch.Take()
	if s.feed.tokenIDsLost.Swap(false) || s.touched.All || overflow {
		s.needsRescan = true
	}
	for family, hashes := range s.touched.Each() {
		if ns := s.getOrCreateNamespace(&family); ns != nil {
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

// requestRescanIfStale sets needsRescan, which requests a comparison of all chunks with their published state, after a
// change that can affect any number of chunks: the directory's chunk table was replaced, or the table's
// VisibilityVersion, the registered servers or their engines have changed. It then also stores the current values, and
// invalidates the cached engine layouts and the cached result of the copyBuilder.
func (s *subscription) requestRescanIfStale() {
	table := s.feed.directory.Chunks()
	members := s.feed.directory.Members()
	version := table.VisibilityVersion()
	enginesVersion, enginesChanged := s.feed.directory.Attached().Version()
	s.enginesChanged = enginesChanged
	if table != s.table || version != s.tableVersion || members != s.members || enginesVersion != s.enginesVersion {
		s.enginesVersion = enginesVersion
		s.table = table
		s.tableVersion = version
		s.members = members
		s.generation++
		s.needsRescan = true
		s.copies.setMembers(members)
	}
}

// reconcileResolved queues updates for the subscriber for chunks whose token IDs or parent have just become known. It
// handles each hash in every namespace (combination of model, cache salt and tags) in which the chunk is cached but not
// yet published. If the table cannot enumerate those namespaces, it stops and sets needsRescan, which requests a
// comparison of all chunks.
func (s *subscription) reconcileResolved(hashes []string) {
	var families []chunks.Family
	for _, hash := range hashes {
		var complete bool
		families, complete = s.table.FamiliesWith([]byte(hash), families[:0])
		if !complete {
			s.needsRescan = true
			return
		}
		for i := range families {
			s.reconcileUnpublished(s.getOrCreateNamespace(&families[i]), []byte(hash))
		}
	}
}

// reconcileUnpublished calls reconcile unless the chunk is published or ns is nil.
func (s *subscription) reconcileUnpublished(ns *namespace, hash []byte) {
	if ns != nil && !s.isPublished(ns, s.storeWatch.IDOf(hash)) {
		s.reconcile(ns, string(hash))
	}
}

// rescan compares every published or cached chunk with the directory, and sends the differences to the subscriber. It
// first clears needsRescan and hasUnresolved, and finally sets nextRescan so that rescans use at most a fifth of one
// core. It streams its results and processes new changes as it goes, so neither its memory nor the delay of changes
// grows with the directory. It stops early if ctx ends or the chunk table is replaced.
func (s *subscription) rescan(ctx context.Context) {
	start := time.Now()
	deliverTimeAtStart := s.deliverTime
	s.needsRescan = false
	s.hasUnresolved = false
	s.reconcileAll(ctx)
	s.flush()
	busy := time.Since(start) - (s.deliverTime - deliverTimeAtStart)
	s.nextRescan = time.Now().Add(rescanBackoffFactor * busy)
}

// reconcileAll queues an update for the subscriber for every chunk whose current state differs from its published
// state. It first visits the chunks for which the subscription holds state, and then the unpublished chunks in the
// directory's table. After every rescanChangeCheckInterval chunks it processes new changes, and stops early if ctx has
// ended or the table was replaced.
func (s *subscription) reconcileAll(ctx context.Context) {
	table := s.table
	visited := 0
	// proceed returns false if the rescan must stop. A replaced table has already scheduled another rescan.
	proceed := func() bool {
		visited++
		if visited%rescanChangeCheckInterval != 0 {
			return true
		}
		s.processChanges()
		return ctx.Err() == nil && s.table == table
	}
	for _, ns := range s.namespaces {
		for hash := range ns.hybrid {
			s.reconcileUnpublished(ns, []byte(hash))
			if !proceed() {
				return
			}
		}
	}
	for key := range s.published.all() {
		s.reconcile(s.byScope[key.scope], s.storeWatch.HashOf(key.node))
		if !proceed() {
			return
		}
	}
	for family, hash := range table.Rows() {
		s.reconcileUnpublished(s.getOrCreateNamespace(family), hash)
		if !proceed() {
			return
		}
	}
}

// getOrCreateNamespace returns the namespace for a family's model, cache salt and tags, and creates it if necessary. It
// returns nil if the family has a client-defined tag, because such chunks are never published.
func (s *subscription) getOrCreateNamespace(family *chunks.Family) *namespace {
	space := family.Namespace()
	space.Tags = space.Tags.WithoutSuffix()
	ns := s.namespaces[space]
	if ns == nil && hasPublishableTags(space.Tags) {
		if len(s.freeScopes) == 0 {
			s.freeScopes = append(s.freeScopes, uint32(len(s.byScope)))
			s.byScope = append(s.byScope, nil)
		}
		last := len(s.freeScopes) - 1
		ns = newNamespace(space, s.freeScopes[last])
		s.freeScopes = s.freeScopes[:last]
		s.namespaces[space] = ns
		s.byScope[ns.scope] = ns
	}
	if ns != nil {
		engines := s.feed.directory.Attached()
		ns.refreshLayouts(s.table, engines, s.generation)
		ns.addSuffix(s.table, engines, family.Tags.Suffix())
	}
	return ns
}

// pruneNamespaces deletes the empty namespaces if the number of namespaces exceeds minNamespacesToPrune and has more
// than doubled since the last pruning. It must not be called during a rescan.
func (s *subscription) pruneNamespaces() {
	if len(s.namespaces) <= max(s.pruneThreshold, minNamespacesToPrune) {
		return
	}
	for space, ns := range s.namespaces {
		if ns.isEmpty() {
			delete(s.namespaces, space)
			s.byScope[ns.scope] = nil
			s.freeScopes = append(s.freeScopes, ns.scope)
		}
	}
	s.pruneThreshold = 2 * len(s.namespaces)
}

// enqueue adds a chunk update to the outbox, and delivers the outbox once it holds maxChunksPerUpdate updates.
func (s *subscription) enqueue(c routers.Chunk) {
	s.outbox = append(s.outbox, c)
	if len(s.outbox) >= maxChunksPerUpdate {
		s.flush()
	}
}

// flush passes the updates in the outbox to the subscriber, if there are any, and empties the outbox. It blocks until
// the subscriber returns, and adds that time to deliverTime.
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
