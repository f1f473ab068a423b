package wire

import (
	"bytes"
	"slices"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/warmpool"
)

// scanner parses a POST /events body in one pass. It accepts every valid body, with fields in any order, but reports
// no errors: the decoder explains why a body is invalid.
//
// Scanning has no side effects. Token IDs are decoded into a scratch buffer, and selected once the whole body is known
// to be valid.
//
// By convention, a method takes the offset i in body at which to start, and returns the offset next of the first
// byte after the value and its trailing whitespace. ok is false if the value is invalid.
type scanner struct {
	body []byte

	layouts layoutCache
	lists   int // the number of entryLists so far

	keepTokens bool

	*scanBuffers
}

// scanBuffers is the memory that successive scanners reuse. It does not refer to a body.
type scanBuffers struct {
	batches []directory.Batch
	// tokenSources lists, in the order of the body, the first usable token IDs of each chunk of a store batch.
	tokenSources []tokenSource
	sourceHashes []byte // the concatenated hashes of tokenSources
	packed       []byte // the token IDs of every tokenArray
	// prevTokens holds the token ID arrays of the previous store batch, by chunk index. The next one often repeats its
	// chunks for another rank or tier.
	prevTokens []tokenArray

	// Scratch buffers for the current entry.
	rawIDs  []int64
	tokens  []uint32
	hashBuf [chunks.MaxHash]byte
}

var scanBufferPool warmpool.Pool[scanBuffers]

// span is a range of byte offsets, by default in the request body. A span whose end is 0 is unset.
type span struct{ start, end int }

func (s span) len() int           { return s.end - s.start }
func (s span) in(b []byte) []byte { return b[s.start:s.end] }

// The number of arrays and objects that enclose the fields of the body, a batch, an entry and a key.
const (
	bodyDepth  = 1
	batchDepth = 3
	entryDepth = 5
	keyDepth   = 6
)

// scanEvents parses a valid body for ReadEvents. If the body is invalid, ok is false and wantTokens was not called.
func scanEvents(body []byte, wantTokens func(hash []byte) bool) (batches []directory.Batch, ok bool) {
	s := scanner{body: bytes.TrimPrefix(body, []byte("\ufeff")), keepTokens: wantTokens != nil,
		scanBuffers: scanBufferPool.Get()}
	if len(body) <= warmpool.MaxWarmBytes { // The buffers grow with the largest body.
		defer scanBufferPool.Put(s.scanBuffers, len(body))
	}
	s.tokenSources = s.tokenSources[:0]
	s.sourceHashes = s.sourceHashes[:0]
	s.packed = s.packed[:0]
	s.prevTokens = s.prevTokens[:0]
	valid := true
	next, ok := s.scanObject(rest.Blanks(s.body, 0), func(name []byte, i int) (next int, ok bool) {
		if string(name) == "batches" {
			batches, next, valid = s.scanBatches(i)
			if valid {
				return next, true
			}
		}
		// If a field is repeated, the last value counts, so an invalid one is not yet an error.
		return s.skipValue(i, bodyDepth)
	})
	if !ok || !valid || next != len(s.body) {
		return nil, false
	}
	s.addTokenIDs(batches, wantTokens)
	return batches, true
}

// scanBatches parses the array of batches.
func (s *scanner) scanBatches(i int) (batches []directory.Batch, next int, ok bool) {
	s.tokenSources = s.tokenSources[:0]
	next, ok = s.scanArray(i, func(i int) (next int, ok bool) {
		b, next, ok := s.scanBatch(i, len(s.batches))
		s.batches = append(s.batches, b)
		return next, ok
	})
	batches = append(batches, s.batches...)
	clear(s.batches)
	s.batches = s.batches[:0]
	return batches, next, ok
}

// scanBatch parses the batch with the given index in the body.
func (s *scanner) scanBatch(i, index int) (b directory.Batch, next int, ok bool) {
	var (
		v         [fieldDropped + 1]rest.Value
		faults    rest.Faults
		entries   entryList
		entriesAt int
	)
	firstSource := len(s.tokenSources)
	scanEntries := func(event directory.EventType) (next int, ok bool) {
		s.tokenSources = s.tokenSources[:firstSource]
		s.lists++
		entries = entryList{id: s.lists, batch: index, grouper: newChunkGrouper(event)}
		next, ok = s.scanEntries(entriesAt, &entries)
		entries.invalid = !ok
		return next, ok
	}
	// The entries are scanned where they appear, with a guess of the event type if that has not appeared yet. The other
	// fields are only located here, and converted afterward.
	next, ok = s.scanObject(i, func(name []byte, i int) (next int, ok bool) {
		field := slices.IndexFunc(batchNames, func(known string) bool { return known == string(name) })
		if field == fieldEntries {
			entriesAt = i
			if next, ok = scanEntries(likelyEventType(v[fieldType].Raw)); ok {
				return next, true
			}
		}
		next, ok = s.skipValue(i, batchDepth)
		if ok && field >= 0 && field != fieldEntries {
			v[field].Raw = bytes.TrimRight(s.body[i:next], " \t\n\r")
		}
		return next, ok
	})
	if !ok || entries.invalid {
		return b, next, false
	}
	batchFields.Read(v[:], nil, nil, &faults)
	b = batchHeader(v[:])
	if len(faults) > 0 || validateBatch(&b, v[:], entries.count) != nil {
		return b, next, false
	}
	if entries.grouper == nil { // The batch has no entries field.
		return b, next, true
	}
	if entries.grouper.event != b.Type { // event_type came after the entries
		scanEntries(b.Type)
	}
	if b.Type == directory.Store {
		s.prevTokens = s.prevTokens[:0]
		for i := range entries.grouper.chunks {
			s.prevTokens = append(s.prevTokens, entries.grouper.chunks[i].tokens)
		}
	}
	entries.grouper.finish(&b)
	return b, next, true
}

// likelyEventType returns the event type that the JSON value raw names. Without one it returns Store, whose entries
// would cost the most to scan twice.
func likelyEventType(raw []byte) directory.EventType {
	for i, name := range eventTypes {
		if len(raw) == len(name)+2 && string(raw[1:len(raw)-1]) == name {
			return directory.EventType(i + 1)
		}
	}
	return directory.Store
}

// scanObject calls field with the name of each field of an object and the offset of its value, which field must
// consume.
func (s *scanner) scanObject(i int, field func(name []byte, i int) (next int, ok bool)) (next int, ok bool) {
	return s.scanElements(i, "{", "}", func(i int) (next int, ok bool) {
		name, i, ok := s.scanString(i)
		if ok {
			i, ok = rest.Expect(s.body, i, ":")
		}
		if !ok {
			return i, false
		}
		return field(name, i)
	})
}

// scanArray calls element with the offset of each element of an array, which element must consume.
func (s *scanner) scanArray(i int, element func(i int) (next int, ok bool)) (next int, ok bool) {
	return s.scanElements(i, "[", "]", element)
}

func (s *scanner) scanElements(i int, opening, closing string, element func(i int) (int, bool)) (next int, ok bool) {
	if i, ok = rest.Expect(s.body, i, opening); !ok {
		return i, false
	}
	if next, empty := rest.Expect(s.body, i, closing); empty {
		return next, true
	}
	for more := true; more; i, more = rest.Expect(s.body, i, ",") {
		if i, ok = element(i); !ok {
			return i, false
		}
	}
	return rest.Expect(s.body, i, closing)
}

// scanString decodes a JSON string. The text may refer to the body.
func (s *scanner) scanString(i int) (text []byte, next int, ok bool) {
	raw, next, ok := s.scanValue(i, 0)
	if !ok || raw[0] != '"' {
		return nil, next, false
	}
	if bytes.IndexByte(raw, '\\') < 0 {
		return raw[1 : len(raw)-1], next, true
	}
	decoded, _ := rest.Text(raw)
	return []byte(decoded), next, true
}

// scanValue validates any JSON value and returns its text. depth is the number of enclosing arrays and objects.
func (s *scanner) scanValue(i, depth int) (raw []byte, next int, ok bool) {
	end, ok := rest.Skip(s.body, i, depth)
	if !ok || !utf8.Valid(s.body[i:end]) {
		return nil, i, false
	}
	return s.body[i:end], rest.Blanks(s.body, end), true
}

// skipValue is scanValue for a value that is not needed.
func (s *scanner) skipValue(i, depth int) (next int, ok bool) {
	_, next, ok = s.scanValue(i, depth)
	return next, ok
}

// coerce reads a field's value in any form that pydantic accepts, such as "4" or 4.0 for an integer.
func (s *scanner) coerce(i int, field *rest.Field) (v rest.Value, next int, ok bool) {
	raw, next, ok := s.scanValue(i, entryDepth)
	if !ok {
		return v, next, false
	}
	var faults rest.Faults
	v = field.Read(raw, nil, &faults)
	return v, next, len(faults) == 0
}
