package rest

import (
	"bytes"
	"encoding/json"
	"math"
	"net/http"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/registry"
)

// WriteJSON responds with v encoded as JSON, in FastAPI's style: fields in declaration order and non-ASCII text
// unescaped. After an encoding error, nothing has been written.
func (s *Server) WriteJSON(w http.ResponseWriter, status int, v any) error {
	b, err := PlainJSON(v)
	if err != nil {
		return err
	}
	s.Write(w, status, "application/json", b)
	return nil
}

// PlainJSON encodes v like json.Marshal, but does not escape the HTML characters <, > and &.
func PlainJSON(v any) ([]byte, error) {
	var buf bytes.Buffer
	enc := json.NewEncoder(&buf)
	enc.SetEscapeHTML(false)
	if err := enc.Encode(v); err != nil {
		return nil, err
	}
	return buf.Bytes()[:buf.Len()-1], nil // without Encode's newline
}

// WriteText responds with a plain text body. The error is always nil, so that a Handler can return it.
func (s *Server) WriteText(w http.ResponseWriter, status int, text string) error {
	s.Write(w, status, "text/plain; charset=utf-8", []byte(text))
	return nil
}

// Write sends a complete response with the given status, content type and body.
func (s *Server) Write(w http.ResponseWriter, status int, contentType string, body []byte) {
	h := w.Header()
	h.Set("Content-Type", contentType)
	h.Set("Content-Length", strconv.Itoa(len(body)))
	w.WriteHeader(status)
	_, _ = w.Write(body) // An error means that the client has disconnected.
}

// Seconds is a timestamp in microseconds whose JSON form is LMCache's: Unix seconds as a float.
type Seconds registry.Micros

func (t Seconds) MarshalJSON() ([]byte, error) { return Float(float64(t) / 1e6).MarshalJSON() }

// Float is a float64 that is formatted as Python formats it, always with a fraction or an exponent.
type Float float64

func (f Float) MarshalJSON() ([]byte, error) { return []byte(f.String()), nil }

func (f Float) String() string {
	format := byte('f')
	size := math.Abs(float64(f))
	isTiny := size != 0 && size < 1e-4
	if size >= 1e16 || isTiny {
		format = 'e'
	}
	s := strconv.FormatFloat(float64(f), format, -1, 64)
	if format == 'f' && !strings.Contains(s, ".") {
		s += ".0"
	}
	return s
}

// UnmarshalJSON parses Unix seconds and rounds them to microseconds.
func (t *Seconds) UnmarshalJSON(b []byte) error {
	s, err := strconv.ParseFloat(string(b), 64)
	*t = Seconds(math.Round(s * 1e6))
	return err
}

// AppendString appends s as a JSON string, with as few escapes as possible.
func AppendString(dst []byte, s string) []byte {
	const hex = "0123456789abcdef"
	dst = append(dst, '"')
	for i := 0; i < len(s); {
		switch c := s[i]; {
		case c == '"' || c == '\\':
			dst = append(dst, '\\', c)
		case c < 0x20:
			dst = append(dst, '\\', 'u', '0', '0', hex[c>>4], hex[c&15])
		case c < utf8.RuneSelf:
			dst = append(dst, c)
		default:
			r, n := utf8.DecodeRuneInString(s[i:])
			dst = utf8.AppendRune(dst, r) // invalid UTF-8 becomes U+FFFD
			i += n
			continue
		}
		i++
	}
	return append(dst, '"')
}
