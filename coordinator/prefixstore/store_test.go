package prefixstore

import (
	"bytes"
	"context"
	"iter"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

const chunkSize = 256

var blake3, _ = tokens.New(tokens.Blake3, chunkSize)

// newStore returns a store with a file and no cache, so that reads go to the disk.
func newStore(t testing.TB, o Options) *Store {
	o.Path, o.Hash = filepath.Join(t.TempDir(), "prefixes.dat"), blake3.Next
	if o.FreeSpace == nil {
		o.FreeSpace = func(string) (int64, error) { return 1 << 40, nil }
	}
	s := New(o)
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return s
}

// extend returns a prompt with n more random chunks, whose parents are known.
func extend(random *rand.Rand, prompt []Chunk, n int) []Chunk {
	prompt = slices.Clone(prompt)
	ids := make([]uint32, chunkSize)
	for range n {
		c := Chunk{Offset: int64(len(prompt) * chunkSize), ParentKnown: true}
		if len(prompt) > 0 {
			c.Parent = prompt[len(prompt)-1].Hash
		}
		for i := range ids {
			ids[i] = 70000 + random.Uint32N(58000)
		}
		c.Hash = blake3.Next(nil, c.Parent, ids)
		c.Packed, c.Width = blend.Pack(nil, ids)
		prompt = append(prompt, c)
	}
	return prompt
}

func seeded() *rand.Rand { return rand.New(rand.NewPCG(1, 2)) }

func putAll(s *Store, chunks []Chunk) {
	for i := range chunks {
		s.Put(&chunks[i])
	}
}

func withoutParents(chunks []Chunk) []Chunk {
	chunks = slices.Clone(chunks)
	for i := range chunks {
		chunks[i].Parent, chunks[i].ParentKnown = nil, false
	}
	return chunks
}

func hashesOf(chunks []Chunk) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for _, c := range chunks {
			if !yield(c.Hash) {
				return
			}
		}
	}
}

// countIntact returns how many of the chunks the store has with the right token IDs, offset and parent.
func countIntact(s *Store, chunks []Chunk) (n int) {
	for _, c := range chunks {
		packed, _, _ := s.AppendPacked(nil, c.Hash)
		info, _ := s.Lookup(c.Hash)
		if bytes.Equal(packed, c.Packed) && info.ParentKnown && bytes.Equal(info.Parent, c.Parent) &&
			info.Offset == c.Offset {
			n++
		}
	}
	return n
}

func wantIntact(t *testing.T, s *Store, chunks []Chunk, want int) {
	t.Helper()
	if got := countIntact(s, chunks); got != want {
		t.Errorf("got %d of %d chunks intact, want %d", got, len(chunks), want)
	}
}

func collectFully(s *Store, inUse []Chunk) {
	for range graceCycles + 1 {
		s.Collect(context.Background(), hashesOf(inUse))
	}
}

func peerOf(s *Store) []Peer {
	return []Peer{func(_ context.Context, request []byte) ([]byte, error) { return s.ServePeer(request) }}
}

func TestContentStaysWhileADescendantIsInUse(t *testing.T) {
	s, random := newStore(t, Options{}), seeded()
	shared := extend(random, nil, 3)
	kept, evicted := extend(random, shared, 2), extend(random, shared, 2)
	putAll(s, slices.Concat(kept, evicted))

	for range graceCycles {
		s.Collect(t.Context(), hashesOf(kept[4:]))
	}
	wantIntact(t, s, evicted, 5)
	if !s.Needs(evicted[4].Hash) || s.Needs(kept[4].Hash) {
		t.Error("want Needs to be true only for the chunk that is about to be collected")
	}
	s.Collect(t.Context(), hashesOf(kept[4:]))
	wantIntact(t, s, kept, 5)
	wantIntact(t, s, evicted[3:], 0)

	collectFully(s, nil)
	if got := s.Stats(); got.Chunks != 0 || got.LiveBytes != 0 || got.Collected != 7 {
		t.Errorf("got %+v, want an empty store that has collected 7 chunks", got)
	}
}

func TestDiskUseLevelsOffUnderChurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, random := newStore(t, Options{}), seeded()
		const cachedPrompts, promptChunks = 1500, 4
		var prompts [][]Chunk
		var largest int64
		for round := range 20 {
			for range cachedPrompts / 3 {
				prompt := extend(random, nil, promptChunks)
				putAll(s, prompt)
				if len(prompts) < cachedPrompts {
					prompts = append(prompts, prompt)
				} else { // Random eviction leaves every segment partly used, which is the worst case.
					prompts[random.IntN(cachedPrompts)] = prompt
				}
			}
			collectFully(s, slices.Concat(prompts...))
			synctest.Wait()
			if file, err := os.Stat(s.opts.Path); err == nil && round > 0 {
				largest = max(largest, file.Size())
			}
		}
		wantIntact(t, s, slices.Concat(prompts...), cachedPrompts*promptChunks)
		live := s.Stats().LiveBytes
		if limit := 2*live + 4*segmentSize; largest < live/2 || largest > limit {
			t.Errorf("the file reached %d bytes for %d live bytes, want at most %d", largest, live, limit)
		}
	})
}

func TestReachedBudgetRejectsChunksUntilSpaceIsCollected(t *testing.T) {
	s := newStore(t, Options{Budget: 2 * segmentSize})
	prompt := extend(seeded(), nil, 4000)
	putAll(s, prompt)
	stats := s.Stats()
	if stats.Condition != BudgetReached || stats.UsedBytes > stats.BudgetBytes || stats.Rejected == 0 {
		t.Errorf("got %+v, want rejections within the budget", stats)
	}
	wantIntact(t, s, prompt, len(prompt)-int(stats.Rejected))

	collectFully(s, nil)
	putAll(s, prompt[:2000])
	wantIntact(t, s, prompt[:2000], 2000)
}

func TestFullDiskDegradesTheStoreWithoutDelayingPut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var free atomic.Int64
		s := newStore(t, Options{FreeSpace: func(string) (int64, error) { return free.Load(), nil }})
		prompt, began := extend(seeded(), nil, 25000), time.Now()
		putAll(s, prompt)
		synctest.Wait()
		stats := s.Stats()
		if stats.Condition != DiskFull || stats.Rejected == 0 || time.Since(began) != 0 {
			t.Errorf("got %+v after %v, want rejections for a full disk at once", stats, time.Since(began))
		}
		restored := New(Options{})
		for block := range s.Export() {
			if err := restored.Import(block); err != nil {
				t.Fatal(err)
			}
		}
		wantIntact(t, restored, prompt, stats.Chunks)

		free.Store(1 << 40)
		time.Sleep(conditionTTL)
		putAll(s, prompt)
		wantIntact(t, s, prompt, len(prompt))
		if got := s.Stats().Condition; got != Healthy {
			t.Errorf("got condition %s after the disk has room again, want %s", got, Healthy)
		}
	})
}

func TestDamagedContentIsDetectedAndFetchedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, peer := newStore(t, Options{}), newStore(t, Options{})
		prompt := extend(seeded(), nil, 3000)
		putAll(s, prompt)
		putAll(peer, prompt)
		synctest.Wait()
		if err := os.WriteFile(s.opts.Path, make([]byte, 1000), 0o600); err != nil {
			t.Fatal(err)
		}
		intact := countIntact(s, prompt)
		if got := s.Stats(); got.Condition != Damaged || intact == len(prompt) || got.Chunks != intact {
			t.Errorf("got %+v with %d intact chunks, want the others to be dropped as damaged", got, intact)
		}
		if _, err := s.Fetch(t.Context(), hashesOf(prompt[len(prompt)-1:]), peerOf(peer)); err != nil {
			t.Error(err)
		}
		wantIntact(t, s, prompt, len(prompt))
	})
}

func TestFetchFollowsAncestorsAndVerifiesContent(t *testing.T) {
	s, peer, random := newStore(t, Options{}), newStore(t, Options{}), seeded()
	prompt, forged := extend(random, nil, 20), extend(random, nil, 1)
	forged[0].Packed = prompt[0].Packed
	putAll(peer, slices.Concat(prompt, forged))
	fetched, err := s.Fetch(t.Context(), hashesOf(slices.Concat(prompt[19:], forged)), peerOf(peer))
	if fetched != 20 || err != nil {
		t.Errorf("got %d chunks and error %v, want 20 chunks", fetched, err)
	}
	wantIntact(t, s, prompt, 20)
	wantIntact(t, s, forged, 0)
}

func TestExportAndImportKeepEverything(t *testing.T) {
	s, restored, random := newStore(t, Options{}), newStore(t, Options{}), seeded()
	prompt, orphan := extend(random, nil, 3000), withoutParents(extend(random, nil, 2)[1:])
	putAll(s, slices.Concat(orphan, prompt))
	for block := range s.Export() {
		if err := restored.Import(block); err != nil {
			t.Fatal(err)
		}
	}
	collectFully(restored, nil) // The placements of the snapshot are not installed yet.
	wantIntact(t, restored, prompt, len(prompt))
	if got := restored.Stats().Orphans; got != 1 {
		t.Errorf("got %d orphans, want 1", got)
	}
	restored.ImportDone()
	collectFully(restored, nil)
	wantIntact(t, restored, prompt, 0)
}

func TestOrphansAreResolvedInAnyOrder(t *testing.T) {
	s, random := newStore(t, Options{}), seeded()
	system := extend(random, nil, 2)
	var all []Chunk
	for range 100 {
		all = append(all, extend(random, system, 3)[2:]...)
	}
	random.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	putAll(s, withoutParents(all))
	s.ResolveOrphans(t.Context())

	watcher := s.Watch(func() {})
	defer watcher.Close()
	unresolved := s.Stats().Orphans
	putAll(s, withoutParents(system))
	s.ResolveOrphans(t.Context())
	wantIntact(t, s, all, len(all))
	if changed, _ := watcher.Take(); len(changed) != unresolved+2*len(system) {
		t.Errorf("got %d notifications, want %d", len(changed), unresolved+2*len(system))
	}
}

func TestOrphanIsNotHashedTwiceWithTheSameCandidate(t *testing.T) {
	s, random := newStore(t, Options{}), seeded()
	hashed := 0
	s.SetHash(func(dst, parent []byte, ids []uint32) []byte {
		hashed++
		return blake3.Next(dst, parent, ids)
	})
	for range 50 {
		putAll(s, extend(random, nil, 1))
	}
	late := extend(random, nil, 2)
	putAll(s, withoutParents(late[1:]))
	s.ResolveOrphans(t.Context())

	hashed = 0
	putAll(s, slices.Concat(late[:1], extend(random, nil, 1)))
	s.ResolveOrphans(t.Context())
	wantIntact(t, s, late, 2)
	if hashed != 2 {
		t.Errorf("got %d hashes, want one for each of the 2 new candidates", hashed)
	}
}

func TestResolverVerifiesEveryParent(t *testing.T) {
	random := seeded()
	prompt, other := extend(random, nil, 4), extend(random, nil, 2)
	for name, c := range map[string]struct {
		accessedBy string
		claim      []byte
		wantKnown  bool
	}{
		"accessed by the server":     {accessedBy: "a", wantKnown: true},
		"accessed by another server": {accessedBy: "b"},
		"claimed":                    {claim: prompt[1].Hash, wantKnown: true},
		"wrong claim":                {claim: other[1].Hash},
		"wrong claim and accessed":   {claim: other[1].Hash, accessedBy: "a", wantKnown: true},
	} {
		s := New(Options{Hash: blake3.Next})
		putAll(s, slices.Concat(prompt[:2], other))
		r := NewResolver(s)
		r.Used(c.accessedBy, slices.Concat(prompt[0].Hash, prompt[1].Hash, other[1].Hash), len(prompt[0].Hash))
		report := withoutParents(prompt[2:])
		report[0].Parent = c.claim
		r.Resolve("a", report)
		if got := report[0]; got.ParentKnown != c.wantKnown || bytes.Equal(got.Parent, prompt[1].Hash) != c.wantKnown {
			t.Errorf("%s: got parent %x (known: %t), want known: %t", name, got.Parent, got.ParentKnown, c.wantKnown)
		}
		if got := report[1]; !got.ParentKnown || !bytes.Equal(got.Parent, prompt[2].Hash) {
			t.Errorf("%s: got parent %x for the second chunk, want the first chunk", name, got.Parent)
		}
	}
}

func TestParentsNeverFormACycle(t *testing.T) {
	s := New(Options{})
	prompt := extend(seeded(), nil, 3)
	prompt[0].Parent = prompt[2].Hash
	putAll(s, prompt)
	if got := s.Stats().Orphans; got != 1 {
		t.Errorf("got %d orphans, want the chunk that closes the cycle", got)
	}
}

func TestLearnedContentIsStillNeededInTheLog(t *testing.T) {
	s := New(Options{Hash: blake3.Next})
	prompt := extend(seeded(), nil, 2)
	for _, c := range prompt {
		s.Learn(c.Parent, c.appendTokens(nil))
	}
	wantIntact(t, s, prompt, 2)
	s.Put(&prompt[0])
	if s.Needs(prompt[0].Hash) || !s.Needs(prompt[1].Hash) {
		t.Error("want Needs to be true only for the chunk that the log has not delivered")
	}
}

func TestFragmentIndexFollowsTheStore(t *testing.T) {
	s, random := newStore(t, Options{Memory: 10 * (3*chunkSize + fragmentOverhead)}), seeded()
	s.IndexFragments(chunkSize)
	first, second := extend(random, nil, 10), extend(random, nil, 10)
	putAll(s, slices.Concat(first, second))
	found := func(prompt []Chunk) int {
		ids := []uint32{7}
		for _, c := range prompt {
			ids = c.appendTokens(ids)
		}
		usable := func(*blend.Chunk) bool { return true }
		return len(new(blend.Finder).Find(s.Fragments(), ids, chunkSize, 1, usable, nil))
	}
	if a, b := found(first), found(second); a != 0 || b != 10 {
		t.Errorf("found %d old and %d new chunks, want 0 and the 10 that fit into memory", a, b)
	}
	collectFully(s, first)
	if a, b := found(first), found(second); a != 10 || b != 0 {
		t.Errorf("found %d old and %d new chunks after the new ones were collected, want 10 and 0", a, b)
	}
}

func TestDiscardingStoreValidatesRecordsAndKeepsNone(t *testing.T) {
	s, records := New(Options{Discard: true}), appendRecord(nil, &extend(seeded(), nil, 1)[0])
	if err := s.Import(records); err != nil || s.Stats().Chunks != 0 {
		t.Errorf("got error %v and %d chunks, want no error and no chunks", err, s.Stats().Chunks)
	}
	if err := s.Import(records[:len(records)-1]); err == nil {
		t.Error("got no error for a truncated record, want one")
	}
}

func TestTokenIDsThatAReportOmitsOutlastTheQueue(t *testing.T) {
	s, random := New(Options{}), seeded()
	omitted, evicted := extend(random, nil, 1), extend(random, nil, 1)
	putAll(s, slices.Concat(omitted, evicted))
	s.Collect(t.Context(), hashesOf(omitted))
	if a, b := s.Needs(omitted[0].Hash), s.Needs(evicted[0].Hash); a || !b {
		t.Errorf("got Needs %t for a cached chunk and %t for an evicted chunk, want false and true", a, b)
	}
	for range omittedGraceCycles {
		s.Collect(t.Context(), hashesOf(nil))
	}
	wantIntact(t, s, omitted, 1)
	s.Collect(t.Context(), hashesOf(nil))
	wantIntact(t, s, omitted, 0)
}

func TestUnverifiedTokenIDsDoNotInheritTheParentOfADamagedChunk(t *testing.T) {
	s, prompt := New(Options{Hash: blake3.Next}), extend(seeded(), nil, 2)
	putAll(s, prompt)
	s.dropTokens(s.index.find(prompt[1].Hash))
	wrong := withoutParents(prompt[1:])
	wrong[0].Packed = prompt[0].Packed
	putAll(s, wrong)
	if info, _ := s.Lookup(prompt[1].Hash); info.ParentKnown {
		t.Error("got a known parent for unverified token IDs, want an orphan")
	}
	putAll(s, prompt)
	wantIntact(t, s, prompt, 2)
	collectFully(s, nil)
	wantIntact(t, s, prompt, 0)
}
