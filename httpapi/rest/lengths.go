package rest

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/internal/prompt"
)

// CheckLengths returns a 400 error if a field of a JSON body exceeds its MaxItems. It stops at the limit, and stores no
// element: decoded, a prompt takes several times the size of its body. Parse calls it, and so must every user of
// ScanObject.
//
// It ignores everything after a syntax error, which the parser then reports.
//
// Cost: none for a body with fewer than two bytes for each permitted element.
func (sc Schema) CheckLengths(body []byte) error {
	if !slices.ContainsFunc(sc, func(f Field) bool { return f.mayBeTooLong(body) }) {
		return nil
	}
	s := scanner{buf: bytes.TrimPrefix(body, []byte("\ufeff"))}
	s.skipSpace()
	if s.peek() != '{' {
		return nil
	}
	s.pos = Blanks(s.buf, s.pos+1)
	for more := true; more; more = s.nextElement('}') {
		start := s.pos
		if !s.skipName() {
			return nil
		}
		i := sc.fieldIndex(bytes.TrimRight(s.buf[start:s.pos], jsonWhitespace+":"))
		if i < 0 || sc[i].maxItems() == 0 {
			s.skipValue(1)
		} else if err := sc[i].checkLength(&s); err != nil {
			return err
		}
		s.skipSpace()
	}
	return nil
}

// maxItems returns the field's limit, or 0 if it has none.
func (f *Field) maxItems() int {
	if f.Kind == KindInts {
		return cmp.Or(f.MaxItems, prompt.MaxTokens)
	}
	return f.MaxItems
}

// mayBeTooLong reports whether a body has room for more elements than the field allows.
func (f *Field) mayBeTooLong(body []byte) bool {
	limit := f.maxItems()
	switch {
	case limit == 0 || len(body) <= 2*limit:
		return false
	case f.Kind == KindString:
		return packedTokens(len(body)) > limit
	}
	return bytes.Count(body, []byte(",")) >= limit
}

// checkLength skips the field's value, unless it is too long.
func (f *Field) checkLength(s *scanner) error {
	name := f.Name
	limit := f.maxItems()
	count := 0
	switch {
	case f.Kind == KindString && s.peek() == '"':
		name = "token_ids" // as in LMCache's message
		count = s.countPackedTokens()
	case f.Kind != KindString && s.peek() == '[':
		count = s.countElements(limit)
	default:
		s.skipValue(1)
	}
	if count > limit {
		return &Problem{Code: CodeBadBody, Detail: prompt.LimitMessage(name, limit, count), Plain: true}
	}
	return nil
}

// countElements skips an array in a top-level field, and returns its length. If that exceeds limit, it stops there, and
// assumes that the remaining elements are numbers.
func (s *scanner) countElements(limit int) (count int) {
	s.pos = Blanks(s.buf, s.pos+1)
	if s.peek() == ']' {
		s.pos++
		return 0
	}
	for more := true; more; more = s.nextElement(']') {
		count++
		if count > limit {
			remainder, _, _ := bytes.Cut(s.buf[s.pos:], []byte("]"))
			return count + bytes.Count(remainder, []byte(","))
		}
		s.skipValue(2)
		s.skipSpace()
	}
	return count
}

// countPackedTokens skips a string, and returns the number of token IDs that it holds in base64.
func (s *scanner) countPackedTokens() int {
	digits := 0
	start := s.pos
	for s.pos++; s.pos < len(s.buf) && s.buf[s.pos] != '"'; {
		at := s.pos
		if s.buf[at] != '\\' {
			s.pos++
		} else if !s.skipEscape(start) {
			return 0
		} else if s.buf[at+1] == 'n' || s.buf[at+1] == 'r' {
			continue // Decoders ignore line breaks.
		}
		digits++
	}
	s.pos++
	return packedTokens(digits)
}

// packedTokens returns how many 32-bit token IDs fit into a number of base64 digits. Padding is too short to add one.
func packedTokens(digits int) int { return digits * 6 / 32 }
