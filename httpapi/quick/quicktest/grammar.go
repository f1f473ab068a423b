package quicktest

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
)

// grammar generates random requests, most of which are valid or nearly so.
//
// Most choices are calls of usually. Its first argument is the ordinary form, and the others are unusual or invalid.
type grammar struct {
	*rand.Rand
	paths []string
}

// any returns one of the pieces, each with the same probability.
func (g grammar) any(pieces ...string) string { return pieces[g.IntN(len(pieces))] }

// usually returns the first piece nearly always, so that most requests have few unusual ones.
func (g grammar) usually(pieces ...string) string {
	if g.IntN(20) > 0 {
		return pieces[0]
	}
	return g.any(pieces...)
}

func (g grammar) shuffled(pieces []string) []string {
	g.Shuffle(len(pieces), func(i, j int) { pieces[i], pieces[j] = pieces[j], pieces[i] })
	return pieces
}

// request returns the bytes of one request.
func (g grammar) request() string {
	path := g.any(g.paths...)
	contentType, body := g.body(path)
	lineBreak := g.usually("\r\n", "\n")
	headers := g.headers(contentType, len(body))

	var b strings.Builder
	b.WriteString(g.requestLine(path) + lineBreak)
	for _, header := range g.shuffled(headers) {
		b.WriteString(header + g.usually(lineBreak, "\n", "\r\r\n", "\r\n ", "\r"))
	}
	b.WriteString(g.usually(lineBreak, "\n", "\r\n"))
	b.WriteString(body)
	b.WriteString(g.usually("", "\r\n", "\n", "\r\n\r\n", "\r\n\r\n\r\n", "x")) // bytes beyond the body's length
	return b.String()
}

func (g grammar) requestLine(path string) string {
	method := g.usually("POST", "GET", "PUT", "post", "HEAD", "OPTIONS")
	suffix := g.usually("", "/", "?", "?min_index=3", "?consistency=odd", "#a", "%20", ";a")
	version := g.usually("HTTP/1.1", "HTTP/1.0", "HTTP/1.2", "HTTP/2.0", "HTTP/1.1 ")
	return method + " " + path + suffix + " " + version
}

// body returns a body for the route at path. One in twelve is damaged at a random position.
func (g grammar) body(path string) (contentType, body string) {
	contentType = "application/json"
	body = g.json(path)
	if path == "/query" && g.IntN(2) == 0 {
		contentType = "application/msgpack"
		body = g.msgpack()
	}
	if len(body) > 0 && g.IntN(12) == 0 {
		at := g.IntN(len(body))
		inserted := g.any("", "\x00", `"`, "}", "\xff", "\xc0", " ")
		removedBytes := g.IntN(2)
		body = body[:at] + inserted + body[at+removedBytes:]
	}
	return contentType, body
}

// headers returns the lines of Host, Content-Length, perhaps Content-Type, and up to two other headers.
func (g grammar) headers(typ string, bodyBytes int) []string {
	length := strconv.Itoa(bodyBytes)
	headers := []string{
		g.usually("Host: x:9000", "host:x", "Host: ", "Host: x\r\nHost: x", "Host: a b", "Host: [::1]:9000",
			"Host: a_b", "Host: é", "Host:\tx", "Host: x:y:z", "Host: -", "A: b"),
		g.usually("Content-Length: ", "content-length:", "Content-Length:   ", "Content-Length: 0",
			"Content-Length: +", "Content-Length: \t") + length + g.usually("", " ", "\t", ", 14", "0", ".0"),
	}
	if typ != "application/json" || g.IntN(3) == 0 {
		headers = append(headers, g.usually("Content-Type: ", "content-type:", "Content-Type:  ")+
			g.usually(typ, "", "application/json", "application/msgpack", "application/x-msgpack", "application/JSON",
				"application/json; charset=utf-8", "application/msgpack;a=b",
				"application/msgpack, application/json", "text/plain"))
	}
	for range g.IntN(3) {
		headers = append(headers, g.usually("User-Agent: a (b; c)", "Connection: keep-alive", "Connection: Keep-Alive",
			"Connection: close", "Connection: ", "Connection: upgrade", "Upgrade: h2c", "HTTP2-Settings: AAA",
			"Expect: 100-continue", "Expect: ", "Expect: x", "Transfer-Encoding: chunked",
			"Transfer-Encoding: identity", "Transfer-Encoding: ", "Trailer: A",
			"Trailer: Content-Length", "Te: trailers",
			"Origin: http://x:9000", "Origin: null", "Sec-Fetch-Site: same-origin",
			"Sec-Fetch-Site: none", "Sec-Fetch-Site: cross-site", "Content-Type: application/json",
			"Content-Type: application/msgpack", "Content-Length: "+length,
			"Authorization: Bearer x", "Content-Encoding: gzip", "Accept: text/html", "Accept-Encoding: gzip",
			"Keep-Alive: timeout=1", "Proxy-Connection: close", "X-HTTP-Method-Override: GET", "Kvctrl-Role: admin",
			"A:", ": b", "A", "A b: c", "A : b", " A: b", "A_b: c", "A.b: c", "A: \x01", "A: é",
			"A: \x7f", "A: \t b", "A: "+strings.Repeat("b", 4000)))
	}
	return headers
}

// length returns a number of tokens, from none to more than fit into a connection's buffer.
func (g grammar) length() int {
	lengths := []int{0, 1, 300, 600, 2000}
	return lengths[g.IntN(len(lengths))]
}

// json returns the JSON body of a lookup or a query, with up to two additional fields.
func (g grammar) json(path string) string {
	prompt := strings.ReplaceAll(strings.Trim(fmt.Sprint(Prompt(g.length())), "[]"), " ", ",")
	list := g.usually("["+prompt+"]", "[1.0]", `["2"]`, "[true]", "[-1]", "[4294967296]",
		"[99999999999999999999]", "null", "[null]", "[ 1 , 2 ]", "[01]", "[1e2]", "{}", "[1,]")
	text := func() string {
		return g.usually(`"m"`, `"i"`, `""`, "null", "5", `"\u0069"`, `"\ud800"`, `"é"`, "\"\xff\"", "[]", `"a\nb"`)
	}
	fields := []string{`"tokens":` + list}
	if path == "/query" {
		fields = []string{`"token_ids":` + list, `"model_name":` + text()}
	}
	for range g.IntN(3) {
		fields = append(fields, g.any(`"instance_id":`, `"cache_salt":`, `"lora_name":`,
			`"model_name":`, `"x":`, `"token\u005fids":`, `"é":`)+text())
	}
	before := g.usually("", " ", "\ufeff", "\n")
	object := "{" + strings.Join(g.shuffled(fields), g.usually(",", " , ", ",,")) + "}"
	after := g.usually("", " ", "\n", "x", "{}")
	return before + object + after
}

// msgpack returns the MessagePack body of a query, with up to two additional fields.
func (g grammar) msgpack() string {
	const bin16, fixMap = 0xc5, 0x80 // type bytes
	n := g.length()
	packedTokens := binary.BigEndian.AppendUint16([]byte{bin16}, uint16(4*n))
	for _, id := range Prompt(n) {
		packedTokens = binary.LittleEndian.AppendUint32(packedTokens, id)
	}
	fields := []string{
		fixStr("model") + g.msgpackString(),
		fixStr("token_ids") + g.usually(
			string(packedTokens),
			"\x93\x00\x01\x02",         // [0, 1, 2]
			"\x91\xff",                 // [-1]
			"\x91\xc0",                 // [nil]
			"\x91\xca\x3f\x80\x00\x00", // [1.0]
			"\x90",                     // []
			"\xc0",                     // nil
			"\xdc\x00\x01\x07",         // [7], with a 16-bit length
			"\x91\xcf\xff\xff\xff\xff\xff\xff\xff\xff", // [2^64-1]
		),
	}
	for range g.IntN(3) {
		name := g.any("cache_salt", "lora_name", "block_size", "x")
		value := g.usually(
			g.msgpackString(),
			"\x10",                 // 16
			"\x91\x91\x01",         // [[1]]
			"\xd4\x01\x01",         // an extension of fixed length
			"\xc7\x01\x01\x01",     // an extension of variable length
			"\xc1",                 // a reserved type
			"\x81\x01\x02",         // {1: 2}
			"\xca\x00\x00\x00\x00", // 0.0
		)
		fields = append(fields, fixStr(name)+value)
	}
	return string([]byte{fixMap | byte(len(fields))}) + strings.Join(g.shuffled(fields), "")
}

// msgpackString returns the value of a field that should be a string.
func (g grammar) msgpackString() string {
	return g.usually(
		fixStr("m"),
		fixStr(""),
		"\xc0",                  // nil
		"\x05",                  // 5
		"\xd9\x01m",             // "m", with an 8-bit length
		"\xc4\x01m",             // "m", as binary data
		fixStr("\xff"),          // invalid UTF-8
		"\xdb\x00\x00\x00\x01m", // "m", with a 32-bit length
		"\xdb\xff\xff\xff\xffm", // a length that exceeds the body
	)
}

// fixStr encodes a string of up to 31 bytes in MessagePack.
func fixStr(s string) string { return string([]byte{0xa0 | byte(len(s))}) + s }

// Prompt returns the tokens that requests ask for: 0, 1, 2 and so on.
func Prompt(n int) []uint32 {
	all := make([]uint32, n)
	for i := range all {
		all[i] = uint32(i)
	}
	return all
}
