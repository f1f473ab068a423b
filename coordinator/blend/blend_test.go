package blend

import (
	"fmt"
	"math/bits"
	"math/rand/v2"
	"slices"
	"testing"
)

func chunkOf(hash string, offset int64, tokens ...uint32) *Chunk {
	packed, width := Pack(nil, tokens)
	return &Chunk{Hash: hash, Offset: offset, Tokens: packed, Width: width}
}

func all(*Chunk) bool { return true }

// The value is what LMCache computes.
func TestFingerprint(t *testing.T) {
	if got := fingerprint([]uint32{0, 1, 2, 3}); got != 1995974887614534118 {
		t.Errorf("fingerprint %d", got)
	}
	prompt := make([]uint32, 50)
	for i := range prompt {
		prompt[i] = rand.Uint32()
	}
	for size := 1; size <= len(prompt); size++ {
		for _, step := range []int{1, 3} {
			for r := newRollingHash(prompt, size); ; r.advance(step) {
				if want := fingerprint(prompt[r.start : r.start+size]); r.fingerprint != want {
					t.Fatalf("%d tokens from %d: %d, want %d", size, r.start, r.fingerprint, want)
				}
				if r.remaining() < step {
					break
				}
			}
		}
	}
}

func TestPack(t *testing.T) {
	for width, largest := range map[int]uint32{1: 255, 2: 256, 3: 1 << 16, 4: 1 << 24} {
		tokens := []uint32{0, largest, 1}
		packed, got := Pack(nil, tokens)
		c := Chunk{Tokens: packed, Width: got}
		if got != width || c.Len() != 3 || !slices.Equal(c.Append(nil), tokens) {
			t.Errorf("%d: width %d, %x", largest, got, packed)
		}
	}
}

// naive is LMCache's search, word for word in its rules, without an index.
func naive(chunks []*Chunk, prompt []uint32, size, stride int, usable func(*Chunk) bool) (out []Match) {
	taken := map[string]bool{}
	for at := 0; at+size <= len(prompt); at += stride {
		for _, c := range chunks {
			if !taken[c.Hash] && usable(c) && slices.Equal(c.Append(nil), prompt[at:at+size]) {
				taken[c.Hash] = true
				out = append(out, Match{c, at})
				break
			}
		}
	}
	return out
}

// Chunks of few different tokens are in a prompt many times, overlap, and have equal texts.
func TestFind_AsNaive(t *testing.T) {
	f, matches := &Finder{}, 0
	for seed := range uint64(3000) {
		rnd := rand.New(rand.NewPCG(seed, 1))
		size, kinds := 1+rnd.IntN(5), uint32(1+rnd.IntN(4))
		random := func(n int) []uint32 {
			tokens := make([]uint32, n)
			for i := range tokens {
				tokens[i] = rnd.Uint32N(kinds) << (8 * rnd.IntN(4))
			}
			return tokens
		}
		in, stored := []*Index{{}, {}}, []*Chunk{}
		for i := range rnd.IntN(60) {
			n := size
			if rnd.IntN(10) == 0 {
				n++ // never a match
			}
			c := chunkOf(fmt.Sprint(i), int64(i), random(n)...)
			stored = append(stored, c)
			in[i/30].Add(c)
			if i < 30 && rnd.IntN(4) == 0 { // in both
				again := *c
				in[1].Add(&again)
			}
		}
		odd := func(c *Chunk) bool { return c.Offset%3 != int64(seed%4) }
		prompt, stride := random(rnd.IntN(200)), 1+rnd.IntN(3)
		if seed%100 == 0 { // over more than one lock
			prompt = random(3 * lookupBatchSize)
		}
		got, want := f.Find(in, prompt, size, stride, odd, nil), naive(stored, prompt, size, stride, odd)
		same := slices.EqualFunc(got, want, func(a, b Match) bool { return a.Hash == b.Hash && a.At == b.At })
		matches += len(want)
		if !same {
			t.Fatalf("seed %d: %v, want %v", seed, got, want)
		}
	}
	if matches < 10_000 {
		t.Errorf("only %d matches were compared", matches)
	}
}

// The Thue-Morse sequence and its complement have equal fingerprints, whatever the base is.
func TestFind_EqualFingerprints(t *testing.T) {
	one, other := make([]uint32, 256), make([]uint32, 256)
	for i := range one {
		one[i] = uint32(bits.OnesCount(uint(i))%2) << 20
		other[i] = one[i] ^ 1<<20
	}
	if fingerprint(one) != fingerprint(other) {
		t.Fatal("the fingerprints differ")
	}
	x, f := &Index{}, &Finder{}
	prompt := slices.Concat([]uint32{7}, one, other)
	x.Add(chunkOf("other", 0, other...))
	if got := f.Find([]*Index{x}, prompt, 256, 1, all, nil); len(got) != 1 || got[0].At != 257 {
		t.Errorf("one of two: %v", got)
	}
	if x.Has(chunkOf("one", 0, one...)) || !x.Add(chunkOf("one", 0, one...)) {
		t.Error("another text counts as the same")
	}
	got := f.Find([]*Index{x}, prompt, 256, 1, all, nil)
	if len(got) != 2 || got[0].Hash != "one" || got[0].At != 1 || got[1].Hash != "other" {
		t.Errorf("both: %v", got)
	}
}

func TestFind_WhileChunksCome(t *testing.T) {
	x, done := &Index{}, make(chan struct{})
	prompt := make([]uint32, 4*lookupBatchSize)
	for i := range prompt {
		prompt[i] = uint32(i % 5000)
	}
	go func() { // ends by itself
		defer close(done)
		for i := range 20_000 {
			at := i * 7 % 4000
			x.Add(chunkOf(fmt.Sprint(i), int64(at), prompt[at:at+16]...))
		}
	}()
	f := &Finder{}
	for running := true; running; {
		select {
		case <-done:
			running = false
		default:
		}
		for _, m := range f.Find([]*Index{x}, prompt, 16, 1, all, nil) {
			if int(m.Offset) != m.At {
				t.Fatalf("chunk of %d at %d", m.Offset, m.At)
			}
		}
	}
	if n := len(f.Find([]*Index{x}, prompt, 16, 1, all, nil)); n != 4000 {
		t.Errorf("%d matches, want 4000", n)
	}
}
