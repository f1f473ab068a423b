package prefixstore

import (
	"bytes"
	"context"
	"iter"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// cache is a Source whose chunks a test can change while the store is served.
type cache struct {
	mu     sync.Mutex
	chunks []Chunk
}

func (c *cache) add(chunks []Chunk) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.chunks = append(slices.Clip(c.chunks), chunks...)
}

func (c *cache) ChunksInUse() iter.Seq[[]byte] { return c.CachedChunks() }

func (c *cache) CachedChunks() iter.Seq[[]byte] {
	c.mu.Lock()
	defer c.mu.Unlock()
	return hashesOf(c.chunks)
}

// query offers a prompt as a lookup does, and reports whether the store wanted it.
func (c *cache) query(s *Store, prompt []Chunk) bool {
	synctest.Wait()
	if !s.WantsPrompts() {
		return false
	}
	p := Prompt{ChunkSize: chunkSize, Cached: func(hash []byte) bool {
		cached := slices.Collect(c.CachedChunks())
		return slices.ContainsFunc(cached, func(h []byte) bool { return bytes.Equal(h, hash) })
	}}
	for i := range prompt {
		p.Tokens, p.Hashes = prompt[i].appendTokens(p.Tokens), append(p.Hashes, prompt[i].Hash...)
	}
	p.Tokens = append(p.Tokens, 1, 2, 3) // an incomplete chunk
	s.Offer(p)
	clear(p.Tokens) // The caller reuses its buffers.
	clear(p.Hashes)
	return true
}

func withServedStore(t *testing.T, discard bool, test func(t *testing.T, s *Store, c *cache)) {
	synctest.Test(t, func(t *testing.T) {
		s, c := New(Options{Hash: blake3.Next, Discard: discard}), &cache{}
		ctx, cancel := context.WithCancel(t.Context())
		var served sync.WaitGroup
		served.Go(func() { _ = s.Serve(ctx, ServeOptions{Source: c}) })
		defer served.Wait()
		defer cancel()
		test(t, s, c)
	})
}

func wantTraceable(t *testing.T, s *Store, c *cache, want int64) {
	t.Helper()
	synctest.Wait()
	if got := s.RecentCoverage(c); got.Traceable != want {
		t.Errorf("got coverage %+v, want %d traceable chunks", got, want)
	}
}

func TestOffer_TracesConversationsBehindAnUnreportedSystemPrompt(t *testing.T) {
	withServedStore(t, false, func(t *testing.T, s *Store, c *cache) {
		random := seeded()
		system := extend(random, nil, 2)
		report := func(conversation []Chunk) {
			reported := slices.Clone(conversation[len(system):])
			reported[0].Parent, reported[0].ParentKnown = nil, false
			putAll(s, reported)
			c.add(reported)
		}
		for range 5 {
			report(extend(random, system, 3))
		}
		wantTraceable(t, s, c, 0)

		// None of the conversations continues, but a new one has the same system prompt.
		next := extend(random, system, 3)
		time.Sleep(minSearchInterval / 2) // A search at the instant of the recheck could link the orphan first.
		c.query(s, next)
		time.Sleep(time.Second)
		report(next)
		time.Sleep(recheckDelays[0] + time.Second)
		wantTraceable(t, s, c, 18)
		if got := s.Stats().Learned; got != 3 {
			t.Errorf("learned %d chunks, want the system prompt and the orphan after it", got)
		}

		time.Sleep((gapFreeScansToStop + 1) * minCollectInterval)
		if c.query(s, next) {
			t.Error("a store without gaps still wants prompts")
		}
	})
}

func TestOffer_LearnsWhatAServerStoresWithoutTokenIDs(t *testing.T) {
	withServedStore(t, false, func(t *testing.T, s *Store, c *cache) {
		prompt := extend(seeded(), nil, 6)
		c.add(prompt[:2])
		time.Sleep(minCollectInterval + time.Second) // The count finds the gap.
		c.query(s, prompt)
		wantTraceable(t, s, c, 2)

		time.Sleep(20 * time.Second) // a long queue at the engine
		c.add(prompt[2:5])
		time.Sleep(time.Minute)
		wantTraceable(t, s, c, 5)
		for i, want := range prompt[:5] {
			info, _ := s.Lookup(want.Hash)
			tokens, _ := s.AppendTokens(nil, want.Hash)
			if !slices.Equal(tokens, want.appendTokens(nil)) || info.Offset != want.Offset || !s.Needs(want.Hash) {
				t.Errorf("chunk %d: got %+v, want its token IDs and offset, known at this replica only", i, info)
			}
		}
		if _, stored := s.Lookup(prompt[5].Hash); stored {
			t.Error("the store kept a chunk that no server has cached")
		}
	})
}

func TestOffer_IsNotWantedByAStoreThatDiscardsTokenIDs(t *testing.T) {
	withServedStore(t, true, func(t *testing.T, s *Store, c *cache) {
		s.ExpectGaps()
		if c.query(s, extend(seeded(), nil, 1)) {
			t.Error("the store wants prompts")
		}
	})
}

func TestRechecks_StayWithinTheirMemory(t *testing.T) {
	var r rechecks
	tokens := make([]uint32, 1<<20)
	for i := range 40 {
		r.add(&offer{Tokens: tokens}, i%len(recheckDelays), time.Time{})
		if r.bytes > maxOfferBytes/2 {
			t.Fatalf("%d bytes wait, want at most %d", r.bytes, maxOfferBytes/2)
		}
	}
	if len(r.queues[0]) != 4 {
		t.Errorf("got %d offers that wait for their first recheck, want all the room to go to 4", len(r.queues[0]))
	}
}
