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

func acceptAll(*Chunk) bool { return true }

// The fingerprint must equal LMCache's, and the rolling hash must agree with it at every position.
func TestFingerprint(t *testing.T) {
	if got := fingerprint([]uint32{0, 1, 2, 3}); got != 1995974887614534118 {
		t.Errorf("got the fingerprint %d, want LMCache's", got)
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
			t.Errorf("tokens %v: got %x with width %d, want width %d and the same tokens", tokens, packed, got, width)
		}
	}
}

// naiveFind follows the rules of LMCache's search, without an index.
func naiveFind(chunks []*Chunk, prompt []uint32, size, stride int, usable func(*Chunk) bool) (out []Match) {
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

// randomText draws tokens from a very small vocabulary, so that chunks occur in a prompt many times, overlap, and have
// equal token IDs.
type randomText struct {
	*rand.Rand
	vocabulary uint32
}

// tokens returns n token IDs. Each is shifted by up to three bytes, so that all packed widths occur.
func (r randomText) tokens(n int) []uint32 {
	tokens := make([]uint32, n)
	for i := range tokens {
		tokens[i] = r.Uint32N(r.vocabulary) << (8 * r.IntN(4))
	}
	return tokens
}

// fillIndexes returns two indexes with random chunks, and the list of those chunks.
func (r randomText) fillIndexes(chunkSize int) (indexes []*Index, stored []*Chunk) {
	const chunksPerIndex = 30
	indexes = []*Index{{}, {}}
	for i := range r.IntN(2 * chunksPerIndex) {
		length := chunkSize
		if r.IntN(10) == 0 {
			length++ // A chunk of another size never matches.
		}
		c := chunkOf(fmt.Sprint(i), int64(i), r.tokens(length)...)
		stored = append(stored, c)
		indexes[i/chunksPerIndex].Add(c)
		if i < chunksPerIndex && r.IntN(4) == 0 { // Some chunks are in both indexes.
			duplicate := *c
			indexes[1].Add(&duplicate)
		}
	}
	return indexes, stored
}

// TestFind_AsNaive compares Find with naiveFind on random chunks and prompts.
func TestFind_AsNaive(t *testing.T) {
	finder := &Finder{}
	numMatches := 0
	for seed := range uint64(3000) {
		rnd := rand.New(rand.NewPCG(seed, 1))
		chunkSize := 1 + rnd.IntN(5)
		text := randomText{Rand: rnd, vocabulary: uint32(1 + rnd.IntN(4))}
		indexes, stored := text.fillIndexes(chunkSize)
		// With three seeds in four, a third of the chunks are unusable.
		usable := func(c *Chunk) bool { return c.Offset%3 != int64(seed%4) }
		prompt := text.tokens(rnd.IntN(200))
		stride := 1 + rnd.IntN(3)
		if seed%100 == 0 { // This prompt needs several batches of lookups.
			prompt = text.tokens(3 * lookupBatchSize)
		}

		got := finder.Find(indexes, prompt, chunkSize, stride, usable, nil)
		want := naiveFind(stored, prompt, chunkSize, stride, usable)
		if !slices.EqualFunc(got, want, func(a, b Match) bool { return a.Hash == b.Hash && a.At == b.At }) {
			t.Fatalf("seed %d: got %v, want %v", seed, got, want)
		}
		numMatches += len(want)
	}
	if numMatches < 10_000 {
		t.Errorf("compared %d matches, want at least 10,000", numMatches)
	}
}

// findAll returns the chunks of an index that occur at any position of a prompt.
func findAll(f *Finder, index *Index, prompt []uint32, chunkSize int) []Match {
	const stride = 1
	return f.Find([]*Index{index}, prompt, chunkSize, stride, acceptAll, nil)
}

// The Thue-Morse sequence and its complement have equal fingerprints, whatever the base is.
func TestFind_EqualFingerprints(t *testing.T) {
	const chunkSize = 256
	const token = 1 << 20 // Both chunks consist of this token and token 0.
	one := make([]uint32, chunkSize)
	other := make([]uint32, chunkSize)
	for i := range one {
		one[i] = uint32(bits.OnesCount(uint(i))%2) * token
		other[i] = token - one[i]
	}
	if fingerprint(one) != fingerprint(other) {
		t.Fatal("the fingerprints differ")
	}
	index := &Index{}
	f := &Finder{}
	prompt := slices.Concat([]uint32{7}, one, other)
	index.Add(chunkOf("other", 0, other...))
	if got := findAll(f, index, prompt, chunkSize); len(got) != 1 || got[0].At != 1+chunkSize {
		t.Errorf("with one chunk in the index: got %v, want it at the end of the prompt", got)
	}
	if index.Has(chunkOf("one", 0, one...)) || !index.Add(chunkOf("one", 0, one...)) {
		t.Error("the index confuses two chunks with equal fingerprints")
	}
	got := findAll(f, index, prompt, chunkSize)
	if len(got) != 2 || got[0].Hash != "one" || got[0].At != 1 || got[1].Hash != "other" {
		t.Errorf("with both chunks in the index: got %v, want both in order", got)
	}
}

// TestFind_WhileChunksCome searches a prompt while another goroutine adds chunks of it to the index.
func TestFind_WhileChunksCome(t *testing.T) {
	const chunkSize, numOffsets = 16, 4000
	index := &Index{}
	done := make(chan struct{})
	prompt := make([]uint32, 4*lookupBatchSize)
	for i := range prompt {
		prompt[i] = uint32(i % 5000)
	}
	go func() {
		defer close(done)
		for i := range 20_000 {
			at := i * 7 % numOffsets // visits every offset five times, out of order
			index.Add(chunkOf(fmt.Sprint(i), int64(at), prompt[at:at+chunkSize]...))
		}
	}()
	f := &Finder{}
	for running := true; running; {
		select {
		case <-done:
			running = false
		default:
		}
		for _, m := range findAll(f, index, prompt, chunkSize) {
			if int(m.Offset) != m.At {
				t.Fatalf("got the chunk with offset %d at position %d, want them equal", m.Offset, m.At)
			}
		}
	}
	if n := len(findAll(f, index, prompt, chunkSize)); n != numOffsets {
		t.Errorf("got %d matches, want %d", n, numOffsets)
	}
}
