package quick

import (
	"bytes"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// requestHead holds the parsed request line and headers of a fast-path request.
type requestHead struct {
	route                int // index in Listener.routes
	headBytes, bodyBytes int
	contentType          string
	// These are the values of the Host, Authorization and access.HeaderKey headers. They point into the read buffer.
	host, authorization, apiKey []byte
}

// contentTypes are the content types that the fast path accepts. The first is the default.
var contentTypes = []string{"application/json", "application/msgpack"}

// parseHead parses the request line and the headers, and reports whether the request is eligible for the fast path. An
// eligible request starts with one of requestLines and needs no special handling: it has one Host header, a body of
// known length and type, a keep-alive connection, and no cross-origin headers. Other headers are ignored.
func parseHead(b []byte, requestLines []string) (h requestHead, ok bool) {
	h.route = slices.IndexFunc(requestLines, func(line string) bool { return bytes.HasPrefix(b, []byte(line)) })
	if h.route < 0 {
		return h, false
	}
	h.contentType = contentTypes[0]
	var hasType bool
	for h.headBytes = len(requestLines[h.route]); ; {
		end := bytes.IndexByte(b[h.headBytes:], '\n')
		if end < 1 || b[h.headBytes+end-1] != '\r' {
			return h, false
		}
		line := b[h.headBytes : h.headBytes+end-1]
		h.headBytes += end + 1
		if len(line) == 0 {
			return h, h.host != nil && h.bodyBytes > 0
		}
		name, value, ok := parseHeaderLine(line)
		if !ok {
			return h, false
		}
		switch {
		case equalFold(name, "host"):
			ok = h.host == nil && isSimpleHost(value)
			h.host = value
		case equalFold(name, "content-length"):
			first := h.bodyBytes == 0
			h.bodyBytes = parseContentLength(value)
			ok = first && h.bodyBytes > 0 // an invalid length must not be accepted because a valid one follows
		case equalFold(name, "content-type"):
			i := slices.Index(contentTypes, string(value))
			ok = !hasType && i >= 0
			if ok {
				hasType = true
				h.contentType = contentTypes[i]
			}
		case equalFold(name, "authorization"):
			ok = h.authorization == nil && len(value) > 0
			h.authorization = value
		case equalFold(name, access.HeaderKey):
			ok = h.apiKey == nil && len(value) > 0
			h.apiKey = value
		case equalFold(name, "connection"):
			ok = equalFold(value, "keep-alive")
		case equalFold(name, "transfer-encoding"), equalFold(name, "expect"), equalFold(name, "origin"),
			equalFold(name, "content-encoding"), equalFold(name, "sec-fetch-site"),
			equalFold(name, hitrate.UncountedHeader):
			ok = false
		}
		if !ok {
			return h, false
		}
	}
}

// isPartialHead reports whether b may be the start of an eligible request whose headers are still incomplete.
func isPartialHead(b []byte, requestLines []string) bool {
	begins := func(line string) bool {
		n := min(len(b), len(line))
		return string(b[:n]) == line[:n]
	}
	// net/http accepts both ends of the headers, also after a bare \n.
	return slices.ContainsFunc(requestLines, begins) && len(b) < Buffer &&
		!bytes.Contains(b, []byte("\n\r\n")) && !bytes.Contains(b, []byte("\n\n"))
}

// parseHeaderLine splits a header line into name and value. It rejects every line that net/http might reject.
func parseHeaderLine(line []byte) (name, value []byte, ok bool) {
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

// equalFold reports whether name equals word, ignoring case.
func equalFold(name []byte, word string) bool { return bytes.EqualFold(name, []byte(word)) }

// isSimpleHost reports whether host is not empty and consists only of letters, digits, dots, colons and hyphens.
func isSimpleHost(host []byte) bool {
	for _, c := range host {
		if !isLetter(c) && !rest.IsDigit(c) && c != '.' && c != ':' && c != '-' {
			return false
		}
	}
	return len(host) > 0
}

// parseContentLength parses the value of a Content-Length header. It returns 0 if the value is invalid or too large.
func parseContentLength(text []byte) (n int) {
	for _, c := range text {
		if !rest.IsDigit(c) || n > rest.KeepBody {
			return 0
		}
		n = 10*n + int(c-'0')
	}
	return n
}
