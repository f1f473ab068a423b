package quick

import (
	"bytes"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// head is what the headers of an ordinary request say.
type head struct {
	route        int
	size, length int // of the headers, and of the body
	contentType  string
	// What shows a token: Authorization, and LMCache's own header. They are parts of what was read.
	authorization, key []byte
}

// types are those that bodies may have. Without any, it is the first.
var types = []string{"application/json", "application/msgpack"}

// readHead parses the headers of an ordinary request. It returns false for any other. A request is
// ordinary if net/http and a handler would accept it without special treatment: one host, a body of
// known length and type, a connection that is kept alive, and no page of another site that asks. All
// other headers are irrelevant for these routes.
func readHead(b []byte, lines []string) (h head, ok bool) {
	h.route = slices.IndexFunc(lines, func(line string) bool { return bytes.HasPrefix(b, []byte(line)) })
	if h.route < 0 {
		return h, false
	}
	h.contentType = types[0]
	var host, typ bool
	for h.size = len(lines[h.route]); ; {
		end := bytes.IndexByte(b[h.size:], '\n')
		if end < 1 || b[h.size+end-1] != '\r' {
			return h, false
		}
		line := b[h.size : h.size+end-1]
		h.size += end + 1
		if len(line) == 0 {
			return h, host && h.length > 0
		}
		name, value, ok := readHeader(line)
		if !ok {
			return h, false
		}
		switch {
		case is(name, "host"):
			ok = !host && plainHost(value)
			host = true
		case is(name, "content-length"):
			first := h.length == 0
			h.length = plainLength(value)
			ok = first && h.length > 0 // an invalid length must not be accepted because a valid one follows
		case is(name, "content-type"):
			i := slices.Index(types, string(value))
			if ok = !typ && i >= 0; ok {
				typ, h.contentType = true, types[i]
			}
		case is(name, "authorization"):
			ok = h.authorization == nil && len(value) > 0
			h.authorization = value
		case is(name, access.HeaderKey):
			ok = h.key == nil && len(value) > 0
			h.key = value
		case is(name, "connection"):
			ok = is(value, "keep-alive")
		case is(name, "transfer-encoding"), is(name, "expect"), is(name, "origin"), is(name, "sec-fetch-site"):
			ok = false
		}
		if !ok {
			return h, false
		}
	}
}

// partialHead reports whether b may be the beginning of an ordinary request whose headers
// have not all arrived.
func partialHead(b []byte, lines []string) bool {
	begins := func(line string) bool {
		n := min(len(b), len(line))
		return string(b[:n]) == line[:n]
	}
	// net/http accepts both ends of the headers, also after a bare \n.
	return slices.ContainsFunc(lines, begins) && len(b) < Buffer &&
		!bytes.Contains(b, []byte("\n\r\n")) && !bytes.Contains(b, []byte("\n\n"))
}

// readHeader splits a header into name and value. It rejects whatever net/http might
// reject.
func readHeader(line []byte) (name, value []byte, ok bool) {
	colon := bytes.IndexByte(line, ':')
	if colon < 1 {
		return nil, nil, false
	}
	for _, c := range line[:colon] {
		if !isLetter(c) && !rest.IsDigit(c) && c != '-' {
			return nil, nil, false
		}
	}
	value = bytes.Trim(line[colon+1:], " ")
	for _, c := range value {
		if c < ' ' || c == 0x7f {
			return nil, nil, false
		}
	}
	return line[:colon], value, true
}

func isLetter(c byte) bool { return c|0x20 >= 'a' && c|0x20 <= 'z' }

// is compares ignoring case.
func is(name []byte, word string) bool { return bytes.EqualFold(name, []byte(word)) }

func plainHost(host []byte) bool {
	for _, c := range host {
		if !isLetter(c) && !rest.IsDigit(c) && c != '.' && c != ':' && c != '-' {
			return false
		}
	}
	return len(host) > 0
}

// plainLength parses a Content-Length. It returns 0 if it is invalid or too large.
func plainLength(text []byte) (n int) {
	for _, c := range text {
		if !rest.IsDigit(c) || n > rest.KeepBody {
			return 0
		}
		n = 10*n + int(c-'0')
	}
	return n
}
