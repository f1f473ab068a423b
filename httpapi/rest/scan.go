package rest

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"iter"
	"math/bits"
	"strconv"
	"unicode/utf16"
	"unicode/utf8"
)

// Limits of a body other than its size. Within them, scanning allocates nothing: a body
// with ten million empty lists takes only its own size.
const (
	// MaxDepth is how deeply lists and objects may be nested. No valid body has more than
	// three levels.
	MaxDepth = 64
	// maxDigits is the largest number of digits of an integer. It is Python's limit
	// (sys.int_info), and the only one that LMCache has for token ids.
	maxDigits = 4300
)

// syntaxError reports a body that is not valid JSON. As in LMCache, the response is 422 with the error's position.
type syntaxError struct {
	pos int    // in characters, as Python counts
	msg string // as in Python's json module
}

func (e *syntaxError) Error() string { return fmt.Sprintf("%s at character %d", e.msg, e.pos) }

// UnparsableBodyError reports a body that exceeds the parser's limits or has invalid text, such as invalid UTF-8 or
// excessive nesting. As in LMCache, the response is 400. Why is the reason.
type UnparsableBodyError struct{ Why string }

func (e *UnparsableBodyError) Error() string { return e.Why }

// scanner validates and skips JSON (RFC 8259) without allocating. Its errors have the messages and positions of
// Python's json module, because LMCache returns those to clients.
type scanner struct {
	buf []byte
	pos int
	err error // the first error; scanning stops there
}

// validateJSON checks that body is exactly one JSON value, and returns the value without surrounding whitespace. As
// in Python, a byte order mark is ignored.
func validateJSON(body []byte) (value []byte, err error) {
	if !utf8.Valid(body) {
		return nil, &UnparsableBodyError{Why: "the body is not valid UTF-8"}
	}
	s := scanner{buf: bytes.TrimPrefix(body, []byte("\ufeff"))}
	s.skipSpace()
	s.skipValue(0)
	s.skipSpace()
	if s.err == nil && s.pos < len(s.buf) {
		s.syntaxErrorAt("Extra data", s.pos)
	}
	return bytes.Trim(s.buf, jsonWhitespace), s.err
}

// syntaxErrorAt records a syntaxError at byte offset at, unless an error is already recorded.
func (s *scanner) syntaxErrorAt(msg string, at int) {
	if s.err == nil {
		s.err = &syntaxError{pos: utf8.RuneCount(s.buf[:at]), msg: msg}
	}
}

// rejectf records an UnparsableBodyError, unless an error is already recorded.
func (s *scanner) rejectf(format string, args ...any) {
	if s.err == nil {
		s.err = &UnparsableBodyError{Why: fmt.Sprintf(format, args...)}
	}
}

// peek returns the current byte, or 0 at the end. No JSON value contains 0 outside of
// strings.
func (s *scanner) peek() byte {
	if s.pos < len(s.buf) {
		return s.buf[s.pos]
	}
	return 0
}

func (s *scanner) skipSpace() {
	s.pos = Blanks(s.buf, s.pos)
}

// skipValue skips one JSON value. depth is the number of enclosing arrays and objects.
func (s *scanner) skipValue(depth int) {
	switch c := s.peek(); {
	case c == '{' || c == '[':
		if depth == MaxDepth {
			s.rejectf("more than %d nested arrays and objects", MaxDepth)
			return
		}
		s.skipElements(c+2, depth+1) // ']' and '}' come two after '[' and '{'
	case c == '"':
		s.skipString()
	case c == '-' || IsDigit(c):
		s.skipNumber()
	case c == 't':
		s.skipLiteral("true")
	case c == 'f':
		s.skipLiteral("false")
	case c == 'n':
		s.skipLiteral("null")
	default:
		s.syntaxErrorAt("Expecting value", s.pos)
	}
}

// skipLiteral skips word, which is true, false or null, or records a syntax error.
func (s *scanner) skipLiteral(word string) {
	if len(s.buf)-s.pos < len(word) || string(s.buf[s.pos:s.pos+len(word)]) != word {
		s.syntaxErrorAt("Expecting value", s.pos)
		return
	}
	s.pos += len(word)
}

// skipElements skips a whole array or object, from its opening bracket through the closing byte.
func (s *scanner) skipElements(closing byte, depth int) {
	s.pos++
	s.skipSpace()
	if s.peek() == closing {
		s.pos++
		return
	}
	for more := true; more; more = s.nextElement(closing) {
		if closing == '}' && !s.skipName() {
			return
		}
		s.skipValue(depth)
		s.skipSpace()
	}
}

// skipName skips a field name and its colon, and reports whether they are valid.
func (s *scanner) skipName() bool {
	if s.peek() != '"' {
		s.syntaxErrorAt("Expecting property name enclosed in double quotes", s.pos)
		return false
	}
	s.skipString()
	s.skipSpace()
	if s.peek() != ':' {
		s.syntaxErrorAt("Expecting ':' delimiter", s.pos) // unless the name was invalid already
	}
	s.pos++
	s.skipSpace()
	return s.err == nil
}

// nextElement consumes the comma or the closing byte after an element, and reports whether another element follows.
func (s *scanner) nextElement(closing byte) bool {
	if s.err != nil {
		return false
	}
	switch s.peek() {
	case ',':
		s.pos++
		s.skipSpace()
		return true
	case closing:
		s.pos++
	default:
		s.syntaxErrorAt("Expecting ',' delimiter", s.pos)
	}
	return false
}

// skipNumber skips a number. For a malformed number such as 01, 1. or 1e, only the valid prefix is skipped, and the
// caller fails at the rest, as in Python.
func (s *scanner) skipNumber() {
	start := s.pos
	if s.peek() == '-' {
		s.pos++
	}
	switch {
	case s.peek() == '0':
		s.pos++
	case IsDigit(s.peek()):
		s.skipDigits()
	default:
		s.syntaxErrorAt("Expecting value", start)
		return
	}
	integer := true
	if s.peek() == '.' && s.pos+1 < len(s.buf) && IsDigit(s.buf[s.pos+1]) {
		integer = false
		s.pos++
		s.skipDigits()
	}
	if c := s.peek(); c == 'e' || c == 'E' {
		end := s.pos
		s.pos++
		if c := s.peek(); c == '+' || c == '-' {
			s.pos++
		}
		if IsDigit(s.peek()) {
			integer = false
			s.skipDigits()
		} else {
			s.pos = end
		}
	}
	if integer && s.pos-start <= maxDigits {
		return
	}
	text := s.buf[start:s.pos]
	switch {
	case integer:
		s.rejectf("a number of more than %d digits", maxDigits)
	case overflowsFloat64(text):
		s.rejectf("a number outside the range of 64-bit floating point")
	}
}

// overflowsFloat64 reports whether a JSON number is too large for a float64. Only long numbers and numbers with an
// exponent need to be parsed.
func overflowsFloat64(text []byte) bool {
	if len(text) < 300 && bytes.IndexByte(text, 'e') < 0 && bytes.IndexByte(text, 'E') < 0 {
		return false
	}
	_, err := strconv.ParseFloat(string(text), 64)
	return err != nil
}

func (s *scanner) skipDigits() {
	i := s.pos
	b := s.buf
	for i < len(b) && IsDigit(b[i]) {
		i++
	}
	s.pos = i
}

// skipString skips a string, including its quotes.
func (s *scanner) skipString() {
	stringStart := s.pos
	s.pos++
	for s.pos < len(s.buf) {
		switch c := s.buf[s.pos]; {
		case c == '"':
			s.pos++
			return
		case c == '\\':
			if !s.skipEscape(stringStart) {
				return
			}
		case c < 0x20:
			s.syntaxErrorAt("Invalid control character at", s.pos)
			return
		default:
			s.pos = skipPlainText(s.buf, s.pos+1)
		}
	}
	s.syntaxErrorAt("Unterminated string starting at", stringStart)
}

// skipPlainText advances to the next quote, backslash or control character, or into the last seven bytes of b. It tests
// eight bytes at a time, because a prompt in base64 is one long string.
func skipPlainText(b []byte, i int) int {
	for ; i <= len(b)-8; i += 8 {
		x := binary.LittleEndian.Uint64(b[i : i+8])
		// A subtraction sets the high bit of an ASCII byte if it is too small. Borrows affect only later bytes.
		tooSmall := (x - ' '*lowBits) | ((x ^ '"'*lowBits) - lowBits) | ((x ^ '\\'*lowBits) - lowBits)
		if special := tooSmall &^ x & (0x80 * lowBits); special != 0 {
			return i + bits.TrailingZeros64(special)/8
		}
	}
	return i
}

// skipEscape skips an escape sequence or a surrogate pair, and reports whether it is valid. stringStart is the
// offset of the string's opening quote, for error messages.
func (s *scanner) skipEscape(stringStart int) bool {
	if s.pos+1 >= len(s.buf) {
		s.syntaxErrorAt("Unterminated string starting at", stringStart)
		return false
	}
	switch s.buf[s.pos+1] {
	case '"', '\\', '/', 'b', 'f', 'n', 'r', 't':
		s.pos += 2
		return true
	case 'u':
		r, ok := parseHex4(s.buf, s.pos+2)
		if !ok {
			s.syntaxErrorAt("Invalid \\uXXXX escape", s.pos+1)
			return false
		}
		if utf16.IsSurrogate(r) {
			low, ok := parseLowSurrogate(s.buf, s.pos+6)
			if !ok || utf16.DecodeRune(r, low) == utf8.RuneError {
				s.rejectf("a string with an unpaired surrogate")
				return false
			}
			s.pos += 6
		}
		s.pos += 6
		return true
	}
	s.syntaxErrorAt("Invalid \\escape", s.pos)
	return false
}

// parseLowSurrogate parses the \uXXXX escape at b[at:] that must follow a high surrogate.
func parseLowSurrogate(b []byte, at int) (rune, bool) {
	if at+1 >= len(b) || b[at] != '\\' || b[at+1] != 'u' {
		return 0, false
	}
	return parseHex4(b, at+2)
}

// parseHex4 parses the four hexadecimal digits at b[at:].
func parseHex4(b []byte, at int) (r rune, ok bool) {
	if at+4 > len(b) {
		return 0, false
	}
	v, err := strconv.ParseUint(string(b[at:at+4]), 16, 16)
	return rune(v), err == nil
}

// IsDigit reports whether c is an ASCII digit.
func IsDigit(c byte) bool { return c >= '0' && c <= '9' }

// decodeString decodes a valid JSON string literal.
func decodeString(raw []byte) (s string) {
	if bytes.IndexByte(raw, '\\') < 0 {
		return string(raw[1 : len(raw)-1])
	}
	if err := json.Unmarshal(raw, &s); err != nil {
		panic("bug: a string that the scanner has accepted: " + err.Error())
	}
	return s
}

// Text decodes raw if it is a JSON string, and returns false for any other valid JSON value.
func Text(raw []byte) (string, bool) {
	if raw[0] != '"' {
		return "", false
	}
	return decodeString(raw), true
}

// Skip returns the offset after the JSON value at b[i:], or false if the value is invalid. depth is the number of
// enclosing arrays and objects. Skip does not validate UTF-8.
func Skip(b []byte, i, depth int) (next int, ok bool) {
	s := scanner{buf: b, pos: i}
	s.skipValue(depth)
	return s.pos, s.err == nil
}

// eachField calls f with the quoted name and the value of each field of a valid JSON object.
func eachField(object []byte, f func(rawName, value []byte)) {
	s := scanner{buf: object, pos: 1}
	for {
		s.skipSpace()
		switch s.peek() {
		case '}':
			return
		case ',':
			s.pos++
			continue
		}
		start := s.pos
		s.skipString()
		name := s.buf[start:s.pos]
		s.skipSpace()
		s.pos++ // the colon
		s.skipSpace()
		start = s.pos
		s.skimValue()
		f(name, s.buf[start:s.pos])
	}
}

// skimValue is like skipValue, but does not validate the elements of a flat array, such as a prompt.
func (s *scanner) skimValue() {
	if s.peek() == '[' {
		elements, _, isClosed := bytes.Cut(s.buf[s.pos+1:], []byte("]"))
		if isClosed && bytes.IndexByte(elements, '"') < 0 && bytes.IndexByte(elements, '[') < 0 {
			s.pos += len(elements) + len("[]")
			return
		}
	}
	s.skipValue(0)
}

// RawFields yields the name and the JSON text of each field of an object, including repeated ones. It yields nothing
// for other values, and stops at a syntax error, except within an array of numbers, which it does not read.
func RawFields(object []byte) iter.Seq2[string, []byte] {
	return func(yield func(string, []byte) bool) {
		s := scanner{buf: bytes.TrimPrefix(object, []byte("\ufeff"))}
		var more bool
		for s.pos, more = Expect(s.buf, Blanks(s.buf, 0), "{"); more; more = s.nextElement('}') {
			start := s.pos
			if !s.skipName() {
				return
			}
			name := bytes.TrimRight(s.buf[start:s.pos], jsonWhitespace+":")
			start = s.pos
			s.skimValue()
			if s.err != nil || !yield(decodeString(name), s.buf[start:s.pos]) {
				return
			}
			s.skipSpace()
		}
	}
}

// EachElement calls f with the index and the text of each element of a valid JSON array, until f returns false. n
// is the number of calls that returned true.
func EachElement(list []byte, f func(i int, raw []byte) bool) (n int) {
	s := scanner{buf: list, pos: 1}
	for {
		s.skipSpace()
		switch s.peek() {
		case ']':
			return n
		case ',':
			s.pos++
			continue
		}
		start := s.pos
		s.skipValue(0)
		if !f(n, s.buf[start:s.pos]) {
			return n
		}
		n++
	}
}
