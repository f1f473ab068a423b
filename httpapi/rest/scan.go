package rest

import (
	"bytes"
	"encoding/json"
	"fmt"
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

// syntaxError is returned for bodies that are not valid JSON. LMCache answers them with 422
// and the position of the error.
type syntaxError struct {
	pos int    // in characters, as Python counts
	msg string // as in Python's json module
}

func (e *syntaxError) Error() string { return fmt.Sprintf("%s at character %d", e.msg, e.pos) }

// SenselessError is returned for bodies that LMCache answers with 400, because JSON parsers
// reject them although their grammar may be correct.
type SenselessError struct{ Why string }

func (e *SenselessError) Error() string { return e.Why }

// scanner scans JSON (RFC 8259) without building anything. Its errors have the messages and
// positions of Python's json module, because LMCache returns those.
//
// After check has accepted the buffer, the other methods cannot find syntax errors.
type scanner struct {
	buf []byte
	pos int
	err error // the first error; scanning stops there
}

// check scans the whole buffer as one JSON value, and returns that without the white space around it. Like Python, it
// skips a byte order mark.
func check(body []byte) (value []byte, err error) {
	if !utf8.Valid(body) {
		return nil, &SenselessError{"the body is not valid UTF-8"}
	}
	s := scanner{buf: bytes.TrimPrefix(body, []byte("\ufeff"))}
	s.space()
	s.value(0)
	s.space()
	if s.err == nil && s.pos < len(s.buf) {
		s.fail("Extra data", s.pos)
	}
	return bytes.Trim(s.buf, blanks), s.err
}

func (s *scanner) fail(msg string, at int) {
	if s.err == nil {
		s.err = &syntaxError{pos: utf8.RuneCount(s.buf[:at]), msg: msg}
	}
}

func (s *scanner) refuse(format string, args ...any) {
	if s.err == nil {
		s.err = &SenselessError{fmt.Sprintf(format, args...)}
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

func (s *scanner) space() {
	s.pos = Blanks(s.buf, s.pos)
}

// value skips one value. depth is the number of lists and objects around it.
func (s *scanner) value(depth int) {
	switch c := s.peek(); {
	case c == '{' || c == '[':
		if depth == MaxDepth {
			s.refuse("more than %d nested arrays and objects", MaxDepth)
			return
		}
		s.elements(c+2, depth+1) // ']' and '}' come two after '[' and '{'
	case c == '"':
		s.str()
	case c == '-' || IsDigit(c):
		s.number()
	case c == 't':
		s.literal("true")
	case c == 'f':
		s.literal("false")
	case c == 'n':
		s.literal("null")
	default:
		s.fail("Expecting value", s.pos)
	}
}

func (s *scanner) literal(word string) {
	if len(s.buf)-s.pos < len(word) || string(s.buf[s.pos:s.pos+len(word)]) != word {
		s.fail("Expecting value", s.pos)
		return
	}
	s.pos += len(word)
}

// elements skips the elements of a list, or the names and values of an object.
func (s *scanner) elements(closing byte, depth int) {
	s.pos++
	if s.space(); s.peek() == closing {
		s.pos++
		return
	}
	for more := true; more; more = s.more(closing) {
		if closing == '}' && !s.name() {
			return
		}
		s.value(depth)
		s.space()
	}
}

// name skips a name in an object, and the colon.
func (s *scanner) name() bool {
	if s.peek() != '"' {
		s.fail("Expecting property name enclosed in double quotes", s.pos)
		return false
	}
	s.str()
	if s.space(); s.peek() != ':' {
		s.fail("Expecting ':' delimiter", s.pos) // unless the name was invalid already
	}
	s.pos++
	s.space()
	return s.err == nil
}

// more is called after each element. At a comma, it moves to the next element and returns
// true.
func (s *scanner) more(closing byte) bool {
	if s.err != nil {
		return false
	}
	switch s.peek() {
	case ',':
		s.pos++
		s.space()
		return true
	case closing:
		s.pos++
	default:
		s.fail("Expecting ',' delimiter", s.pos)
	}
	return false
}

// number skips a number. If a number is not valid JSON (01, 1., 1e), it skips the valid
// part, and the caller fails at the rest, as in Python.
func (s *scanner) number() {
	start := s.pos
	if s.peek() == '-' {
		s.pos++
	}
	switch {
	case s.peek() == '0':
		s.pos++
	case IsDigit(s.peek()):
		s.digits()
	default:
		s.fail("Expecting value", start)
		return
	}
	integer := true
	if s.peek() == '.' && s.pos+1 < len(s.buf) && IsDigit(s.buf[s.pos+1]) {
		integer = false
		s.pos++
		s.digits()
	}
	if c := s.peek(); c == 'e' || c == 'E' {
		end := s.pos
		s.pos++
		if c := s.peek(); c == '+' || c == '-' {
			s.pos++
		}
		if IsDigit(s.peek()) {
			integer = false
			s.digits()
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
		s.refuse("a number of more than %d digits", maxDigits)
	case tooLarge(text):
		s.refuse("a number outside the range of 64-bit floating point")
	}
}

// tooLarge reports whether a number is infinite as a float64. Short numbers without an
// exponent never are, so hardly any number needs to be parsed.
func tooLarge(text []byte) bool {
	if len(text) < 300 && bytes.IndexByte(text, 'e') < 0 && bytes.IndexByte(text, 'E') < 0 {
		return false
	}
	_, err := strconv.ParseFloat(string(text), 64)
	return err != nil
}

func (s *scanner) digits() {
	i, b := s.pos, s.buf
	for i < len(b) && IsDigit(b[i]) {
		i++
	}
	s.pos = i
}

// str skips a string.
func (s *scanner) str() {
	open := s.pos
	s.pos++
	for s.pos < len(s.buf) {
		switch c := s.buf[s.pos]; {
		case c == '"':
			s.pos++
			return
		case c == '\\':
			if !s.escape(open) {
				return
			}
		case c < 0x20:
			s.fail("Invalid control character at", s.pos)
			return
		default:
			s.pos++
		}
	}
	s.fail("Unterminated string starting at", open)
}

// escape skips an escape sequence, or both escapes of a surrogate pair.
func (s *scanner) escape(open int) bool {
	if s.pos+1 >= len(s.buf) {
		s.fail("Unterminated string starting at", open)
		return false
	}
	switch s.buf[s.pos+1] {
	case '"', '\\', '/', 'b', 'f', 'n', 'r', 't':
		s.pos += 2
		return true
	case 'u':
		r, ok := hex4(s.buf, s.pos+2)
		if !ok {
			s.fail("Invalid \\uXXXX escape", s.pos+1)
			return false
		}
		if utf16.IsSurrogate(r) {
			low, ok := lowHalf(s.buf, s.pos+6)
			if !ok || utf16.DecodeRune(r, low) == utf8.RuneError {
				s.refuse("a string with an unpaired surrogate")
				return false
			}
			s.pos += 6
		}
		s.pos += 6
		return true
	}
	s.fail("Invalid \\escape", s.pos)
	return false
}

func lowHalf(b []byte, at int) (rune, bool) {
	if at+1 >= len(b) || b[at] != '\\' || b[at+1] != 'u' {
		return 0, false
	}
	return hex4(b, at+2)
}

func hex4(b []byte, at int) (r rune, ok bool) {
	if at+4 > len(b) {
		return 0, false
	}
	v, err := strconv.ParseUint(string(b[at:at+4]), 16, 16)
	return rune(v), err == nil
}

func IsDigit(c byte) bool { return c >= '0' && c <= '9' }

// text decodes a string literal that check has accepted.
func text(raw []byte) (s string) {
	if bytes.IndexByte(raw, '\\') < 0 {
		return string(raw[1 : len(raw)-1])
	}
	if err := json.Unmarshal(raw, &s); err != nil {
		panic("bug: a string that the scanner has accepted: " + err.Error())
	}
	return s
}
