package lmcache

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/internal/encoding/msgpack"
)

// packJSON converts a frame that is one JSON object to MessagePack, so that one decoder validates the fields of
// both formats. Repeated names are kept: the last one counts.
func packJSON(frame []byte) ([]byte, *DecodeError) {
	if !utf8.Valid(frame) {
		return nil, &DecodeError{Reason: ReasonUTF8, Detail: "json is not valid UTF-8"}
	}
	p := jsonPacker{text: frame, out: make([]byte, 0, len(frame))}
	p.value(0)
	p.peek()
	if p.pos < len(frame) {
		p.fail(ReasonTrailing, "%d bytes after the json object", len(frame)-p.pos)
	}
	return p.out, p.err
}

// jsonPacker converts the JSON in text to MessagePack, which it appends to out. It parses containers, plain strings
// and unsigned integers itself, and uses encoding/json for escapes and to validate other scalars.
type jsonPacker struct {
	text []byte
	pos  int // read offset in text
	out  []byte
	err  *DecodeError // the first error
}

// fail records the first error and moves to the end of the input, which stops parsing.
func (p *jsonPacker) fail(reason Reason, format string, args ...any) {
	if p.err == nil {
		p.err = &DecodeError{Reason: reason, Detail: fmt.Sprintf(format, args...)}
	}
	p.pos = len(p.text)
}

// failSyntax records a syntax error at the given offset, or a truncation error if the input has ended.
func (p *jsonPacker) failSyntax(offset int) {
	if p.pos >= len(p.text) {
		p.fail(ReasonTruncated, "json ends too early")
		return
	}
	p.fail(ReasonSyntax, "json is invalid at byte %d: %s", offset, quoted(p.text[offset:]))
}

// peek skips whitespace and returns the next byte without consuming it. It returns 0 at the end of the input.
func (p *jsonPacker) peek() byte {
	for ; p.pos < len(p.text); p.pos++ {
		if c := p.text[p.pos]; c != ' ' && c != '\t' && c != '\n' && c != '\r' {
			return c
		}
	}
	return 0
}

// expect consumes the byte c after optional whitespace, or records an error.
func (p *jsonPacker) expect(c byte) {
	if p.peek() != c {
		p.failSyntax(p.pos)
		return
	}
	p.pos++
}

// value converts the next JSON value. depth is the number of enclosing containers.
func (p *jsonPacker) value(depth int) {
	switch c := p.peek(); {
	case c == '"':
		p.str()
	case c != '{' && c != '[':
		p.scalar()
	case depth == msgpack.MaxDepth:
		p.fail(ReasonDepth, "more than %d nested containers", msgpack.MaxDepth)
	case c == '{':
		p.container(msgpack.Map32, '}', depth+1)
	default:
		p.container(msgpack.Array32, ']', depth+1)
	}
}

// container packs an object or an array. Its header has the widest form, because the number of
// elements is only known at the end.
func (p *jsonPacker) container(header, closing byte, depth int) {
	p.pos++
	p.out = append(p.out, header, 0, 0, 0, 0)
	lengthOffset := len(p.out) - 4
	var n uint32
	for ; p.err == nil && p.peek() != closing; n++ {
		if n > 0 {
			p.expect(',')
		}
		if header == msgpack.Map32 {
			p.str()
			p.expect(':')
		}
		p.value(depth)
	}
	p.expect(closing)
	binary.BigEndian.PutUint32(p.out[lengthOffset:], n)
}

// str converts a JSON string.
func (p *jsonPacker) str() {
	p.expect('"')
	start := p.pos
	escapes := false
	for ; p.pos < len(p.text) && p.text[p.pos] != '"'; p.pos++ {
		switch c := p.text[p.pos]; {
		case c < ' ':
			p.failSyntax(p.pos)
			return
		case c == '\\':
			escapes = true
			p.pos++
		}
	}
	if p.pos >= len(p.text) {
		p.failSyntax(start)
		return
	}
	text := p.text[start:p.pos]
	p.pos++
	if escapes {
		text = p.unescape(text)
	}
	p.out = msgpack.AppendStr(p.out, string(text))
}

// unescape resolves the escape sequences in a JSON string. It rejects unpaired surrogates.
func (p *jsonPacker) unescape(text []byte) []byte {
	var s string
	if json.Unmarshal([]byte(`"`+string(text)+`"`), &s) != nil {
		p.fail(ReasonSyntax, "json has an unknown escape in %s", quoted(text))
	}
	// encoding/json decodes an unpaired surrogate as U+FFFD. Detect this by comparing the number of U+FFFD in the
	// result with the number in the input, whether literal or escaped.
	input := strings.ToLower(strings.ReplaceAll(string(text), `\\`, ""))
	if strings.Count(s, "\ufffd") > strings.Count(input, "\ufffd")+strings.Count(input, `\ufffd`) {
		p.fail(ReasonUTF8, "json has a surrogate without its other half in %s", quoted(text))
	}
	return []byte(s)
}

// scalar packs a number, true, false or null. Numbers without fraction and exponent become ints,
// from -2^63 to 2^64-1, others floats.
func (p *jsonPacker) scalar() {
	start := p.pos
	for ; p.pos < len(p.text); p.pos++ {
		if c := p.text[p.pos]; c <= ' ' || c == ',' || c == ']' || c == '}' {
			break
		}
	}
	text := string(p.text[start:p.pos])
	if v, err := strconv.ParseUint(text, 10, 64); err == nil && text[0] != '0' {
		p.out = msgpack.AppendUint(p.out, v)
		return
	}
	switch {
	case !json.Valid([]byte(text)):
		p.failSyntax(start)
	case text == "null":
		p.out = msgpack.AppendNil(p.out)
	case text == "true", text == "false":
		p.out = msgpack.AppendBool(p.out, text == "true")
	case strings.ContainsAny(text, ".eE"):
		f, err := strconv.ParseFloat(text, 64)
		if err != nil {
			p.fail(ReasonRange, "json number %s is beyond float64", quoted([]byte(text)))
		}
		p.out = msgpack.AppendFloat(p.out, f)
	default:
		v, err := strconv.ParseInt(text, 10, 64)
		if err != nil {
			p.fail(ReasonRange, "json integer %s is beyond 64 bits", quoted([]byte(text)))
		}
		p.out = msgpack.AppendInt(p.out, v)
	}
}
