package feed

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// subscriber records the latest update of each published chunk.
type subscriber struct {
	t      testing.TB
	mu     sync.Mutex
	chunks map[routers.ChunkID]routers.Chunk
}

func (s *subscriber) update(batch []routers.Chunk) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range batch {
		if len(c.Copies) > 0 {
			s.chunks[c.ChunkID] = c
			continue
		}
		if _, published := s.chunks[c.ChunkID]; !published {
			s.t.Errorf("got a removal of chunk %x, which is not published", c.Hash)
		}
		delete(s.chunks, c.ChunkID)
	}
}

func (s *subscriber) snapshot() map[routers.ChunkID]routers.Chunk {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.chunks)
}

// awaitLen waits until the given number of chunks is published.
func (s *subscriber) awaitLen(want int) {
	s.t.Helper()
	for deadline := time.Now().Add(testTimeout); len(s.snapshot()) != want; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			s.t.Fatalf("got %d published chunks, want %d", len(s.snapshot()), want)
		}
	}
}

// withTokenIDs returns a variant of FollowPlacements that loads the token IDs of each chunk. It also resolves parents,
// as the prefix store's Serve method does in a replica.
func withTokenIDs(feed *Feed) func(context.Context, func([]routers.Chunk)) error {
	return func(ctx context.Context, update func([]routers.Chunk)) error {
		ctx, cancel := context.WithCancel(ctx)
		var resolver sync.WaitGroup
		defer resolver.Wait()
		defer cancel()
		feed.directory.Prefixes().ResolveOrphans(ctx)
		resolver.Go(func() {
			for backoff.Sleep(ctx, time.Millisecond) {
				feed.directory.Prefixes().ResolveOrphans(ctx)
			}
		})
		return feed.FollowPlacements(ctx, func(batch []routers.Chunk) {
			for i := range batch {
				c := &batch[i]
				if len(c.Copies) == 0 {
					continue
				}
				var ok bool
				if c.Tokens, ok = feed.TokenIDs(c.ChunkID); !ok {
					c.Copies = nil
				}
				c.NumTokens = 0
			}
			update(batch)
		})
	}
}

// subscribe runs follow until the test ends.
func (f *fleet) subscribe(follow func(context.Context, func([]routers.Chunk)) error) *subscriber {
	s := &subscriber{t: f.TB, chunks: map[routers.ChunkID]routers.Chunk{}}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- follow(ctx, s.update) }()
	f.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			f.Error(err)
		}
	})
	return s
}

// testTimeout bounds waits that a passing test finishes at once.
const testTimeout = time.Minute

// awaitInSync waits until the subscriber agrees with the reference model. It ignores chunks whose prefix lacks
// token IDs, because routers cannot use them.
func (f *fleet) awaitInSync(s *subscriber, after string) {
	f.Helper()
	want := f.expectedChunks()
	var got map[routers.ChunkID]routers.Chunk
	for deadline := time.Now().Add(testTimeout); time.Now().Before(deadline); time.Sleep(time.Millisecond) {
		got = s.snapshot()
		maps.DeleteFunc(got, func(id routers.ChunkID, _ routers.Chunk) bool { return !f.hasCompletePrefix(id.Hash) })
		if maps.EqualFunc(got, want, func(a, b routers.Chunk) bool { return reflect.DeepEqual(a, b) }) {
			return
		}
	}
	for id := range want {
		if !reflect.DeepEqual(got[id], want[id]) {
			f.Errorf("chunk %q %q %x: got %+v, want %+v", id.Model, id.Salt, id.Hash[:4], got[id], want[id])
		}
	}
	for id, c := range got {
		if _, wanted := want[id]; !wanted {
			f.Errorf("chunk %q %q %x: got copies %+v, want none", id.Model, id.Salt, id.Hash[:4], c.Copies)
		}
	}
	f.Fatalf("the subscriber is out of sync after %s; members: %+v", after, f.Members())
}

func TestFollow_ReportsParentFirstRegardlessOfStoreOrder(t *testing.T) {
	f := newFleet(t, size)
	f.register("a")
	for _, from := range []int{3, 1, 0} {
		f.report(location{server: "a", model: "m"}, directory.Store, prompt(1, 6), from)
	}
	ctx, stop := context.WithCancel(t.Context())
	seen := map[string]bool{"": true}
	if err := withTokenIDs(f.feed())(ctx, func(all []routers.Chunk) {
		for _, c := range all {
			if !seen[c.Parent] {
				t.Errorf("got chunk %x before its parent %x", c.Hash, c.Parent)
			}
			seen[c.Hash] = true
		}
		if len(seen) == 7 {
			stop()
		}
	}); err != nil {
		t.Error(err)
	}
}

func TestFollow_TracksEachKindOfChange(t *testing.T) {
	f := newFleet(t, size)
	f.register("a", "b", "c")
	a := location{server: "a", model: "m"}
	f.store(a, prompt(1, 5))
	sub := f.subscribe(withTokenIDs(f.feed()))
	f.awaitInSync(sub, "5 chunks")
	sub.awaitLen(5)
	if err := withTokenIDs(f.feed())(t.Context(), sub.update); err != ErrFollowed {
		t.Errorf("second subscriber: got error %v, want ErrFollowed", err)
	}
	steps := []struct {
		name string
		do   func()
	}{
		{"a store", func() { f.store(location{server: "b", model: "m", l2: "fs"}, prompt(1, 3)) }},
		{"a shared pool", func() { f.store(location{server: "b", model: "m", l2: "s3", shared: true}, prompt(2, 3)) }},
		{"a second server mounts the pool", func() {
			f.store(location{server: "c", model: "m", l2: "s3", shared: true}, prompt(3, 1))
		}},
		{"all servers mount the pool", func() {
			f.store(location{server: "a", model: "m", l2: "s3", shared: true}, prompt(3, 1))
		}},
		{"a new server does not mount the pool", func() {
			f.register("d")
			f.store(location{server: "d", model: "m", l2: "fs"}, prompt(4, 1))
		}},
		{"a delete", func() { f.delete(a, prompt(1, 2)) }},
		{"a snapshot", f.reload},
		{"a second group is stored", func() { f.store(location{server: "a", model: "m", group: 1}, prompt(1, 5)) }},
		{"that group is deleted", func() { f.delete(location{server: "a", model: "m", group: 1}, prompt(1, 5)) }},
		{"a deregistration", func() { f.Deregister("a", 0, 1) }},
		{"a reset of the prefix store", f.Prefixes().Reset},
	}
	for _, s := range steps {
		s.do()
		f.NotifyWatcher()
		f.awaitInSync(sub, s.name)
	}
	sub.awaitLen(0)
}

func TestFollow_MatchesModelAfterRandomChanges(t *testing.T) {
	for seed := range uint64(40) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			p := &randomChanges{fleet: newFleet(t, size), Rand: rand.New(rand.NewPCG(seed, 1)),
				incarnations: map[string]int64{}, learns: seed%2 == 0, groups: int(seed % 3)}
			p.feed = p.fleet.feed()
			sub := p.subscribe(withTokenIDs(p.feed))
			for range 12 {
				var last string
				for range 1 + p.IntN(12) {
					last = p.step()
					p.NotifyWatcher()
				}
				p.awaitInSync(sub, last)
			}
		})
	}
}

// randomChanges applies random changes to a fleet.
type randomChanges struct {
	*fleet
	*rand.Rand
	feed         *Feed
	incarnations map[string]int64
	repairs      uint64
	learns       bool // also pass prompts to Feed.Learn
	groups       int  // number of additional object groups
}

func pick[T any](p *randomChanges, all ...T) T { return all[p.IntN(len(all))] }

// step makes one random change and returns its description. More than half of the changes are cache events.
func (p *randomChanges) step() string {
	server := pick(p, "a", "b", "c", "d")
	switch n := p.IntN(40); {
	case n < 8:
		p.register(server)
		return "register " + server
	case n == 8:
		p.Deregister(server, 0, 1)
		return "deregister " + server
	case n == 9:
		if s, ok := p.Server(server); ok {
			p.Expire([]uint64{s.RegistrationID}, nil, 1)
		}
		return "expire " + server
	case n == 10:
		p.Expire(nil, p.ActiveReporters(), 1)
		return "expire unregistered reporters"
	case n == 11:
		p.incarnations[server]++
		p.seqs[server] = 0
		return "restart " + server
	case n == 12, n == 13:
		p.reload()
		return "reload"
	case n == 14:
		return p.repair()
	case n == 15 && p.learns:
		p.learnFromEngine(p.feed, p.prompt())
		return "learn from an engine"
	}
	b := p.batch(server)
	if v := p.Apply(&b); v != directory.Applied && v != directory.Stale && v != directory.Learned {
		p.Fatalf("got verdict %d for %+v, want it to be accepted", v, b)
	}
	return fmt.Sprintf("%+v", b)
}

// prompt returns one of several prompts with a common prefix.
func (p *randomChanges) prompt() []uint32 {
	return append(prompt(0, 2), prompt(uint32(p.IntN(3)), 1+p.IntN(5))...)
}

// batch returns a random store or delete. Its token IDs have no parents, so the prefix store must resolve them.
func (p *randomChanges) batch(server string) directory.Batch {
	ids := p.prompt()
	hashes := p.hashes(ids)
	from := p.IntN(len(hashes) / 32)
	// The repeated choices and the products of two draws make the batches favor one model, tenant, world size and
	// object group, so that they often refer to the same keys.
	world := 1 + p.IntN(2)*p.IntN(2)
	family := chunks.Family{
		Model: pick(p, "m", "m", "n"),
		Salt:  pick(p, "", "", "s"),
		Group: int64(p.IntN(2) * p.IntN(p.groups+1)),
		Width: 32,
	}
	part := chunks.SingleNodeLayout(family, world)[0]
	if p.IntN(4) == 0 {
		part.All = 0b1 // only the first rank
	}
	p.seqs[server]++
	b := directory.Batch{
		Instance: server, Incarnation: p.incarnations[server], Tier: chunks.L1, Backend: "dram",
		Seq:  p.seqs[server],
		Type: pick(p, directory.Store, directory.Store, directory.Delete), Sent: 2,
		Families: []chunks.Family{part.Family},
		Runs:     []chunks.Run{{Ranks: part.All, Size: 1, Hashes: hashes[from*32:]}},
	}
	if p.IntN(2) == 0 {
		b.Tier, b.Backend = chunks.L2, pick(p, "fs", "s3")
		b.Shared = b.Backend == "s3"
	}
	if b.Type == directory.Store {
		for i := from; i < len(hashes)/32 && p.IntN(8) > 0; i++ { // The last chunks may lack their token IDs.
			b.Contents = append(b.Contents, directory.ChunkTokens{Hash: hashes[i*32 : i*32+32], Offset: int64(i * size),
				Tokens: ids[i*size : (i+1)*size]})
		}
		if p.IntN(4) == 0 { // token IDs may arrive out of order, in a separate entry
			p.Shuffle(len(b.Contents), func(i, j int) { b.Contents[i], b.Contents[j] = b.Contents[j], b.Contents[i] })
			tokensOnly := directory.Batch{Holder: b.Holder, Type: b.Type, Contents: b.Contents}
			b.Contents = nil
			p.Apply(&b)
			p.NotifyWatcher()
			return tokensOnly
		}
	}
	return b
}

// repair adds or removes chunks, as the repair of a shared pool does.
func (p *randomChanges) repair() string {
	p.repairs++
	b := p.batch("a")
	r := directory.Repair{Number: p.repairs, Backend: "s3", Step: directory.Begin,
		Bits: directory.FilterBits(1), Server: "a"}
	p.Repair(&r)
	r.Step, r.Families, r.Runs = pick(p, directory.Add, directory.Remove), b.Families, b.Runs
	p.Repair(&r)
	return fmt.Sprintf("%+v", r)
}

func TestFollow_NewServerDoesNotPublishPoolThatAllServersMount(t *testing.T) {
	f := newFleet(t, size)
	f.register("a", "b")
	pool := location{server: "a", model: "m", l2: "s3", shared: true}
	f.store(pool, prompt(1, 5))
	pool.server = "b"
	f.store(pool, prompt(1, 5))
	sub := f.subscribe(withTokenIDs(f.feed()))
	f.store(location{server: "a", model: "m"}, prompt(2, 1))
	f.NotifyWatcher()
	f.awaitInSync(sub, "all servers mount the pool")
	f.register("c")
	f.store(location{server: "c", model: "m"}, prompt(2, 1))
	f.NotifyWatcher()
	f.awaitInSync(sub, "a new server registers")
	sub.awaitLen(1) // only the chunk in L1
	f.store(location{server: "c", model: "m", l2: "fs"}, prompt(2, 1))
	f.NotifyWatcher()
	f.awaitInSync(sub, "the new server uses other storage")
	sub.awaitLen(6) // also the chunks in the pool
}

func TestFollow_OmitsPartialChunks(t *testing.T) {
	f := newFleet(t, size)
	f.register("a")
	ids := append(prompt(1, 2), 7, 8)
	f.store(location{server: "a", model: "m"}, ids)
	hashes := f.hasher.Hashes(nil, ids)
	end := f.hasher.Next(nil, hashes[32:], ids[2*size:])
	f.seqs["a"]++
	f.Apply(&directory.Batch{
		Holder: location{server: "a"}.holder(), Seq: f.seqs["a"], Type: directory.Store,
		Families: singleRankFamily("m"),
		Runs:     singleRankRuns(end),
		Contents: []directory.ChunkTokens{{Hash: end, Offset: 2 * size, Tokens: ids[2*size:]}},
	})
	f.store(location{server: "a", model: "m"}, prompt(2, 1))
	sub := f.subscribe(withTokenIDs(f.feed()))
	sub.awaitLen(3)
	if c, found := sub.snapshot()[routers.ChunkID{Model: "m", Hash: string(end)}]; found {
		t.Errorf("got partial chunk %+v, want only full chunks", c)
	}
}

func TestFollow_RunsIfHashAlgorithmRejectsChunkSize(t *testing.T) {
	f := newFleet(t, 1<<14)
	feed, err := New(Options{Directory: f.Directory, HashAlgorithm: "sha256@seed=0"})
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer stop()
	if err := withTokenIDs(feed)(ctx, nil); err != nil {
		t.Error(err)
	}
}

func TestFollowPlacements_ProvidesTokenIDsOnDemand(t *testing.T) {
	f := newFleet(t, size)
	f.register("a")
	ids := prompt(1, 1)
	f.store(location{server: "a", model: "m", tags: map[string]string{"revision": "8a72"}}, ids)
	feed := f.feed()
	sub := f.subscribe(feed.FollowPlacements)
	sub.awaitLen(1)
	for id, c := range sub.snapshot() {
		if c.Tokens.Len() != 0 || c.NumTokens != size {
			t.Errorf("got %d token IDs and NumTokens %d, want 0 and %d", c.Tokens.Len(), c.NumTokens, size)
		}
		if text, ok := feed.TokenIDs(id); !ok || !reflect.DeepEqual(text.Append(nil), ids) {
			t.Errorf("TokenIDs: got %v, %t; want %v", text.Append(nil), ok, ids)
		}
	}
}

func TestFollowPlacements_ReportsNewChunksDuringRescan(t *testing.T) {
	const numChunks = 8 * rescanChangeCheckInterval
	f := newFleet(t, size)
	f.register("a")
	at := location{server: "a", model: "m"}
	f.store(at, prompt(1, numChunks))
	newHash := string(f.hashes(prompt(2, 1)))
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	received, newChunkIndex := 0, -1
	err := f.feed().FollowPlacements(ctx, func(batch []routers.Chunk) {
		if len(batch) > maxChunksPerUpdate {
			t.Errorf("got %d chunks in one update, want at most %d", len(batch), maxChunksPerUpdate)
		}
		if received == 0 {
			f.store(at, prompt(2, 1))
			f.NotifyWatcher()
		}
		for _, c := range batch {
			if c.Hash == newHash {
				newChunkIndex = received
			}
			received++
		}
		if received > numChunks {
			cancel()
		}
	})
	if err != nil || received != numChunks+1 {
		t.Fatalf("got %d chunks and error %v, want %d chunks", received, err, numChunks+1)
	}
	if newChunkIndex > 2*rescanChangeCheckInterval {
		t.Errorf("got the new chunk after %d others, want at most %d", newChunkIndex, 2*rescanChangeCheckInterval)
	}
}

// The subscription knows a published chunk only by its node in the prefix store. That node must outlive the chunk's
// token IDs until the chunk is retracted, and must be released afterward.
func TestFollowPlacements_RetractsChunksThatWereCollectedMeanwhile(t *testing.T) {
	const numChunks = 5
	f := newFleet(t, size)
	f.register("a")
	models := []location{{server: "a", model: "m"}, {server: "a", model: "n"}} // Both have the same hashes.
	for _, at := range models {
		f.store(at, prompt(1, numChunks))
	}
	store := f.Prefixes()
	collect := func() {
		for range 3 {
			store.Collect(t.Context(), f.ChunksInUse())
		}
	}
	sub := &subscriber{t: t, chunks: map[routers.ChunkID]routers.Chunk{}}
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	newHashes, replaced := string(f.hashes(prompt(2, numChunks+1))), false
	err := withTokenIDs(f.feed())(ctx, func(batch []routers.Chunk) {
		sub.update(batch)
		if len(sub.chunks) == 2*numChunks && !replaced { // The subscription is blocked until this call returns.
			replaced = true
			for _, at := range models {
				f.delete(at, prompt(1, numChunks))
			}
			collect()
			if got := store.Stats().Chunks; got != 0 {
				t.Errorf("got token IDs for %d evicted chunks, want none although they are still published", got)
			}
			f.store(models[0], prompt(2, numChunks+1))
			f.NotifyWatcher()
		}
		if len(sub.chunks) == numChunks+1 {
			cancel()
		}
	})
	if err != nil || len(sub.chunks) != numChunks+1 {
		t.Fatalf("got %d chunks and error %v, want %d chunks", len(sub.chunks), err, numChunks+1)
	}
	for id := range sub.chunks {
		if !strings.Contains(newHashes, id.Hash) {
			t.Errorf("got the evicted chunk %x of model %s, want only the new prompt", id.Hash, id.Model)
		}
	}

	f.delete(models[0], prompt(2, numChunks+1))
	collect()
	watcher := store.Watch(func() {})
	defer watcher.Close()
	allHashes := append(f.hashes(prompt(1, numChunks)), newHashes...)
	for hash := range slices.Chunk(allHashes, 32) {
		if watcher.IDOf(hash) != 0 {
			t.Errorf("the store still has a node for chunk %x after the subscription has ended", hash)
		}
	}
}
