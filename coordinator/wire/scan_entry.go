package wire

import (
	"bytes"
	"encoding/hex"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file scans the entries of a batch. Consecutive entries differ in only a few values, so the scanner does not
// parse each entry. It compares the entry's text with a layout (see scan_layout.go), and reads only the values in
// between. As everywhere in the scanner, i is an offset in the body, and next is the offset after what was read.

// entryList is the entries array of one batch.
type entryList struct {
	id      int // positive, and unique in the body
	batch   int // index of the batch in the body
	grouper *chunkGrouper
	count   int
	invalid bool
}

// entry holds the varying values of one entry.
type entry struct {
	hash      []byte
	hashText  int           // offset of the quoted hash; 0 unless it consists of plain digits
	predicted *groupedChunk // the chunk with this hash, if it is the previous entry's chunk or the next one
	size      int64
	offset    int64
	tokens    tokenArray
	parent    span
}

// scanEntries parses the entries array of a batch into list.
func (s *scanner) scanEntries(i int, list *entryList) (next int, ok bool) {
	var e entry
	return s.scanArray(i, func(i int) (next int, ok bool) {
		l, next, ok := s.scanEntry(i, list.grouper, &e)
		if ok {
			s.addEntry(list, l, &e)
		}
		return next, ok
	})
}

// scanEntry parses an entry into e and returns its layout.
//
// Each rank has its own layout. A store batch lists its keys rank by rank, so an entry usually has the same layout as
// the previous one. An access batch lists them chunk by chunk, so the layouts of the ranks alternate. scanEntry first
// tries whichever followed the previous layout the last time, then the other possibility, and finally findLayout.
func (s *scanner) scanEntry(i int, g *chunkGrouper, e *entry) (l *layout, next int, ok bool) {
	previous := s.layouts.current
	if previous != nil {
		likely := previous
		other := previous.successor
		if previous.alternates {
			likely, other = other, likely
		}
		if next, ok = s.matchLayout(i, likely, g, e); ok {
			s.layouts.current = likely
			return likely, next, true
		}
		l = other
		if l != nil {
			next, ok = s.matchLayout(i, l, g, e)
		}
	}
	if !ok {
		l = s.findLayout(i)
		if l == nil {
			return nil, i, false
		}
		next, ok = s.matchLayout(i, l, g, e)
	}
	if previous != nil { // Correct the prediction for the next time.
		previous.alternates = l != previous
		if previous.alternates {
			previous.successor = l
		}
	}
	s.layouts.current = l
	return l, next, ok
}

// matchLayout reads the values of an entry with layout l into e. ok is false if the entry has another layout or an
// invalid value.
func (s *scanner) matchLayout(i int, l *layout, g *chunkGrouper, e *entry) (next int, ok bool) {
	*e = entry{offset: -1}
	afterHash := 0 // offset after the hash, if that is the entry's first value
	for n := range l.parts {
		part := &l.parts[n]
		if !bytes.HasPrefix(s.body[i:], part.text) {
			return i, false
		}
		i = rest.Blanks(s.body, i+len(part.text))
		switch part.slot {
		case slotHash:
			// If the hash is one that the grouper expects, its digits need no decoding.
			e.hash, e.predicted = g.predict(s.body, i)
			if e.predicted != nil {
				i = rest.Blanks(s.body, i+len(`""`)+hex.EncodedLen(len(e.hash)))
				ok = true
			} else {
				e.hash, e.hashText, i, ok = s.scanHash(i)
			}
			ok = ok && len(e.hash) == l.family.Width
			if ok && n == 0 {
				// If the rest of the entry repeats that of an earlier one, so do its values.
				if l.tail.text != nil && bytes.HasPrefix(s.body[i:], l.tail.text) {
					e.size = l.tail.size
					e.offset = l.tail.offset
					return rest.Blanks(s.body, i+len(l.tail.text)), true
				}
				afterHash = i
			}
		case slotSize:
			e.size, i, ok = s.scanInt(i, &entryFields[entrySize])
		case slotOffset:
			e.offset, i, ok = s.scanInt(i, &entryFields[entryOffset])
		case slotTokens:
			e.tokens, i, ok = s.scanEntryTokens(i, g)
		case slotParent:
			start := i
			var raw []byte
			raw, i, ok = s.scanValue(i, entryDepth)
			e.parent = span{start, start + len(raw)}
		case slotOtherEntryField:
			i, ok = s.skipValue(i, entryDepth)
		case slotOtherKeyField:
			i, ok = s.skipValue(i, keyDepth)
		case slotNone: // The entry is complete. An offset of -1 means that it is unknown.
			ok = e.size >= 0 && e.offset >= -1
		}
		if !ok {
			return i, false
		}
	}
	if afterHash > 0 && e.tokens == (tokenArray{}) {
		l.tail = entryTail{text: s.body[afterHash:i], size: e.size, offset: e.offset}
	}
	return i, true
}

// scanEntryTokens is scanTokenArray for the next entry of g. Every rank and tier repeats a chunk's token IDs, so it
// first compares the text with the arrays that it is likely to repeat.
func (s *scanner) scanEntryTokens(i int, g *chunkGrouper) (a tokenArray, next int, ok bool) {
	switch chunk := g.lastChunk; {
	case chunk+1 < len(g.chunks) && s.repeats(i, g.chunks[chunk+1].tokens):
		a = g.chunks[chunk+1].tokens // Another rank lists the same chunks in the same order.
	case len(g.chunks) < len(s.prevTokens) && s.repeats(i, s.prevTokens[len(g.chunks)]):
		a = s.prevTokens[len(g.chunks)] // The batch repeats the chunks of the previous store batch.
	case chunk < len(g.chunks) && s.repeats(i, g.chunks[chunk].tokens):
		a = g.chunks[chunk].tokens // The entry is for another rank of the previous entry's chunk.
	default:
		return s.scanTokenArray(i)
	}
	return a, rest.Blanks(s.body, i+a.end-a.start), true
}

// addEntry adds the key of a valid entry to its batch, and notes where its token IDs are.
func (s *scanner) addEntry(list *entryList, l *layout, e *entry) {
	g := list.grouper
	if l.listID != list.id { // The layout is new to this batch, and each batch numbers its own families.
		l.listID = list.id
		l.familyIndex = g.internFamily(l.family)
	}
	c := e.predicted
	if c != nil && c.family == l.familyIndex {
		g.addPredictedKey(c, l.rank, e.size)
	} else {
		c = g.addKey(l.familyIndex, l.rank, e.hash, e.size)
	}
	if c.hashTextOffset == 0 {
		c.hashTextOffset = e.hashText
	}
	c.tokens = e.tokens
	if e.tokens.packed.len() > 0 && g.claimTokens(c) {
		start := len(s.sourceHashes)
		s.sourceHashes = append(s.sourceHashes, e.hash...)
		s.tokenSources = append(s.tokenSources, tokenSource{
			batch: list.batch, hash: span{start, len(s.sourceHashes)},
			tokens: e.tokens.packed, width: e.tokens.width, parent: e.parent, offset: e.offset,
		})
	}
	list.count++
}

// scanHash decodes a chunk_hash_hex value. The hash is valid until the next call. textOffset is i if the value
// consists of plain digits, and otherwise 0.
func (s *scanner) scanHash(i int) (hash []byte, textOffset, next int, ok bool) {
	digits, quoted := bytes.CutPrefix(s.body[i:], []byte{'"'})
	if n := bytes.IndexByte(digits, '"'); quoted && n > 0 && n <= hex.EncodedLen(len(s.hashBuf)) {
		if _, err := hex.Decode(s.hashBuf[:], digits[:n]); err == nil {
			return s.hashBuf[:n/2], i, rest.Blanks(s.body, i+n+2), true
		}
	}
	text, next, ok := s.scanString(i)
	if !ok {
		return nil, 0, next, false
	}
	hash, err := fromHex(string(text))
	return hash, 0, next, err == nil && len(hash) > 0 && len(hash) <= chunks.MaxHash
}

// scanInt reads the value of an integer field.
func (s *scanner) scanInt(i int, field *rest.Field) (n int64, next int, ok bool) {
	n, next, ok = rest.ScanInt(s.body, i)
	if ok && next < len(s.body) && (s.body[next] == ',' || s.body[next] == '}') {
		return n, next, true
	}
	v, next, ok := s.coerce(i, field)
	return v.Int(), next, ok
}
