package quicktest

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
)

// grammar puts requests together.
type grammar struct {
	*rand.Rand
	paths []string
}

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

func (g grammar) request() string {
	path := g.any(g.paths...)
	typ := "application/json"
	body := g.json(path)
	if path == "/query" && g.IntN(2) == 0 {
		typ = "application/msgpack"
		body = g.msgpack()
	}
	if len(body) > 0 && g.IntN(12) == 0 { // damaged
		at := g.IntN(len(body))
		body = body[:at] + g.any("", "\x00", `"`, "}", "\xff", "\xc0", " ") + body[at+g.IntN(2):]
	}
	length := strconv.Itoa(len(body))
	end := g.usually("\r\n", "\n")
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
	var b strings.Builder
	b.WriteString(g.usually("POST", "GET", "PUT", "post", "HEAD", "OPTIONS") + " " + path +
		g.usually("", "/", "?", "?min_index=3", "?consistency=odd", "#a", "%20", ";a") + " " +
		g.usually("HTTP/1.1", "HTTP/1.0", "HTTP/1.2", "HTTP/2.0", "HTTP/1.1 ") + end)
	for _, h := range g.shuffled(headers) {
		b.WriteString(h + g.usually(end, "\n", "\r\r\n", "\r\n ", "\r"))
	}
	return b.String() + g.usually(end, "\n", "\r\n") + body +
		g.usually("", "\r\n", "\n", "\r\n\r\n", "\r\n\r\n\r\n", "x")
}

// length is that of a prompt, from none to more than a connection's buffer.
func (g grammar) length() int { return []int{0, 1, 300, 600, 2000}[g.IntN(5)] }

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
	return g.usually("", " ", "\xef\xbb\xbf", "\n") + "{" +
		strings.Join(g.shuffled(fields), g.usually(",", " , ", ",,")) + "}" + g.usually("", " ", "\n", "x", "{}")
}

func (g grammar) msgpack() string {
	text := func() string {
		return g.usually("\xa1m", "\xa0", "\xc0", "\x05", "\xd9\x01m", "\xc4\x01m", "\xa1\xff",
			"\xdb\x00\x00\x00\x01m", "\xdb\xff\xff\xff\xffm")
	}
	n := g.length()
	packed := []byte{0xc5, byte(4 * n >> 8), byte(4 * n)}
	for _, id := range Prompt(n) {
		packed = append(packed, byte(id), byte(id>>8), 0, 0)
	}
	fields := []string{"\xa5model" + text(), "\xa9token_ids" +
		g.usually(string(packed), "\x93\x00\x01\x02", "\x91\xff", "\x91\xc0", "\x91\xca\x3f\x80\x00\x00",
			"\x90", "\xc0", "\xdc\x00\x01\x07", "\x91\xcf\xff\xff\xff\xff\xff\xff\xff\xff")}
	for range g.IntN(3) {
		fields = append(fields, g.any("\xaacache_salt", "\xa9lora_name", "\xaablock_size", "\xa1x")+g.usually(text(),
			"\x10", "\x91\x91\x01", "\xd4\x01\x01", "\xc7\x01\x01\x01", "\xc1", "\x81\x01\x02", "\xca\x00\x00\x00\x00"))
	}
	return string([]byte{0x80 | byte(len(fields))}) + strings.Join(g.shuffled(fields), "")
}

// Prompt returns the tokens that requests ask for: 0, 1, 2 and so on.
func Prompt(n int) []uint32 {
	all := make([]uint32, n)
	for i := range all {
		all[i] = uint32(i)
	}
	return all
}
