package trace

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"unicode/utf8"
)

// This file parses JSON without encoding/json, which is too slow for lookup logs: a million requests are several
// gigabytes of hashes.

const (
	readSize       = 1 << 20
	maxObjectBytes = 256 << 20
	maxNesting     = 64
)

// errIncomplete means that the text ends inside a value.
var errIncomplete = errors.New("invalid JSON: the file ends in the middle of an object")

// cursor is a position in JSON text. After an error, its methods do nothing.
type cursor struct {
	text  []byte
	pos   int
	depth int
	err   error
}

// peek skips white space and returns the next byte, or 0 after an error.
func (c *cursor) peek() byte {
	for ; c.err == nil && c.pos < len(c.text); c.pos++ {
		if b := c.text[c.pos]; b != ' ' && b != '\n' && b != '\r' && b != '\t' {
			return b
		}
	}
	if c.err == nil {
		c.err = errIncomplete
	}
	return 0
}

func (c *cursor) fail(want string) {
	if c.err == nil {
		c.err = fmt.Errorf("invalid JSON: want %s before %.30q", want, firstLine(c.text[c.pos:]))
	}
}

// elements calls each for every element of the array or object at the cursor. each must consume the element.
func (c *cursor) elements(closing byte, each func()) {
	c.depth++
	if c.depth > maxNesting {
		c.fail("less nesting")
	}
	c.pos++
	for more := c.peek() != closing; more && c.err == nil; {
		each()
		switch c.peek() {
		case ',':
			c.pos++
		case closing:
			more = false
		default:
			c.fail(fmt.Sprintf("a comma or %c", closing))
		}
	}
	if c.err == nil {
		c.pos++
	}
	c.depth--
}

// fields calls each for every field of the object at the cursor. each must consume the value.
func (c *cursor) fields(each func(name []byte)) {
	c.elements('}', func() {
		if c.peek() != '"' {
			c.fail("a field name in double quotes")
		}
		name := c.value()
		if c.peek() != ':' {
			c.fail("a colon")
			return
		}
		c.pos++
		each(name[1 : len(name)-1])
	})
}

// value consumes any value and returns its text. It does not check the spelling of numbers and literals.
func (c *cursor) value() []byte {
	first := c.peek()
	start := c.pos
	switch {
	case c.err != nil:
	case first == '{':
		c.fields(func([]byte) { c.value() })
	case first == '[':
		c.elements(']', func() { c.value() })
	case first == '"':
		c.skipString()
	default:
		for c.pos < len(c.text) && !endsLiteral(c.text[c.pos]) {
			c.pos++
		}
		if c.pos == start {
			c.fail("a value")
		}
	}
	if c.err != nil {
		return nil
	}
	return c.text[start:c.pos]
}

func endsLiteral(b byte) bool { return b <= ' ' || b == ',' || b == ']' || b == '}' || b == '"' }

func (c *cursor) skipString() {
	for c.pos++; ; {
		length := bytes.IndexByte(c.text[c.pos:], '"')
		if length < 0 {
			c.err = errIncomplete
			return
		}
		c.pos += length + 1
		backslashes := 0
		for c.text[c.pos-2-backslashes] == '\\' {
			backslashes++
		}
		if backslashes%2 == 0 {
			return
		}
	}
}

func firstLine(text []byte) []byte {
	if end := bytes.IndexAny(text, "\r\n"); end >= 0 {
		return text[:end]
	}
	return text
}

// scanner splits a text into JSON objects. They may follow each other, as in JSON Lines, or be the elements of an
// array.
type scanner struct {
	source  io.Reader
	buffer  []byte
	unread  []byte // the end of buffer
	atEOF   bool
	line    int // of the start of unread
	started bool
	inArray bool
	closed  bool // the array has ended
}

// fill reads more text. It invalidates all slices of the buffer.
func (s *scanner) fill() error {
	if len(s.unread) > maxObjectBytes {
		return fmt.Errorf("the object is larger than %d MiB", maxObjectBytes>>20)
	}
	s.buffer = append(s.buffer[:0], s.unread...)
	s.buffer = slices.Grow(s.buffer, max(readSize, len(s.buffer)))
	for len(s.buffer) < cap(s.buffer) && !s.atEOF {
		n, err := s.source.Read(s.buffer[len(s.buffer):cap(s.buffer)])
		s.buffer = s.buffer[:len(s.buffer)+n]
		s.atEOF = errors.Is(err, io.EOF)
		if err != nil && !s.atEOF {
			return explainReadError(err)
		}
	}
	s.unread = s.buffer
	return nil
}

func (s *scanner) consume(n int) {
	s.line += bytes.Count(s.unread[:n], []byte("\n"))
	s.unread = s.unread[n:]
}

// next calls parse with a cursor at the next object, and returns the object's line. It calls parse again if the text
// that was read so far ends inside the object. At the end of the text, it returns io.EOF.
func (s *scanner) next(parse func(*cursor)) (line int, err error) {
	if err := s.seekObject(); err != nil {
		return s.line, err
	}
	for line = s.line; ; {
		c := cursor{text: s.unread}
		parse(&c)
		if c.err == nil {
			s.consume(c.pos)
			return line, nil
		}
		if !errors.Is(c.err, errIncomplete) || s.atEOF {
			return line, c.err
		}
		if err := s.fill(); err != nil {
			return line, err
		}
	}
}

// seekObject skips to the opening brace of the next object.
func (s *scanner) seekObject() error {
	for {
		if len(s.unread) == 0 && !s.atEOF {
			if err := s.fill(); err != nil {
				return err
			}
		}
		if len(s.unread) == 0 {
			if s.inArray {
				return errors.New("invalid JSON: the array is not closed")
			}
			return io.EOF
		}
		switch b := s.unread[0]; {
		case b == ' ' || b == '\n' || b == '\r' || b == '\t', b == ',' && s.inArray:
		case s.closed:
			return errors.New("invalid JSON: text after the array")
		case b == '{':
			s.started = true
			return nil
		case b == '[' && !s.started:
			s.started = true
			s.inArray = true
		case b == ']' && s.inArray:
			s.inArray = false
			s.closed = true
		default:
			return s.notAnObject()
		}
		s.consume(1)
	}
}

func (s *scanner) notAnObject() error {
	text := firstLine(s.unread)
	if !utf8.Valid(text) {
		return fmt.Errorf("%.20q is not UTF-8; want JSON, either plain or compressed with gzip, zstd or bzip2", text)
	}
	if !s.started && bytes.ContainsAny(text, ",;\t") && !bytes.Contains(text, []byte("hash")) {
		return fmt.Errorf("%.60q looks like a table without hash_ids, so it does not say which prompts share a "+
			"prefix; %s", text, wantFormat)
	}
	return fmt.Errorf("%.60q is not a JSON object; %s", text, wantFormat)
}

// onLastLine reports whether the unread text is a single line at the end of the file.
func (s *scanner) onLastLine() bool {
	return s.atEOF && !s.inArray && !bytes.ContainsAny(bytes.TrimSpace(s.unread), "\r\n")
}
