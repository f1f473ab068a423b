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

// packJSON converts a frame that is one JSON object to MessagePack, so that a single decoder has
// the rules for the fields. Repeated names are kept: the last one counts.
func packJSON(frame []byte) ([]byte, *DecodeError) {
	if !utf8.Valid(frame) {
		return nil, &DecodeError{Reason: ReasonUTF8, Detail: "json is not valid UTF-8"}
	}
	p := jsonPacker{text: frame, out: make([]byte, 0, len(frame))}
	p.value(0)
	if p.next(); p.at < len(frame) {
		p.fail(ReasonTrailing, "%d bytes after the json object", len(frame)-p.at)
	}
	return p.out, p.err
}

// jsonPacker reads JSON from text at at, and appends it to out. It knows containers; what is in
// them and not of the usual form is left to encoding/json.
type jsonPacker struct {
	text []byte
	at   int
	out  []byte
	err  *DecodeError // the first error: at is then the end
}

func (p *jsonPacker) fail(reason Reason, format string, args ...any) {
	if p.err == nil {
		p.err = &DecodeError{Reason: reason, Detail: fmt.Sprintf(format, args...)}
	}
	p.at = len(p.text)
}

func (p *jsonPacker) invalid(at int) {
	if p.at >= len(p.text) {
		p.fail(ReasonTruncated, "json ends too early")
		return
	}
	p.fail(ReasonSyntax, "json is invalid at byte %d: %s", at, quoted(p.text[at:]))
}

// next moves past spaces and returns the byte there, or 0 at the end: nothing valid begins with 0.
func (p *jsonPacker) next() byte {
	for ; p.at < len(p.text); p.at++ {
		if c := p.text[p.at]; c != ' ' && c != '\t' && c != '\n' && c != '\r' {
			return c
		}
	}
	return 0
}

func (p *jsonPacker) expect(c byte) {
	if p.next() != c {
		p.invalid(p.at)
		return
	}
	p.at++
}

// value packs any value that is within depth containers.
func (p *jsonPacker) value(depth int) {
	switch c := p.next(); {
	case c == '"':
		p.str()
	case c != '{' && c != '[':
		p.scalar()
	case depth == MaxDepth:
		p.fail(ReasonDepth, "more than %d nested containers", MaxDepth)
	case c == '{':
		p.container(msgpack.Map32, '}', depth+1)
	default:
		p.container(msgpack.Array32, ']', depth+1)
	}
}

// container packs an object or an array. Its header has the widest form, because the number of
// elements is only known at the end.
func (p *jsonPacker) container(header, last byte, depth int) {
	p.at++
	p.out = append(p.out, header, 0, 0, 0, 0)
	length, n := len(p.out)-4, uint32(0)
	for ; p.err == nil && p.next() != last; n++ {
		if n > 0 {
			p.expect(',')
		}
		if header == msgpack.Map32 {
			p.str()
			p.expect(':')
		}
		p.value(depth)
	}
	p.expect(last)
	binary.BigEndian.PutUint32(p.out[length:], n)
}

func (p *jsonPacker) str() {
	p.expect('"')
	start, escapes := p.at, false
	for ; p.at < len(p.text) && p.text[p.at] != '"'; p.at++ {
		switch c := p.text[p.at]; {
		case c < ' ':
			p.invalid(p.at)
			return
		case c == '\\':
			escapes = true
			p.at++
		}
	}
	if p.at >= len(p.text) {
		p.invalid(start)
		return
	}
	text := p.text[start:p.at]
	p.at++
	if escapes {
		text = p.unescape(text)
	}
	p.out = msgpack.AppendStr(p.out, string(text))
}

func (p *jsonPacker) unescape(text []byte) []byte {
	var s string
	if json.Unmarshal([]byte(`"`+string(text)+`"`), &s) != nil {
		p.fail(ReasonSyntax, "json has an unknown escape in %s", quoted(text))
	}
	// Half a surrogate is read as U+FFFD. More of them than the text has, as itself or as an escape:
	meant := strings.ToLower(strings.ReplaceAll(string(text), `\\`, ""))
	if strings.Count(s, "\ufffd") > strings.Count(meant, "\ufffd")+strings.Count(meant, `\ufffd`) {
		p.fail(ReasonUTF8, "json has a surrogate without its other half in %s", quoted(text))
	}
	return []byte(s)
}

// scalar packs a number, true, false or null. Numbers without fraction and exponent become ints,
// from -2^63 to 2^64-1, others floats.
func (p *jsonPacker) scalar() {
	start := p.at
	for ; p.at < len(p.text); p.at++ {
		if c := p.text[p.at]; c <= ' ' || c == ',' || c == ']' || c == '}' {
			break
		}
	}
	text := string(p.text[start:p.at])
	if v, err := strconv.ParseUint(text, 10, 64); err == nil && text[0] != '0' {
		p.out = msgpack.AppendUint(p.out, v)
		return
	}
	switch {
	case !json.Valid([]byte(text)):
		p.invalid(start)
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
