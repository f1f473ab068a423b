package wire

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"math/bits"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// ReadEvents reads the body of POST /events. Each batch has its entries grouped by chunk, so
// that the ranks of a chunk are together wherever they were in the list.
//
// Contents has the chunks for which wanted returns true, and is empty if wanted is nil.
//
// Errors are those of package rest, as for any invalid body. Nothing of the body is valid then.
//
// Ownership: the batches do not refer to body.
func ReadEvents(body []byte, wanted func(hash []byte) bool) ([]directory.Batch, error) {
	if batches, usual := scanEvents(body, wanted); usual {
		return batches, nil
	}
	return decodeEvents(body, wanted)
}

// What follows reads events as LMCache sends them, in one pass. What it accepts, the complete
// decoder reads in the same way; it leaves the rest to that, and all faults.
//
// Nearly everything in an entry is the same as in the one before: between the hash and the size
// there are the model, the tenant, the rank. Equal text means the same, so it is compared, not
// parsed. The same goes for the token ids, which every rank of a chunk repeats.

// scanner reads one body.
type scanner struct {
	b      []byte
	wanted func(hash []byte) bool
	d      decoder
	ids    []int64
	tokens []uint32
	hash   [chunks.MaxHash]byte
	lists  []list // of each chunk in the batch before: those of L2 are often the same as those of L1

	beforeHash, beforeIDs, beforeOffset phrase
}

// scanEvents returns false for anything unusual.
func scanEvents(body []byte, wanted func(hash []byte) bool) (batches []directory.Batch, ok bool) {
	s := scanner{b: body, wanted: wanted,
		beforeHash:   phrase{words: []string{"{", `"key"`, ":", "{", `"chunk_hash_hex"`, ":"}},
		beforeIDs:    phrase{words: []string{",", `"token_ids"`, ":"}},
		beforeOffset: phrase{words: []string{",", `"token_offset"`, ":"}},
	}
	i, ok := s.expect(0, "{", `"batches"`, ":", "[")
	for more := ok && i < len(body) && body[i] != ']'; more; i, more = rest.Expect(body, i, ",") {
		var b directory.Batch
		if b, i, ok = s.batch(i); !ok {
			return nil, false
		}
		batches = append(batches, b)
	}
	if ok {
		i, ok = s.expect(i, "]", "}")
	}
	return batches, ok && i == len(body)
}

// phrase is text that all entries have, but for white space.
type phrase struct {
	words []string
	text  []byte // as it was the last time, which it nearly always is again
}

func (s *scanner) skip(i int, p *phrase) (next int, ok bool) {
	if len(p.text) > 0 && bytes.HasPrefix(s.b[i:], p.text) {
		return rest.Blanks(s.b, i+len(p.text)), true
	}
	if next, ok = s.expect(i, p.words...); ok {
		p.text = s.b[i:next]
	}
	return next, ok
}

// expect skips words and the white space around them.
func (s *scanner) expect(i int, words ...string) (next int, ok bool) {
	i, ok = rest.Blanks(s.b, i), true
	for _, word := range words {
		if i, ok = rest.Expect(s.b, i, word); !ok {
			return i, false
		}
	}
	return i, true
}

// How many lists and objects are around the fields of a batch, and of an entry.
const (
	inBatch = 3
	inEntry = 5
)

// batch reads a batch. Its fields may have any order, but the type has to come before the
// entries.
func (s *scanner) batch(i int) (b directory.Batch, next int, ok bool) {
	if i, ok = rest.Expect(s.b, i, "{"); !ok {
		return b, i, false
	}
	var fields [fieldDropped + 1][]byte
	var g *groups
	v, entries := make([]rest.Value, len(fields)), 0
	i, ok = rest.ScanFields(s.b, i, inBatch, batchNames, fields[:], fieldEntries, func(i int) (next int, ok bool) {
		if fields[fieldType] == nil {
			return i, false
		}
		v[fieldType] = batchFields[fieldType].Read(fields[fieldType], nil, &s.d.faults)
		g = newGroups(eventType(v), s.wanted)
		entries, next, ok = s.entries(i, g)
		return next, ok
	})
	if !ok {
		return b, i, false
	}
	for i, raw := range fields {
		v[i].Raw = raw
	}
	batchFields.Read(v, nil, nil, &s.d.faults)
	if b = batchOf(v); len(s.d.faults) > 0 || check(&b, v, entries) != nil {
		return b, i, false
	}
	if g != nil {
		s.lists = s.lists[:0]
		for i := range g.chunks {
			s.lists = append(s.lists, g.chunks[i].ids)
		}
		g.fill(&b)
	}
	return b, i, true
}

// between is the text between the hash and the token ids of an entry, and what it means.
type between struct {
	text   []byte // up to the size
	size   int64
	whole  []byte // the text with the size, up to the token ids
	width  int    // of the hash
	family int32
	rank   int
}

// entries reads a list of entries.
func (s *scanner) entries(i int, g *groups) (n, next int, ok bool) {
	if i, ok = rest.Expect(s.b, i, "["); !ok {
		return 0, i, false
	}
	if i < len(s.b) && s.b[i] == ']' {
		return 0, rest.Blanks(s.b, i+1), true
	}
	var known []between
	last := 0
	for more := true; more; i, more = rest.Expect(s.b, i, ",") {
		entry := i
		if i, ok = s.skip(i, &s.beforeHash); !ok {
			return n, i, false
		}
		text := i
		hash, c := g.following(s.b, i)
		if c != nil {
			i += 1 + 2*len(hash)
		} else if hash, i, ok = s.digits(i); !ok {
			return n, i, false
		}
		if last >= len(known) || !known[last].follows(s.b[i:], len(hash)) {
			last = 0
			for last < len(known) && !known[last].follows(s.b[i:], len(hash)) {
				last++
			}
		}
		if last == len(known) {
			if last == maxKnown {
				known, last = known[:0], 0
			}
			k, ok := s.learn(entry, i, len(hash), g)
			if !ok {
				return n, i, false
			}
			known = append(known, k)
		}
		k := &known[last]
		if len(k.whole) > 0 && bytes.HasPrefix(s.b[i:], k.whole) {
			i += len(k.whole)
		} else if i, ok = s.size(i, k); !ok {
			return n, i, false
		}
		if c != nil && c.family == k.family {
			g.again(c, k.rank, k.size)
		} else {
			c = g.add(k.family, k.rank, hash, k.size)
		}
		if c.text == 0 {
			c.text = text
		}
		if i, ok = s.content(i, g, c, hash); !ok {
			return n, i, false
		}
		n++
	}
	i, ok = rest.Expect(s.b, i, "]")
	return n, i, ok
}

// maxKnown bounds the search for known text. More than that at a time, such as many tenants
// taking turns, are slower.
const maxKnown = 64

func (k *between) follows(b []byte, width int) bool {
	return k.width == width && bytes.HasPrefix(b, k.text)
}

// size reads the size behind known text, and what comes before the token ids.
func (s *scanner) size(i int, k *between) (next int, ok bool) {
	start := i
	if k.size, i, ok = rest.ScanInt(s.b, i+len(k.text)); !ok || k.size < 0 {
		return i, false
	}
	if i, ok = s.skip(i, &s.beforeIDs); ok {
		k.whole = s.b[start:i]
	}
	return i, ok
}

// learn reads the text from i up to the size, in an entry.
func (s *scanner) learn(entry, i, width int, g *groups) (k between, ok bool) {
	key := entry + 1 + bytes.IndexByte(s.b[entry+1:], '{')
	next, ok := rest.Skip(s.b, key, inEntry)
	if !ok {
		return k, false
	}
	raw := s.b[key:next]
	// Another hash would replace the first one, also under a name with escapes.
	if !utf8.Valid(raw) || bytes.Contains(s.b[i:next], []byte("chunk_hash_hex")) || bytes.IndexByte(raw, '\\') >= 0 {
		return k, false
	}
	if next, ok = s.expect(next, ",", `"size_bytes"`, ":"); !ok {
		return k, false
	}
	first, err := s.d.key(nil, raw)
	if err != nil || len(s.d.faults) > 0 {
		return k, false
	}
	k = between{text: s.b[i:next], width: width}
	k.family, k.rank = g.family(&first.Key)
	return k, true
}

// content reads the token ids of an entry, their offset, and fields of newer versions.
func (s *scanner) content(i int, g *groups, c *chunk, hash []byte) (next int, ok bool) {
	start, odd := i, 0
	if c.ids.end == 0 && g.newest < len(s.lists) {
		c.ids = s.lists[g.newest]
	}
	s.tokens, ok = s.tokens[:0], true
	switch {
	case i+2 < len(s.b) && s.b[i] == '[' && s.b[i+1] == ']':
		i = rest.Blanks(s.b, i+2)
	case g.wants(c, hash):
		s.ids, i, ok = rest.ScanInts(s.b, i, s.ids[:0])
		if s.tokens, odd = rest.TokenIDs(s.ids, s.tokens); odd >= 0 {
			s.tokens, c.asked = s.tokens[:0], false
		}
	case s.repeats(i, c.ids):
		i += c.ids.end - c.ids.start
	default:
		i, ok = s.skipIDs(i)
	}
	if c.ids = (list{start, i}); !ok {
		return i, false
	}
	if i, ok = s.skip(i, &s.beforeOffset); !ok {
		return i, false
	}
	offset, i, ok := rest.ScanInt(s.b, i)
	if !ok || offset < -1 {
		return i, false
	}
	if len(s.tokens) > 0 {
		g.content(hash, offset, s.tokens)
	}
	if next, more := rest.Expect(s.b, i, ","); more { // of a newer version
		known := [...][]byte{{}, {}, {}, {}, nil} // entryFields have been there; parentField may follow
		next, ok = rest.ScanFields(s.b, next, inEntry, entryNames, known[:], -1, nil)
		if ok && len(s.tokens) > 0 {
			g.claimParent(known[len(known)-1])
		}
		return next, ok
	}
	return rest.Expect(s.b, i, "}")
}

// list is where a list of token ids is in the body; nowhere if end is 0.
type list struct{ start, end int }

// repeats reports whether the text of a list also follows at i.
func (s *scanner) repeats(i int, l list) bool {
	return l.end > 0 && bytes.HasPrefix(s.b[i:], s.b[l.start:l.end])
}

// What follows looks at eight characters at a time, each in a byte of a number. Marks are the
// highest bits of such bytes.

const (
	ones  = 0x0101010101010101
	marks = 0x80 * ones
)

// notZero marks the bytes of x that are not 0.
func notZero(x uint64) uint64 { return ((x&^marks + 0x7f*ones) | x) & marks }

// notDigit marks the bytes that are not from '0' to '9'.
func notDigit(x uint64) uint64 {
	x ^= '0' * ones
	return ((x&^marks + (0x80-10)*ones) | x) & marks
}

// digits reads a hash in hexadecimal, and stops behind its last digit.
func (s *scanner) digits(i int) (hash []byte, next int, ok bool) {
	text, found := bytes.CutPrefix(s.b[i:], []byte{'"'})
	n := bytes.IndexByte(text, '"')
	if !found || n < 1 || n > hex.EncodedLen(len(s.hash)) {
		return nil, i, false
	}
	_, err := hex.Decode(s.hash[:], text[:n])
	return s.hash[:n/2], i + 1 + n, err == nil
}

// skipIDs skips a list of token ids that nobody wants, and the white space after it. It still
// makes sure that they are integers.
func (s *scanner) skipIDs(i int) (next int, ok bool) {
	b := s.b
	if i >= len(b) || b[i] != '[' {
		return i, false
	}
	// Ids have up to seven digits, so there is a comma among any eight characters.
	before := uint64(0x80) // whether the byte before these is no digit
	for at := i + 1; len(b)-at >= 8; at += 8 {
		x := binary.LittleEndian.Uint64(b[at:])
		other := notDigit(x)
		first := other<<8 | before                            // those behind one that is no digit
		wrong := first & (other | marks&^notZero(x^'0'*ones)) // nothing between commas, or a leading zero (or the id 0)
		if end := other & notZero(x^','*ones); end != 0 {
			n := bits.TrailingZeros64(end) / 8
			if b[at+n] == ']' && wrong<<(56-8*n) == 0 {
				return rest.Blanks(b, at+n+1), true
			}
			break
		}
		if wrong != 0 || other == 0 {
			break
		}
		before = other >> 56
	}
	s.ids, next, ok = rest.ScanInts(b, i, s.ids[:0])
	return next, ok
}
