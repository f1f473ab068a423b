package httpapi

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/httpapi/quick"
	"github.com/kvctrl/kvctrl/httpapi/quick/quicktest"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// twins are two servers with the same state. One has the fast path of package quick, and the other only net/http.
type twins struct {
	quick, plain *rig
	fallbacks    atomic.Int64 // requests that the fast path has passed to net/http
}

func newTwins(t testing.TB, change ...func(*Options)) *twins {
	tw := &twins{quick: newRig(t, change...), plain: newRig(t, change...)}
	for _, r := range []*rig{tw.quick, tw.plain} {
		r.register("i", 0)
		r.admit("i", 0, "LocalCPUBackend", chain(t, "builtin@0", counting(0, 5000))...)
	}
	handler := tw.quick.s.HTTP.Handler
	tw.quick.s.HTTP.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		tw.fallbacks.Add(1)
		handler.ServeHTTP(w, r)
	})
	tw.quick.serve()
	tw.plain.serveSlowly()
	return tw
}

// serveSlowly is serve without package quick.
func (r *rig) serveSlowly() {
	r.t.Helper()
	testutil.Must(r.t, r.s.Listen(nil))
	r.run()
}

// target returns the server's address for package quicktest.
func (r *rig) target() string {
	if r.s.TLSCert != "" {
		return "https://" + r.s.Addr()
	}
	return r.s.Addr()
}

// ask writes the parts to the server with the fast path, and checks how many requests fall back to net/http.
func (tw *twins) ask(t *testing.T, wantFallbacks int64, parts ...string) (responses string) {
	t.Helper()
	tw.fallbacks.Store(0)
	responses = quicktest.Converse(t, tw.quick.target(), time.Millisecond, parts...)
	wantEqual(t, "requests handled by net/http", tw.fallbacks.Load(), wantFallbacks)
	return responses
}

const health = "GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n"

func lookupRequest(headers, body string) string {
	return fmt.Sprintf("POST /lookup HTTP/1.1\r\nHost: x:9000\r\n%sContent-Length: %d\r\n\r\n%s", headers,
		len(body), body)
}

func queryRequest(headers string, tokens int) string {
	body := `{"model_name":"m","token_ids"` + strings.TrimPrefix(lookupBody(counting(0, tokens), ""), `{"tokens"`)
	return strings.Replace(lookupRequest(headers, body), "/lookup", "/query", 1)
}

// TestQuick_MatchesNetHTTP tests that both servers send the same bytes for any input, however it is split.
func TestQuick_MatchesNetHTTP(t *testing.T) { withAndWithoutTLS(t, testMatchesNetHTTP) }

func testMatchesNetHTTP(t *testing.T, transport func(*Options)) {
	tw := newTwins(t, transport, func(o *Options) { o.MaxBody = 100_000 })
	const body = `{"tokens":[0]}` // 14 bytes
	var (
		hit  = lookupRequest("", lookupBody(counting(0, 600), ""))
		long = lookupRequest("", lookupBody(counting(0, 5000), "")) // exceeds a connection's buffer

		withBody    = func(body string) string { return lookupRequest("", body) }
		withHeaders = func(lines ...string) string { return lookupRequest(strings.Join(lines, "\r\n")+"\r\n", body) }
		// endingIn returns hit with other line breaks after its headers.
		endingIn = func(lineBreaks string) string { return strings.Replace(hit, "\r\n\r\n", lineBreaks, 1) }
		// raw returns a request that has only a Host header and the given ones.
		raw = func(methodAndPath, body string, headers ...string) string {
			head := append([]string{methodAndPath + " HTTP/1.1", "Host: x"}, headers...)
			return strings.Join(head, "\r\n") + "\r\n\r\n" + body
		}
		withLengths = func(first, second string) string {
			return raw("POST /lookup", body, "Content-Length: "+first, "Content-Length: "+second)
		}
	)
	const (
		chunkedBody  = "E\r\n" + body + "\r\n0\r\n\r\n"
		msgpackQuery = "\x82\xa5model\xa1m\xa9token_ids\x91\x00" // {"model": "m", "token_ids": [0]}
	)
	for _, tt := range []struct {
		name     string
		requests []string
		// wantFallbacks counts the requests that reach net/http's handler. Anything but a plain lookup or query falls
		// back, and so does the next lookup. Malformed requests do not count, because net/http rejects them earlier.
		wantFallbacks int64
	}{
		// Routes and bodies.
		{"hit, miss and empty prompt", []string{hit, withBody(`{"tokens":[7]}`), withBody(`{"tokens":[]}`)}, 0},
		{"longer than a buffer", []string{long, hit, long}, 0},
		{"other routes between", []string{hit, health, hit, raw("GET /nowhere", ""), long, hit}, 4},
		{"HEAD", []string{hit, raw("HEAD /healthz", ""), hit}, 2},
		{"OPTIONS *", []string{hit, raw("OPTIONS *", "{}", "Content-Length: 2"), hit}, 2},
		{"query string", []string{strings.Replace(hit, "/lookup", "/lookup?consistency=odd", 1), hit}, 2},
		{"another field",
			[]string{hit, withBody(`{"tokens":[0,1],"instance_id":"i"}`), withBody(`{"tokens":[0],"x":{}}`), hit}, 0},
		{"another field, long", []string{withBody(lookupBody(counting(0, 5000), `,"instance_id":"i"`)), hit}, 0},
		{"queries", []string{
			queryRequest("", 600), hit, queryRequest("Content-Type: application/json\r\n", 5000), queryRequest("", 0),
		}, 0},
		{"msgpack query", []string{
			raw("POST /query", msgpackQuery, "Content-Type: application/msgpack", "Content-Length: 21"), hit,
		}, 0},
		{"a lookup in msgpack", []string{lookupRequest("Content-Type: application/msgpack\r\n", "\x80"), hit}, 2},
		{"invalid query", []string{raw("POST /query", "{}", "Content-Length: 2"), hit, queryRequest("", 600)}, 2},
		{"invalid JSON", []string{withBody(`{"tokens":[0,1}`), hit}, 2},
		{"invalid JSON, long", []string{withBody(lookupBody(counting(0, 5000), `,`)), hit}, 2},
		{"too large", []string{withBody(lookupBody(counting(0, 20_000), "")), hit}, 2},

		// The length of the body.
		{"no length", []string{raw("POST /lookup", ""), hit}, 2},
		{"chunked", []string{hit, raw("POST /lookup", chunkedBody, "Transfer-Encoding: chunked"), hit}, 1},
		{"length and chunked",
			[]string{raw("POST /lookup", chunkedBody, "Content-Length: 3", "Transfer-Encoding: chunked"), hit}, 1},
		{"two lengths", []string{withLengths("14", "15"), hit}, 0},
		{"two lengths, one 0", []string{hit, withLengths("0", "14"), hit}, 0},
		{"invalid and valid length", []string{withLengths("14, 14", "14"), hit}, 0},
		{"a sign in the length", []string{raw("POST /lookup", body, "Content-Length: +14"), hit}, 0},

		// Other headers.
		{"usual headers", []string{lookupRequest(
			"content-type: application/json\r\nConnection: Keep-Alive\r\nUser-Agent: a (b; c)\r\nX-Empty:\r\n",
			`{"tokens":[7]}`)}, 0},
		{"from another site",
			[]string{hit, withHeaders("Origin: http://y"), withHeaders("Sec-Fetch-Site: cross-site"), hit}, 3},
		{"another type", []string{hit, withHeaders("Content-Type: text/plain"), hit}, 2},
		{"expect", []string{withHeaders("Expect: 100-continue"), hit}, 1},
		{"close", []string{hit, withHeaders("Connection: close"), hit}, 1},
		{"close without a comma", []string{hit, withHeaders("Connection: keep-alive close"), hit}, 1},
		{"keep-alive in a list", []string{withHeaders("Connection: keep-alive, te"), hit, hit}, 2},
		{"HTTP/1.0", []string{strings.Replace(hit, "/1.1", "/1.0", 1), hit}, 1},
		{"no host", []string{"POST /lookup HTTP/1.1\r\nContent-Length: 14\r\n\r\n" + body}, 0},
		{"two hosts", []string{withHeaders("Host: y")}, 0},
		{"folded header", []string{withHeaders("A: b", " c"), hit}, 1},
		{"bad header", []string{withHeaders("A b: c"), hit}, 0},
		{"headers longer than a buffer", []string{withHeaders("A: " + strings.Repeat("b", quick.Buffer)), hit}, 1},
		{"headers beyond the limit", []string{withHeaders("A: " + strings.Repeat("b", 100_000))}, 0},

		// Line breaks.
		{"bare line feeds", []string{strings.ReplaceAll(hit, "\r\n", "\n"), hit}, 1},
		{`mixed line ends: \r\n\n`, []string{endingIn("\r\n\n"), hit}, 1},
		{`mixed line ends: \n\r\n`, []string{endingIn("\n\r\n"), hit}, 1},
		{`mixed line ends: \n\n`, []string{endingIn("\n\n"), hit}, 1},
		{"line breaks after a body", []string{hit + "\r\n", hit, hit + "\r\n\r\n" + hit + "\n", health}, 1},
		{"too many line breaks", []string{hit + "\r\n\r\n\r\n", hit}, 0},
		{"line breaks before", []string{"\r\n" + hit, hit}, 0},

		// Input that ends too early.
		{"a body cut short", []string{hit, long[:len(long)-5]}, 1},
		{"a head cut short", []string{hit, long[:40]}, 0},
		{"no input", []string{""}, 0},
		{"one trailing byte", []string{hit, "x"}, 0},
		{"line break and one trailing byte", []string{hit, "\r\nP"}, 0},
		{"line break and two trailing bytes", []string{hit, "\r\nab"}, 0},
		{"trailing bytes after another route", []string{health, hit, "ab"}, 2},
	} {
		t.Run(tt.name, func(t *testing.T) {
			all := strings.Join(tt.requests, "")
			want := quicktest.Converse(t, tw.plain.target(), 0, all)
			splitAt := func(i int) []string { return []string{all[:i], all[i:]} }
			for _, parts := range [][]string{{all}, tt.requests, splitAt(len(all) / 2), splitAt(len(all) / 30)} {
				if got := tw.ask(t, tt.wantFallbacks, parts...); got != want {
					t.Errorf("sent in %d parts, got:\n%s\nwant:\n%s", len(parts), got, want)
				}
			}
		})
	}
}

// TestQuick_BareLineFeedsEndTheHeader tests that the server does not wait for CRLF after a header that net/http
// considers complete, and that the connection stays usable.
func TestQuick_BareLineFeedsEndTheHeader(t *testing.T) {
	tw := newTwins(t)
	request := lookupRequest("", `{"tokens":[0]}`)
	for _, end := range []string{"\n\n", "\r\n\n", "\n\r\n"} {
		t.Run(fmt.Sprintf("%q", end), func(t *testing.T) {
			conn, in := dialFastPath(t, tw.quick)
			for _, r := range []string{strings.Replace(request, "\r\n\r\n", end, 1), request} {
				io.WriteString(conn, r)
				resp, err := http.ReadResponse(in, nil)
				wantHTTPResponse(t, resp, err, 200)
			}
		})
	}
}

func TestQuick_ReplicaHeadersMatchNetHTTP(t *testing.T) {
	for name, change := range map[string]func(*fakeNode){
		"no leader": func(n *fakeNode) { n.follows = true },
		"follower": func(n *fakeNode) {
			n.follows, n.leader = true, cluster.Leader{NodeID: "n2", URL: "http://n2:9000"}
		},
		"unknown staleness": func(n *fakeNode) {
			n.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
				return cluster.Freshness{Index: 9, Staleness: cluster.StalenessUnknown}, nil
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			tw := newTwins(t, func(o *Options) { change(o.Node.(*fakeNode)) })
			request := lookupRequest("", `{"tokens":[0]}`)
			want := quicktest.Converse(t, tw.plain.target(), 0, request)
			wantEqual(t, "response", tw.ask(t, 0, request), want)
		})
	}
}

// TestQuick_StartingReplica tests that the fast path serves no lookup from an incomplete state, and that the connection
// returns to it once the replica is ready.
func TestQuick_StartingReplica(t *testing.T) {
	var reads atomic.Int64
	tw := newTwins(t, func(o *Options) {
		o.Node.(*fakeNode).read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
			if reads.Add(1) <= 3 { // The first request reads in the fast path, for the headers, and in the handler.
				return cluster.Freshness{}, cluster.ErrStarting
			}
			return cluster.Freshness{Index: 9}, nil
		}
	})
	request := lookupRequest("", `{"tokens":[0]}`)
	responses := tw.ask(t, 2, request, request, request, request)
	if !strings.HasPrefix(responses, "HTTP/1.1 503 ") || !strings.Contains(responses, `"code":"starting"`) ||
		strings.Count(responses, "HTTP/1.1 200 ") != 3 {
		t.Errorf("got %q, want 503 starting and then three times 200", responses)
	}
}

// broken is a finder with a bug.
type broken struct{}

func (broken) Find(*routers.Query, []routers.PrefixMatch) []routers.PrefixMatch { panic("bug") }
func (broken) Knows(string) bool                                                { return true }

// TestQuick_Panic tests that a panic fails only one request on a connection, and is counted once.
func TestQuick_Panic(t *testing.T) {
	tw := newTwins(t, func(o *Options) { o.Query = query.New([]routers.Finder{broken{}}, nil) })
	responses := tw.ask(t, 2, queryRequest("", 600), lookupRequest("", `{"tokens":[0]}`),
		lookupRequest("", `{"tokens":[0]}`))
	if !strings.HasPrefix(responses, "HTTP/1.1 500 ") || strings.Count(responses, "HTTP/1.1 200 ") != 2 {
		t.Errorf("got %q, want 500 and then twice 200", responses)
	}
	wantMetrics(t, tw.quick, "kvctrl_http_panics_total 1")
}

// TestQuick_BodiesAreBounded tests that both servers reject a body that exceeds the shared budget, and release its
// bytes.
func TestQuick_BodiesAreBounded(t *testing.T) { withAndWithoutTLS(t, testBodiesAreBounded) }

func testBodiesAreBounded(t *testing.T, transport func(*Options)) {
	tw := newTwins(t, transport)
	body := lookupBody(counting(0, 5000), "")
	request := lookupRequest("", body)
	for _, r := range []*rig{tw.quick, tw.plain} {
		full := r.s.MaxBodies + 1 - int64(len(body)) // The body's last byte exceeds the budget.
		r.s.Bodies.Add(full)
		wantContains(t, "response over the budget", quicktest.Converse(t, r.target(), 0, request), "HTTP/1.1 503 ")
		r.s.Bodies.Add(-full)
		responses := quicktest.Converse(t, r.target(), 0, request)
		wantContains(t, "response within the budget", responses, `["LocalCPUBackend",5000]`)
		wantEqual(t, "reserved bytes", r.s.Bodies.Load(), 0)
	}
}

// TestQuick_OddRequests tests that unusual requests get the same responses and metrics on both servers.
//
//test:tier gate
func TestQuick_OddRequests(t *testing.T) { withAndWithoutTLS(t, testOddRequests) }

func testOddRequests(t *testing.T, transport func(*Options)) {
	tw := newTwins(t, transport, func(o *Options) { o.MaxBody = 10_000 })
	quicktest.Compare(t, tw.quick.target(), tw.plain.target(), 300, "/lookup", "/query")
	counts := regexp.MustCompile(`(?m)^kvctrl_(http_requests|query|lookup).*_total.*`)
	var got, want []string
	// A request is counted after its response is sent.
	for start := time.Now(); time.Since(start) < time.Minute; time.Sleep(10 * time.Millisecond) {
		got = counts.FindAllString(tw.quick.get("/metrics").Body.String(), -1)
		want = counts.FindAllString(tw.plain.get("/metrics").Body.String(), -1)
		if len(got) > 0 && slices.Equal(got, want) {
			return
		}
	}
	t.Errorf("got metrics:\n%s\nwant:\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
}

// FuzzQuick sends random bytes in two parts.
func FuzzQuick(f *testing.F) {
	tw := newTwins(f, func(o *Options) { o.MaxBody = 10_000 })
	hit := lookupRequest("", lookupBody(counting(0, 300), ""))
	for _, s := range []string{
		hit + hit, lookupRequest("Connection: close\r\n", `{"tokens":[0]}`) + hit,
		lookupRequest("Transfer-Encoding: chunked\r\n", `{"tokens":[0]}`),
		lookupRequest("Expect: 100-continue\r\nContent-Type: application/json\r\n", `{"tokens": [0, 1]}`),
		lookupRequest("", `{"tokens":[0]`) + hit, hit[:40] + "\r\n" + hit, hit + health + hit, hit + "x",
		health + hit + "\r\nx",
	} {
		f.Add(s, uint16(20))
		f.Add(s, uint16(0))
	}
	f.Fuzz(func(t *testing.T, s string, cut uint16) {
		if strings.Contains(s, "GET /") && strings.Count(s, "GET /") != strings.Count(s, "GET /healthz") {
			t.Skip("the responses of other routes are not deterministic")
		}
		if len(s) > 64<<10 {
			t.Skip("a longer input takes longer and finds no more")
		}
		at := min(int(cut), len(s))
		var got, want string
		for range 3 { // A connection reset can truncate a response.
			want = quicktest.Converse(t, tw.plain.target(), 200*time.Microsecond, s[:at], s[at:])
			got = quicktest.Converse(t, tw.quick.target(), 200*time.Microsecond, s[:at], s[at:])
			if got == want {
				return
			}
		}
		t.Errorf("got:\n%s\nwant:\n%s", got, want)
	})
}

// dialTCP connects to a server, and sends nothing.
func dialTCP(t *testing.T, r *rig) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", r.s.Addr())
	testutil.Must(t, err)
	t.Cleanup(func() { conn.Close() })
	testutil.Must(t, conn.SetDeadline(time.Now().Add(time.Minute)))
	return conn
}

// dialHTTP is like dialTCP, but adds TLS if the server uses it.
func dialHTTP(t *testing.T, r *rig) net.Conn {
	t.Helper()
	if r.s.TLSCert == "" {
		return dialTCP(t, r)
	}
	return tls.Client(dialTCP(t, r), &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"http/1.1"}})
}

// dialFastPath returns a connection on which one lookup has succeeded. It pipelines more behind that lookup.
func dialFastPath(t *testing.T, r *rig, more ...string) (net.Conn, *bufio.Reader) {
	t.Helper()
	conn := dialHTTP(t, r)
	in := bufio.NewReader(conn)
	io.WriteString(conn, lookupRequest("", `{"tokens":[7]}`)+strings.Join(more, ""))
	resp, err := http.ReadResponse(in, nil)
	wantHTTPResponse(t, resp, err, 200)
	return conn, in
}

// TestQuick_StopLetsLookupsFinish tests that a stopping server closes idle connections at once, but first serves a
// lookup whose body is still arriving.
func TestQuick_StopLetsLookupsFinish(t *testing.T) { withAndWithoutTLS(t, testStopLetsLookupsFinish) }

func testStopLetsLookupsFinish(t *testing.T, transport func(*Options)) {
	tw := newTwins(t, transport)
	request := lookupRequest("", lookupBody(counting(0, 5000), `,"instance_id":"i"`))
	for _, r := range []*rig{tw.quick, tw.plain} {
		conn, in := dialFastPath(t, r)
		_, idle := dialFastPath(t, r)
		io.WriteString(conn, request[:20_000])
		for r.s.Bodies.Load() < 10_000 {
			time.Sleep(time.Millisecond)
		}
		stopped := make(chan error, 1)
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
			defer cancel()
			stopped <- r.s.Close(ctx)
		}()
		if b, err := io.ReadAll(idle); err != nil || len(b) > 0 {
			t.Errorf("got %q and error %v on an idle connection, want EOF", b, err)
		}
		io.WriteString(conn, request[20_000:])
		response, err := io.ReadAll(in)
		testutil.Must(t, err)
		wantContains(t, "response", string(response), `{"i":["LocalCPUBackend",5000]}`, "\r\nConnection: close\r\n")
		if err := <-stopped; err != nil {
			t.Error(err)
		}
	}
	wantEqual(t, "requests handled by net/http", tw.fallbacks.Load(), 0)
}

// TestQuick_Deadlines tests that the server disconnects clients that stall in a body, stay idle or do not read.
func TestQuick_Deadlines(t *testing.T) {
	const short = 5 * time.Second // long enough for a busy machine
	request := lookupRequest("", lookupBody(counting(0, 5000), ""))
	t.Run("body", func(t *testing.T) {
		t.Parallel()
		tw := newTwins(t, func(o *Options) { o.BodyTimeout = short })
		conn, in := dialFastPath(t, tw.quick)
		io.WriteString(conn, request[:20_000])
		resp, err := http.ReadResponse(in, nil)
		wantHTTPResponse(t, resp, err, 400, "incomplete request body")
	})
	t.Run("unused body", func(t *testing.T) {
		t.Parallel()
		tw := newTwins(t, func(o *Options) { o.BodyTimeout = short })
		conn, in := dialFastPath(t, tw.quick)
		io.WriteString(conn, "OPTIONS * HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\n")
		if resp, err := http.ReadResponse(in, nil); err != nil || resp.StatusCode != http.StatusOK {
			t.Errorf("got %+v and error %v, want 200", resp, err)
		}
	})
	t.Run("previous write deadline is cleared", func(t *testing.T) {
		t.Parallel()
		tw := newTwins(t, func(o *Options) { o.WriteTimeout = short })
		conn, in := dialFastPath(t, tw.quick)
		time.Sleep(2 * short) // Let the deadline pass.
		io.WriteString(conn, "POST /lookup HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 14\r\n\r\n")
		if resp, err := http.ReadResponse(in, nil); err != nil || resp.StatusCode != http.StatusContinue {
			t.Fatalf("got %+v and error %v, want 100 Continue", resp, err)
		}
		io.WriteString(conn, `{"tokens":[0]}`)
		resp, err := http.ReadResponse(in, nil)
		wantHTTPResponse(t, resp, err, 200)
	})
	t.Run("idle", func(t *testing.T) {
		t.Parallel()
		tw := newTwins(t, func(o *Options) { o.IdleTimeout = short })
		_, in := dialFastPath(t, tw.quick, request)
		if response, err := io.ReadAll(in); err != nil || !strings.HasPrefix(string(response), "HTTP/1.1 200") {
			t.Errorf("got %q and error %v, want status 200 and then EOF", response, err)
		}
	})
	t.Run("response", func(t *testing.T) {
		t.Parallel()
		tw := newTwins(t, func(o *Options) { o.WriteTimeout = short })
		conn, _ := dialFastPath(t, tw.quick)
		many := []byte(strings.Repeat(lookupRequest("", `{"tokens":[7]}`), 100))
		var err error
		for err == nil {
			_, err = conn.Write(many)
		}
		if errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("got error %v, want the server to close the connection", err)
		}
	})
}

// Beyond a few hundred connections, lookups take turns. One whose body is slow to arrive must not hold up the others.
func TestQuick_ManyConnectionsBesideSlowOnes(t *testing.T) {
	const connections, body = 400, `{"tokens":[1,2,3]}`
	base, _ := newRig(t).serve()
	head := fmt.Sprintf("POST /lookup HTTP/1.1\r\nHost: h\r\nContent-Length: %d\r\n\r\n", len(body))
	var conns []net.Conn
	for range connections {
		conn, err := net.Dial("tcp", strings.TrimPrefix(base, "http://"))
		testutil.Must(t, err)
		defer conn.Close()
		_, err = io.WriteString(conn, head)
		testutil.Must(t, err)
		conns = append(conns, conn)
	}
	for _, conn := range slices.Backward(conns) {
		_, err := io.WriteString(conn, body)
		testutil.Must(t, err)
		response, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if status, text := read(t, response, err); status != http.StatusOK {
			t.Fatalf("got %d %s, want 200", status, text)
		}
	}
}
