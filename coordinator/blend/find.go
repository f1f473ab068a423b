package blend

import "slices"

// Match is an occurrence of a chunk in a prompt.
type Match struct {
	*Chunk
	At int // position of the chunk's first token in the prompt
}

// Finder searches prompts for indexed chunks, and reuses its buffers between searches. The zero value is ready for use.
// A Finder is not safe for concurrent use.
type Finder struct {
	sums       [lookupBatchSize]uint64 // mixed fingerprints of the current batch of positions
	candidates []candidate
	ids        []uint32        // buffer for unpacked token IDs
	considered map[*Chunk]int  // a sequence's first chunk -> number of the sequence's chunks already considered
	matched    map[string]bool // hashes of the chunks that the current search has matched
}

// lookupBatchSize is the number of prompt positions that are looked up under one lock.
const lookupBatchSize = 1024

// Find appends to into the indexed chunks of size tokens that occur in the prompt and for which usable returns true. It
// checks every position that is a multiple of stride. The matches are in prompt order. Each chunk matches at most once,
// and each position has at most one match. Among chunks with the same tokens, Find prefers the earlier index, and then
// the chunk that was added first.
func (f *Finder) Find(indexes []*Index, prompt []uint32, size, stride int, usable func(*Chunk) bool,
	into []Match) []Match {
	if size < 1 || len(prompt) < size {
		return into
	}
	if f.considered == nil {
		f.considered = map[*Chunk]int{}
		f.matched = map[string]bool{}
	}
	defer f.reset()
	r := newRollingHash(prompt, size)
	for more := true; more; {
		n := 0
		from := r.start
		for n < len(f.sums) && more {
			f.sums[n] = mix(r.fingerprint)
			n++
			more = r.remaining() >= stride
			if more {
				r.advance(stride)
			}
		}
		f.candidates = f.candidates[:0]
		for _, x := range indexes {
			f.candidates = x.lookup(f.sums[:n], from, stride, f.candidates)
		}
		if len(indexes) > 1 {
			slices.SortStableFunc(f.candidates, func(a, b candidate) int { return a.at - b.at })
		}
		lastMatchAt := -1
		for i := range f.candidates {
			c := &f.candidates[i]
			if c.at == lastMatchAt {
				continue
			}
			if chunk := f.nextUsableChunk(&c.sequence, prompt[c.at:c.at+size], usable); chunk != nil {
				lastMatchAt = c.at
				into = append(into, Match{chunk, c.at})
			}
		}
	}
	return into
}

// nextUsableChunk returns the next usable, unmatched chunk of the sequence. It returns nil if there is none, or if the
// sequence's tokens differ from window. A search considers each chunk once, even if the sequence recurs in the prompt.
func (f *Finder) nextUsableChunk(seq *sequence, window []uint32, usable func(*Chunk) bool) *Chunk {
	next := f.considered[seq.first]
	if next == seq.len() {
		return nil
	}
	f.ids = seq.first.Append(f.ids[:0])
	if !slices.Equal(f.ids, window) {
		return nil
	}
	defer func() { f.considered[seq.first] = next }()
	for next < seq.len() {
		c := seq.chunk(next)
		next++
		if !f.matched[c.Hash] && usable(c) {
			f.matched[c.Hash] = true
			return c
		}
	}
	return nil
}

// maxRetainedEntries limits the size of the buffers that a Finder keeps between searches.
const maxRetainedEntries = 1 << 14

func (f *Finder) reset() {
	if cap(f.candidates) > maxRetainedEntries {
		f.candidates = nil
	}
	if len(f.considered) > maxRetainedEntries {
		f.considered = nil
		f.matched = nil
		return
	}
	clear(f.considered)
	clear(f.matched)
}
