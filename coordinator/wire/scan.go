package wire

import (
	"bytes"
	"encoding/hex"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// scanner is the single-pass parser for a POST /events body in LMCache's usual layout. It reports no errors: for a
// body that it does not accept, the caller falls back to the decoder.
//
// Consecutive entries differ in little more than their hashes, and every rank repeats a chunk's token IDs. The
// scanner therefore compares text with text that it has already parsed, and parses only on a mismatch.
//
// By convention, a method takes the offset i in body at which to start, and returns the offset next of the first
// unconsumed byte. ok is false if the text is not in the expected layout.
type scanner struct {
	body       []byte
	wantTokens func(hash []byte) bool // see ReadEvents
	decoder    decoder                // validates keys and batch fields

	// Scratch buffers for the current entry.
	rawIDs  []int64
	tokens  []uint32
	hashBuf [chunks.MaxHash]byte

	// prevTokenSpans holds the token ID arrays of the previous batch, by chunk index. An L2 batch often repeats the
	// chunks of the preceding L1 batch.
	prevTokenSpans []span

	// The fixed text that precedes an entry's hash, token IDs and token offset.
	beforeHash, beforeIDs, beforeOffset fixedText
}

// scanEvents is the fast path of ReadEvents. ok is false if the body is invalid or deviates from LMCache's usual
// layout; the caller then uses decodeEvents.
func scanEvents(body []byte, wantTokens func(hash []byte) bool) (batches []directory.Batch, ok bool) {
	s := scanner{
		body:         body,
		wantTokens:   wantTokens,
		beforeHash:   fixedText{tokens: []string{"{", `"key"`, ":", "{", `"chunk_hash_hex"`, ":"}},
		beforeIDs:    fixedText{tokens: []string{",", `"token_ids"`, ":"}},
		beforeOffset: fixedText{tokens: []string{",", `"token_offset"`, ":"}},
	}
	i, ok := s.expect(0, "{", `"batches"`, ":", "[")
	for more := ok && i < len(body) && body[i] != ']'; more; i, more = rest.Expect(body, i, ",") {
		var b directory.Batch
		if b, i, ok = s.scanBatch(i); !ok {
			return nil, false
		}
		batches = append(batches, b)
	}
	if ok {
		i, ok = s.expect(i, "]", "}")
	}
	return batches, ok && i == len(body)
}

// fixedText is a sequence of JSON tokens that every entry contains, with any whitespace between them.
type fixedText struct {
	tokens   []string
	lastSeen []byte // the last occurrence in the body, including whitespace; the next one is nearly always identical
}

// skipFixed consumes the fixed text p and any whitespace after it.
func (s *scanner) skipFixed(i int, p *fixedText) (next int, ok bool) {
	if len(p.lastSeen) > 0 && bytes.HasPrefix(s.body[i:], p.lastSeen) {
		return rest.Blanks(s.body, i+len(p.lastSeen)), true
	}
	if next, ok = s.expect(i, p.tokens...); ok {
		p.lastSeen = s.body[i:next]
	}
	return next, ok
}

// expect consumes the given JSON tokens and the whitespace around them.
func (s *scanner) expect(i int, tokens ...string) (next int, ok bool) {
	i = rest.Blanks(s.body, i)
	for _, token := range tokens {
		if i, ok = rest.Expect(s.body, i, token); !ok {
			return i, false
		}
	}
	return i, true
}

// The JSON nesting depth of the fields of a batch and of an entry.
const (
	batchDepth = 3
	entryDepth = 5
)

// scanBatch parses one batch object. The fields may be in any order, except that event_type must precede entries.
func (s *scanner) scanBatch(i int) (b directory.Batch, next int, ok bool) {
	if i, ok = rest.Expect(s.body, i, "{"); !ok {
		return b, i, false
	}
	var fields [fieldDropped + 1][]byte
	var g *chunkGrouper
	v := make([]rest.Value, len(fields))
	entries := 0
	readEntries := func(i int) (next int, ok bool) {
		if fields[fieldType] == nil {
			return i, false
		}
		v[fieldType] = batchFields[fieldType].Read(fields[fieldType], nil, &s.decoder.faults)
		g = newChunkGrouper(eventType(v), s.wantTokens)
		entries, next, ok = s.scanEntries(i, g)
		return next, ok
	}
	i, ok = rest.ScanFields(s.body, i, batchDepth, batchNames, fields[:], fieldEntries, readEntries)
	if !ok {
		return b, i, false
	}
	for i, raw := range fields {
		v[i].Raw = raw
	}
	batchFields.Read(v, nil, nil, &s.decoder.faults)
	b = batchHeader(v)
	if len(s.decoder.faults) > 0 || validateBatch(&b, v, entries) != nil {
		return b, i, false
	}
	if g != nil {
		s.prevTokenSpans = s.prevTokenSpans[:0]
		for i := range g.chunks {
			s.prevTokenSpans = append(s.prevTokenSpans, g.chunks[i].tokenSpan)
		}
		g.finish(&b)
	}
	return b, i, true
}

// entryTemplate caches the text between an entry's hash and its token IDs, with the values parsed from that text.
// All entries of the same model, tenant and rank match one template.
type entryTemplate struct {
	prefix         []byte // the text from the end of the hash up to the value of size_bytes
	size           int64  // size_bytes of the last matching entry
	prefixWithSize []byte // prefix, continued through that size up to the token ID array
	hashBytes      int    // length of the hash
	family         int32  // index in chunkGrouper.families
	rank           int    // bit number in the family's rank mask
}

// scanEntries parses the entries array of a batch into g, and returns the number of entries.
func (s *scanner) scanEntries(i int, g *chunkGrouper) (count, next int, ok bool) {
	if i, ok = rest.Expect(s.body, i, "["); !ok {
		return 0, i, false
	}
	if i < len(s.body) && s.body[i] == ']' {
		return 0, rest.Blanks(s.body, i+1), true
	}
	var templates []entryTemplate
	current := 0 // index of the previous entry's template
	for more := true; more; i, more = rest.Expect(s.body, i, ",") {
		entryStart := i
		if i, ok = s.skipFixed(i, &s.beforeHash); !ok {
			return count, i, false
		}

		// Read the hash, unless it is the predicted one.
		hashStart := i
		hash, c := g.predictNext(s.body, i)
		if c != nil {
			i += 1 + 2*len(hash)
		} else if hash, i, ok = s.scanHash(i); !ok {
			return count, i, false
		}

		// Find the template for the rest of the key, or create one.
		if current >= len(templates) || !templates[current].matches(s.body[i:], len(hash)) {
			current = 0
			for current < len(templates) && !templates[current].matches(s.body[i:], len(hash)) {
				current++
			}
		}
		if current == len(templates) {
			if current == maxTemplates {
				templates = templates[:0]
				current = 0
			}
			template, ok := s.parseTemplate(entryStart, i, len(hash), g)
			if !ok {
				return count, i, false
			}
			templates = append(templates, template)
		}
		template := &templates[current]

		// Read the size, unless it is unchanged.
		if len(template.prefixWithSize) > 0 && bytes.HasPrefix(s.body[i:], template.prefixWithSize) {
			i += len(template.prefixWithSize)
		} else if i, ok = s.scanSize(i, template); !ok {
			return count, i, false
		}

		if c != nil && c.family == template.family {
			g.addPredictedKey(c, template.rank, template.size)
		} else {
			c = g.addKey(template.family, template.rank, hash, template.size)
		}
		if c.hashTextOffset == 0 {
			c.hashTextOffset = hashStart
		}
		if i, ok = s.scanEntryTail(i, g, c, hash); !ok {
			return count, i, false
		}
		count++
	}
	i, ok = rest.Expect(s.body, i, "]")
	return count, i, ok
}

// maxTemplates bounds the linear search for an entryTemplate. When the limit is reached, all templates are
// discarded, so a batch that alternates among more tenants or ranks is slower.
const maxTemplates = 64

// matches reports whether the template applies to an entry whose hash has hashBytes bytes and is followed by the
// text b.
func (t *entryTemplate) matches(b []byte, hashBytes int) bool {
	return t.hashBytes == hashBytes && bytes.HasPrefix(b, t.prefix)
}

// scanSize parses the size_bytes value of an entry that matches t at offset i, and stops at the token IDs. The size
// is cached in t.
func (s *scanner) scanSize(i int, t *entryTemplate) (next int, ok bool) {
	start := i
	if t.size, i, ok = rest.ScanInt(s.body, i+len(t.prefix)); !ok || t.size < 0 {
		return i, false
	}
	if i, ok = s.skipFixed(i, &s.beforeIDs); ok {
		t.prefixWithSize = s.body[start:i]
	}
	return i, ok
}

// parseTemplate fully parses the key of the entry at entryStart, and returns a template for similar entries. i is
// the offset after the last digit of the entry's hash.
func (s *scanner) parseTemplate(entryStart, i, hashBytes int, g *chunkGrouper) (t entryTemplate, ok bool) {
	keyStart := entryStart + 1 + bytes.IndexByte(s.body[entryStart+1:], '{')
	next, ok := rest.Skip(s.body, keyStart, entryDepth)
	if !ok {
		return t, false
	}
	raw := s.body[keyStart:next]
	// A repeated chunk_hash_hex, even with an escaped name, would override the hash that was already read.
	repeatsHash := bytes.Contains(s.body[i:next], []byte("chunk_hash_hex"))
	if !utf8.Valid(raw) || repeatsHash || bytes.IndexByte(raw, '\\') >= 0 {
		return t, false
	}
	if next, ok = s.expect(next, ",", `"size_bytes"`, ":"); !ok {
		return t, false
	}
	key, err := s.decoder.decodeKey(nil, raw)
	if err != nil || len(s.decoder.faults) > 0 {
		return t, false
	}
	t = entryTemplate{prefix: s.body[i:next], hashBytes: hashBytes}
	t.family, t.rank = g.internFamily(&key.Key)
	return t, true
}

// scanEntryTail parses the end of an entry of chunk c: the token IDs, the token offset, and any fields that newer
// LMCache versions add. Wanted token IDs are added to g.
func (s *scanner) scanEntryTail(i int, g *chunkGrouper, c *groupedChunk, hash []byte) (next int, ok bool) {
	start := i
	if c.tokenSpan.end == 0 && g.lastChunk < len(s.prevTokenSpans) {
		c.tokenSpan = s.prevTokenSpans[g.lastChunk]
	}
	s.tokens = s.tokens[:0]
	ok = true
	switch {
	case i+2 < len(s.body) && s.body[i] == '[' && s.body[i+1] == ']':
		i = rest.Blanks(s.body, i+2)
	case g.shouldKeepTokens(c, hash):
		s.rawIDs, i, ok = rest.ScanInts(s.body, i, s.rawIDs[:0])
		var invalidAt int
		s.tokens, invalidAt = rest.TokenIDs(s.rawIDs, s.tokens)
		if invalidAt >= 0 { // An ID exceeds 32 bits. A later entry may still supply usable IDs.
			s.tokens = s.tokens[:0]
			c.tokensChecked = false
		}
	case s.repeatsSpan(i, c.tokenSpan):
		i += c.tokenSpan.end - c.tokenSpan.start
	default:
		i, ok = s.skipTokenIDs(i)
	}
	if !ok {
		return i, false
	}
	c.tokenSpan = span{start: start, end: i}
	if i, ok = s.skipFixed(i, &s.beforeOffset); !ok {
		return i, false
	}
	offset, i, ok := rest.ScanInt(s.body, i)
	if !ok || offset < -1 {
		return i, false
	}
	if len(s.tokens) > 0 {
		g.addTokens(hash, offset, s.tokens)
	}
	next, hasMoreFields := rest.Expect(s.body, i, ",")
	if !hasMoreFields {
		return rest.Expect(s.body, i, "}")
	}
	// The non-nil values make ScanFields reject a repetition of entryFields. The last value is for parentField.
	values := [...][]byte{{}, {}, {}, {}, nil}
	next, ok = rest.ScanFields(s.body, next, entryDepth, entryNames, values[:], -1, nil)
	if ok && len(s.tokens) > 0 {
		g.claimParent(values[len(values)-1])
	}
	return next, ok
}

// span is a range of byte offsets in the request body. A span whose end is 0 is unset.
type span struct{ start, end int }

// repeatsSpan reports whether the text at offset i repeats the text of an earlier span.
func (s *scanner) repeatsSpan(i int, earlier span) bool {
	return earlier.end > 0 && bytes.HasPrefix(s.body[i:], s.body[earlier.start:earlier.end])
}

// scanHash decodes a quoted hexadecimal hash, and stops at the closing quote. The hash is valid until the next call.
func (s *scanner) scanHash(i int) (hash []byte, next int, ok bool) {
	text, found := bytes.CutPrefix(s.body[i:], []byte{'"'})
	n := bytes.IndexByte(text, '"')
	if !found || n < 1 || n > hex.EncodedLen(len(s.hashBuf)) {
		return nil, i, false
	}
	_, err := hex.Decode(s.hashBuf[:], text[:n])
	return s.hashBuf[:n/2], i + 1 + n, err == nil
}
