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
	"github.com/kvctrl/kvctrl/httpapi/quick"
	"github.com/kvctrl/kvctrl/httpapi/quick/quicktest"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/query"
)

// twins are two servers with the same state. Connections to the first begin in package quick,
// and those to the second are handled by net/http only.
type twins struct {
	quick, plain *rig
	handled      atomic.Int64 // requests of quick that net/http had to handle
}

func newTwins(t testing.TB, change ...func(*Options)) *twins {
	tw := &twins{quick: newRig(t, change...), plain: newRig(t, change...)}
	for _, r := range []*rig{tw.quick, tw.plain} {
		r.register("i", 0)
		r.admit("i", 0, "LocalCPUBackend", chain(t, "builtin@0", counting(0, 5000))...)
	}
	handler := tw.quick.s.HTTP.Handler
	tw.quick.s.HTTP.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		tw.handled.Add(1)
		handler.ServeHTTP(w, r)
	})
	tw.quick.serve()
	tw.plain.serveSlowly()
	return tw
}

// serveSlowly is serve without package quick.
func (r *rig) serveSlowly() {
	r.t.Helper()
	if err := r.s.Listen(nil); err != nil {
		r.t.Fatal(err)
	}
	r.run()
}

// target returns the server's address for package quicktest.
func (r *rig) target() string {
	if r.s.TLSCert != "" {
		return "https://" + r.s.Addr()
	}
	return r.s.Addr()
}

// ask sends the parts to the quick server, and checks how many requests net/http handles.
func (tw *twins) ask(t *testing.T, handled int64, parts ...string) (answers string) {
	t.Helper()
	tw.handled.Store(0)
	answers = quicktest.Converse(t, tw.quick.target(), time.Millisecond, parts...)
	if n := tw.handled.Load(); n != handled {
		t.Errorf("%d requests handled by net/http, want %d", n, handled)
	}
	return answers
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

// TestQuick_AnswersAsNetHTTP: the answers are identical byte for byte, whatever is sent,
// and however it is split.
func TestQuick_AnswersAsNetHTTP(t *testing.T) { withAndWithoutTLS(t, testAnswersAsNetHTTP) }

func testAnswersAsNetHTTP(t *testing.T, transport func(*Options)) {
	tw := newTwins(t, transport, func(o *Options) { o.MaxBody = 100_000 })
	hit, long := lookupRequest("", lookupBody(counting(0, 600), "")),
		lookupRequest("", lookupBody(counting(0, 5000), ""))
	for _, c := range []struct {
		name     string
		requests []string
		handled  int64 // by net/http: what is no ordinary lookup, and the first lookup after that
	}{
		{"hit, miss and nothing",
			[]string{hit, lookupRequest("", `{"tokens":[7]}`), lookupRequest("", `{"tokens":[]}`)}, 0},
		{"longer than a buffer", []string{long, hit, long}, 0},
		{"usual headers",
			[]string{
				lookupRequest("content-type: application/json\r\nConnection: Keep-Alive\r\nUser-Agent: a (b; "+
					"c)\r\nX-Empty:\r\n", `{"tokens":[7]}`),
			}, 0},
		{"others between", []string{hit, health, hit, "GET /nowhere HTTP/1.1\r\nHost: x\r\n\r\n", long, hit}, 4},
		{"HEAD", []string{hit, "HEAD /healthz HTTP/1.1\r\nHost: x\r\n\r\n", hit}, 2},
		{"another field", []string{hit, lookupRequest("", `{"tokens":[0,1],"instance_id":"i"}`),
			lookupRequest("", `{"tokens":[0],"x":{}}`), hit}, 0},
		{"another field, long",
			[]string{lookupRequest("", lookupBody(counting(0, 5000), `,"instance_id":"i"`)), hit}, 0},
		{"from another site", []string{hit, lookupRequest("Origin: http://y\r\n", `{"tokens":[0]}`),
			lookupRequest("Sec-Fetch-Site: cross-site\r\n", `{"tokens":[0]}`), hit}, 3},
		{"routers' questions", []string{queryRequest("", 600), hit,
			queryRequest("Content-Type: application/json\r\n", 5000), queryRequest("", 0)}, 0},
		{"in msgpack", []string{"POST /query HTTP/1.1\r\nHost: x\r\nContent-Type: " +
			"application/msgpack\r\nContent-Length: 21\r\n\r\n\x82\xa5model\xa1m\xa9token_ids\x91\x00", hit}, 0},
		{"a lookup in msgpack", []string{lookupRequest("Content-Type: application/msgpack\r\n", "\x80"), hit}, 2},
		{"a question that is none",
			[]string{"POST /query HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}", hit, queryRequest("", 600)}, 2},
		{"no JSON", []string{lookupRequest("", `{"tokens":[0,1}`), hit}, 2},
		{"no JSON, long", []string{lookupRequest("", lookupBody(counting(0, 5000), `,`)), hit}, 2},
		{"another type", []string{hit, lookupRequest("Content-Type: text/plain\r\n", `{"tokens":[0]}`), hit}, 2},
		{"no length", []string{"POST /lookup HTTP/1.1\r\nHost: x\r\n\r\n", hit}, 2},
		{"chunked", []string{hit, "POST /lookup HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: " +
			"chunked\r\n\r\nE\r\n{\"tokens\":[0]}\r\n0\r\n\r\n", hit}, 1},
		{"length and chunked", []string{"POST /lookup HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\nTransfer-Encoding: " +
			"chunked\r\n\r\nE\r\n{\"tokens\":[0]}\r\n0\r\n\r\n", hit}, 1},
		{"two lengths",
			[]string{"POST /lookup HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\nContent-Length: " +
				"15\r\n\r\n{\"tokens\":[0]}", hit}, 0},
		{"two lengths, one 0",
			[]string{hit,
				"POST /lookup HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nContent-Length: 14\r\n\r\n{\"tokens\":[0]}",
				hit}, 0},
		{"a length that is none, and one", []string{"POST /lookup HTTP/1.1\r\nHost: x\r\nContent-Length: 14, " +
			"14\r\nContent-Length: 14\r\n\r\n{\"tokens\":[0]}", hit}, 0},
		{"a sign in the length",
			[]string{"POST /lookup HTTP/1.1\r\nHost: x\r\nContent-Length: +14\r\n\r\n{\"tokens\":[0]}", hit}, 0},
		{"expect", []string{lookupRequest("Expect: 100-continue\r\n", `{"tokens":[0]}`), hit}, 1},
		{"close", []string{hit, lookupRequest("Connection: close\r\n", `{"tokens":[0]}`), hit}, 1},
		{"HTTP/1.0", []string{strings.Replace(hit, "/1.1", "/1.0", 1), hit}, 1},
		{"no host", []string{"POST /lookup HTTP/1.1\r\nContent-Length: 14\r\n\r\n{\"tokens\":[0]}"}, 0},
		{"two hosts", []string{lookupRequest("Host: y\r\n", `{"tokens":[0]}`)}, 0},
		{"folded header", []string{lookupRequest("A: b\r\n c\r\n", `{"tokens":[0]}`), hit}, 1},
		{"bare line feeds", []string{strings.ReplaceAll(hit, "\r\n", "\n"), hit}, 1},
		{"mixed line ends: \\r\\n\\n", []string{strings.Replace(hit, "\r\n\r\n", "\r\n\n", 1), hit}, 1},
		{"mixed line ends: \\n\\r\\n", []string{strings.Replace(hit, "\r\n\r\n", "\n\r\n", 1), hit}, 1},
		{"mixed line ends: \\n\\n", []string{strings.Replace(hit, "\r\n\r\n", "\n\n", 1), hit}, 1},
		{"close without a comma",
			[]string{hit, lookupRequest("Connection: keep-alive close\r\n", `{"tokens":[0]}`), hit}, 1},
		{"kept alive by another list",
			[]string{lookupRequest("Connection: keep-alive, te\r\n", `{"tokens":[0]}`), hit, hit}, 2},
		{"OPTIONS *", []string{hit, "OPTIONS * HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}", hit}, 2},
		{"bad header", []string{lookupRequest("A b: c\r\n", `{"tokens":[0]}`), hit}, 0},
		{"headers longer than a buffer",
			[]string{lookupRequest("A: "+strings.Repeat("b", quick.Buffer)+"\r\n", `{"tokens":[0]}`), hit}, 1},
		{"headers beyond the limit",
			[]string{lookupRequest("A: "+strings.Repeat("b", 100_000)+"\r\n", `{"tokens":[0]}`)}, 0},
		{"too large", []string{lookupRequest("", lookupBody(counting(0, 20_000), "")), hit}, 2},
		{"query", []string{strings.Replace(hit, "/lookup", "/lookup?consistency=odd", 1), hit}, 2},
		{"a body cut short", []string{hit, long[:len(long)-5]}, 1},
		{"a head cut short", []string{hit, long[:40]}, 0},
		{"nothing", []string{""}, 0},
		{"line breaks after a body", []string{hit + "\r\n", hit, hit + "\r\n\r\n" + hit + "\n", health}, 1},
		{"too many of them", []string{hit + "\r\n\r\n\r\n", hit}, 0},
		{"line breaks before", []string{"\r\n" + hit, hit}, 0},
		{"too little for another", []string{hit, "x"}, 0},
		{"too little with line breaks", []string{hit, "\r\nP"}, 0},
		{"little, but another", []string{hit, "\r\nab"}, 0},
		{"too little after another route", []string{health, hit, "ab"}, 2},
	} {
		t.Run(c.name, func(t *testing.T) {
			all := strings.Join(c.requests, "")
			want := quicktest.Converse(t, tw.plain.target(), 0, all)
			for _, parts := range [][]string{
				{all}, c.requests, {all[:len(all)/2], all[len(all)/2:]}, {all[:len(all)/30], all[len(all)/30:]},
			} {
				if got := tw.ask(t, c.handled, parts...); got != want {
					t.Errorf("in %d parts:\n%s\nwant:\n%s", len(parts), got, want)
				}
			}
		})
	}
}

// TestQuick_AnswersAtOnce: a lookup whose header ends in a way that net/http accepts does not
// wait for more, and the connection stays open for others.
func TestQuick_AnswersAtOnce(t *testing.T) {
	tw := newTwins(t)
	request := lookupRequest("", `{"tokens":[0]}`)
	for _, end := range []string{"\n\n", "\r\n\n", "\n\r\n"} {
		conn, in := begin(t, tw.quick)
		for _, r := range []string{strings.Replace(request, "\r\n\r\n", end, 1), request} {
			io.WriteString(conn, r)
			resp, err := http.ReadResponse(in, nil)
			if err != nil {
				t.Errorf("after a header that ends with %q: %v", end, err)
				break
			}
			if code, body := read(t, resp, err); code != 200 {
				t.Errorf("%q: %d %s", end, code, body)
			}
		}
	}
}

// TestQuick_SaysWhoAnswers checks the headers of every answer, whatever a replica knows
// about the cluster.
func TestQuick_SaysWhoAnswers(t *testing.T) {
	for name, change := range map[string]func(*fakeNode){
		"no leader": func(n *fakeNode) { n.follows = true },
		"follower": func(n *fakeNode) {
			n.follows, n.leader = true, cluster.Leader{NodeID: "n2", URL: "http://n2:9000"}
		},
		"not fresh": func(n *fakeNode) {
			n.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
				return cluster.Freshness{Index: 9, Staleness: cluster.StalenessUnknown}, nil
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			tw := newTwins(t, func(o *Options) { change(o.Node.(*fakeNode)) })
			request := lookupRequest("", `{"tokens":[0]}`)
			want := quicktest.Converse(t, tw.plain.target(), 0, request)
			if got := tw.ask(t, 0, request); got != want {
				t.Errorf("%s\nwant:\n%s", got, want)
			}
		})
	}
}

// TestQuick_AsksNodeFirst: a replica that has just started answers no lookup from a part of
// its state, and its connections are fast once it is ready.
func TestQuick_AsksNodeFirst(t *testing.T) {
	var asked atomic.Int64
	tw := newTwins(t, func(o *Options) {
		o.Node.(*fakeNode).read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
			if asked.Add(1) <= 3 { // by package quick, for the answer's headers, and by the handler
				return cluster.Freshness{}, cluster.ErrStarting
			}
			return cluster.Freshness{Index: 9}, nil
		}
	})
	request := lookupRequest("", `{"tokens":[0]}`)
	answers := tw.ask(t, 2, request, request, request, request)
	if !strings.HasPrefix(answers, "HTTP/1.1 503 ") || !strings.Contains(answers, `"code":"starting"`) ||
		strings.Count(answers, "HTTP/1.1 200 ") != 3 {
		t.Error(answers)
	}
}

// broken is a finder with a bug.
type broken struct{}

func (broken) Find(*routers.Query, []routers.PrefixMatch) []routers.PrefixMatch { panic("bug") }
func (broken) Knows(string) bool                                                { return true }

// TestQuick_Panic: a bug costs a client one answer, not its connection, and counts once.
func TestQuick_Panic(t *testing.T) {
	tw := newTwins(t, func(o *Options) { o.Query = query.New([]routers.Finder{broken{}}, nil) })
	answers := tw.ask(t, 2, queryRequest("", 600), lookupRequest("", `{"tokens":[0]}`),
		lookupRequest("", `{"tokens":[0]}`))
	if !strings.HasPrefix(answers, "HTTP/1.1 500 ") || strings.Count(answers, "HTTP/1.1 200 ") != 2 {
		t.Error(answers)
	}
	if metrics := tw.quick.get("/metrics").Body.String(); !strings.Contains(metrics, "\nkvctrl_http_panics_total 1\n") {
		t.Error("the panic is not counted once")
	}
}

// TestQuick_BodiesAreBounded: a body that exceeds the limit for all bodies is refused as by
// net/http's handler, and no longer counts afterwards.
func TestQuick_BodiesAreBounded(t *testing.T) { withAndWithoutTLS(t, testBodiesAreBounded) }

func testBodiesAreBounded(t *testing.T, transport func(*Options)) {
	tw := newTwins(t, transport)
	body := lookupBody(counting(0, 5000), "")
	request := lookupRequest("", body)
	for _, r := range []*rig{tw.quick, tw.plain} {
		full := r.s.MaxBodies + 1 - int64(len(body)) // the last byte is too much
		r.s.Bodies.Add(full)
		if answers := quicktest.Converse(t, r.target(), 0, request); !strings.Contains(answers, "HTTP/1.1 503 ") {
			t.Error(answers)
		}
		r.s.Bodies.Add(-full)
		answers := quicktest.Converse(t, r.target(), 0, request)
		if !strings.Contains(answers, `["LocalCPUBackend",5000]`) {
			t.Error(answers)
		}
		if n := r.s.Bodies.Load(); n != 0 {
			t.Errorf("%d bytes are left", n)
		}
	}
}

// TestQuick_OddRequests: whatever is unusual in a request, the answers are the same, and so is what
// the metrics count.
func TestQuick_OddRequests(t *testing.T) { withAndWithoutTLS(t, testOddRequests) }

func testOddRequests(t *testing.T, transport func(*Options)) {
	tw := newTwins(t, transport, func(o *Options) { o.MaxBody = 10_000 })
	quicktest.Compare(t, tw.quick.target(), tw.plain.target(), 300, "/lookup", "/query")
	counts := regexp.MustCompile(`(?m)^kvctrl_(http_requests|query|lookup).*_total.*`)
	var got, want []string
	// a request counts after its answer
	for began := time.Now(); time.Since(began) < time.Minute; time.Sleep(10 * time.Millisecond) {
		got = counts.FindAllString(tw.quick.get("/metrics").Body.String(), -1)
		want = counts.FindAllString(tw.plain.get("/metrics").Body.String(), -1)
		if len(got) > 0 && slices.Equal(got, want) {
			return
		}
	}
	t.Errorf("%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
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
			t.Skip("other answers may change from one time to the next")
		}
		if len(s) > 64<<10 {
			t.Skip("a longer input takes longer and finds no more")
		}
		at := min(int(cut), len(s))
		var got, want string
		for range 3 { // a reset may swallow the end of an answer
			want = quicktest.Converse(t, tw.plain.target(), 200*time.Microsecond, s[:at], s[at:])
			if got = quicktest.Converse(t, tw.quick.target(), 200*time.Microsecond, s[:at], s[at:]); got == want {
				return
			}
		}
		t.Errorf("%s\nwant:\n%s", got, want)
	})
}

// dialTCP connects to a server, and sends nothing.
func dialTCP(t *testing.T, r *rig) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", r.s.Addr())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	if err := conn.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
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

// begin opens a connection on which a lookup has been answered. It sends more right behind that one.
func begin(t *testing.T, r *rig, more ...string) (net.Conn, *bufio.Reader) {
	t.Helper()
	conn := dialHTTP(t, r)
	in := bufio.NewReader(conn)
	io.WriteString(conn, lookupRequest("", `{"tokens":[7]}`)+strings.Join(more, ""))
	resp, err := http.ReadResponse(in, nil)
	if code, body := read(t, resp, err); code != 200 {
		t.Fatal(code, body)
	}
	return conn, in
}

// TestQuick_StopLetsLookupsFinish: a lookup whose body is still arriving is answered, as it
// is by net/http, and then the connection is closed. An idle connection is closed at once.
func TestQuick_StopLetsLookupsFinish(t *testing.T) { withAndWithoutTLS(t, testStopLetsLookupsFinish) }

func testStopLetsLookupsFinish(t *testing.T, transport func(*Options)) {
	tw := newTwins(t, transport)
	request := lookupRequest("", lookupBody(counting(0, 5000), `,"instance_id":"i"`))
	for _, r := range []*rig{tw.quick, tw.plain} {
		conn, in := begin(t, r)
		_, idle := begin(t, r)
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
			t.Errorf("%s %v on an idle connection", b, err)
		}
		io.WriteString(conn, request[20_000:])
		answer, err := io.ReadAll(in)
		if err != nil || !strings.Contains(string(answer), `{"i":["LocalCPUBackend",5000]}`) ||
			!strings.Contains(string(answer), "\r\nConnection: close\r\n") {
			t.Errorf("%s %v", answer, err)
		}
		if err := <-stopped; err != nil {
			t.Error(err)
		}
	}
	if n := tw.handled.Load(); n != 0 {
		t.Errorf("%d requests handled by net/http", n)
	}
}

// TestQuick_Deadlines: the server disconnects clients that do not finish a body, send
// nothing, or do not read their answers.
func TestQuick_Deadlines(t *testing.T) {
	const short = 5 * time.Second // in which a busy machine gets from one line of the server to the next
	request := lookupRequest("", lookupBody(counting(0, 5000), ""))
	t.Run("body", func(t *testing.T) {
		t.Parallel()
		tw := newTwins(t, func(o *Options) { o.BodyTimeout = short })
		conn, in := begin(t, tw.quick)
		io.WriteString(conn, request[:20_000])
		resp, err := http.ReadResponse(in, nil)
		if code, body := read(t, resp, err); code != 400 || !strings.Contains(body, "incomplete request body") {
			t.Errorf("%d %s", code, body)
		}
	})
	t.Run("body that nobody wants", func(t *testing.T) {
		t.Parallel()
		tw := newTwins(t, func(o *Options) { o.BodyTimeout = short })
		conn, in := begin(t, tw.quick)
		io.WriteString(conn, "OPTIONS * HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\n")
		if resp, err := http.ReadResponse(in, nil); err != nil || resp.StatusCode != http.StatusOK {
			t.Errorf("%+v %v, want 200", resp, err)
		}
	})
	t.Run("of the answer before", func(t *testing.T) {
		t.Parallel()
		tw := newTwins(t, func(o *Options) { o.WriteTimeout = short })
		conn, in := begin(t, tw.quick)
		time.Sleep(2 * short) // it has passed now
		io.WriteString(conn, "POST /lookup HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 14\r\n\r\n")
		if resp, err := http.ReadResponse(in, nil); err != nil || resp.StatusCode != http.StatusContinue {
			t.Fatal(resp, err)
		}
		io.WriteString(conn, `{"tokens":[0]}`)
		resp, err := http.ReadResponse(in, nil)
		if code, body := read(t, resp, err); code != 200 {
			t.Error(code, body)
		}
	})
	t.Run("idle", func(t *testing.T) {
		t.Parallel()
		tw := newTwins(t, func(o *Options) { o.IdleTimeout = short })
		_, in := begin(t, tw.quick, request)
		if answer, err := io.ReadAll(in); err != nil || !strings.HasPrefix(string(answer), "HTTP/1.1 200") {
			t.Errorf("%s %v", answer, err)
		}
	})
	t.Run("answer", func(t *testing.T) {
		t.Parallel()
		tw := newTwins(t, func(o *Options) { o.WriteTimeout = short })
		conn, _ := begin(t, tw.quick)
		many := []byte(strings.Repeat(lookupRequest("", `{"tokens":[7]}`), 100))
		var err error
		for err == nil {
			_, err = conn.Write(many)
		}
		if errors.Is(err, os.ErrDeadlineExceeded) {
			t.Error("a client that reads nothing is not cut off")
		}
	})
}
