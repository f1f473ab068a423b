package api

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/feed"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/httpapi/quick/quicktest"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// startTwins starts two servers on one directory, in which mp-1 holds quicktest.Prompt(2000) of the model m. Only the
// first has the fast path.
func startTwins(t *testing.T, maxBody int64) (quick, plain *Server) {
	dir := &directory.Directory{}
	dir.Register(directory.Registration{ID: "mp-1", IP: "10.0.0.1", HTTPPort: 8080, RegistrationID: 1}, 256)
	hasher, err := tokens.New(tokens.Blake3, 256)
	if err != nil {
		t.Fatal(err)
	}
	part := chunks.SingleNodeLayout(chunks.Family{Model: "m", Width: 32}, 1)[0]
	holder := chunks.Holder{Instance: "mp-1", Incarnation: 1, Tier: chunks.L1, Backend: "dram"}
	dir.Chunks().Store(holder, []chunks.Family{part.Family},
		[]chunks.Run{{Ranks: part.All, Size: 10, Hashes: hasher.Hashes(nil, quicktest.Prompt(2000))}})
	finder, err := feed.New(feed.Options{Directory: dir})
	if err != nil {
		t.Fatal(err)
	}
	start := func(listen func(s *Server) error) *Server {
		s, err := New(Options{Node: standaloneNode{cluster.New()}, State: fsm.New(fsm.Options{}), Directory: dir,
			Outbox: outbox.New(outbox.Options{}), Addr: "127.0.0.1:0", MaxBody: maxBody,
			Query: query.New([]routers.Finder{finder}, nil)})
		if err == nil {
			err = listen(s)
		}
		if err != nil {
			t.Fatal(err)
		}
		ctx, stop := context.WithCancel(context.Background())
		ended := make(chan error)
		go func() { ended <- s.Serve(ctx) }()
		t.Cleanup(func() {
			stop()
			if err := <-ended; err != nil {
				t.Error(err)
			}
		})
		return s
	}
	return start((*Server).Open), start(func(s *Server) error { return s.Listen(nil) })
}

func TestQuick_FastPathRespondsLikeNetHTTP(t *testing.T) {
	quick, plain := startTwins(t, 10_000)
	quicktest.Compare(t, quick.Addr(), plain.Addr(), 200, "/query")
}

// rawPost returns the text of an HTTP request.
func rawPost(target, contentType, body string) string {
	return fmt.Sprintf("POST %s HTTP/1.1\r\nHost: x\r\nContent-Type: %s\r\nContent-Length: %d\r\n\r\n%s",
		target, contentType, len(body), body)
}

func TestQuick_DirectoryLookupsRespondAndCountLikeNetHTTP(t *testing.T) {
	quick, plain := startTwins(t, 1<<20)
	prompt := func(tokens int, fields string) string {
		return `{"token_ids":` + tokensJSON(quicktest.Prompt(tokens)) + `,"model_name":"m"` + fields + `}`
	}
	key := fmt.Sprintf(`{"chunk_hash_hex":%q,"model_name":"m","kv_rank":%d}`, strings.Repeat("ab", 32),
		chunks.KVRank(1, 0))
	keys := func(n int) string { return `{"keys":[` + strings.Repeat(key+",", n-1) + key + `]}` }
	// The long name makes the response of a lookup outgrow one block, although the prompt is short.
	unexpectedlyLong := `{"token_ids":` + tokensJSON(quicktest.Prompt(256)) + `,"world_size":128,"model_name":"` +
		strings.Repeat(`\u0001`, 400) + `"}`
	for _, c := range []struct {
		body                    string
		quickLookup, quickMatch bool // whether the route's fast path accepts the body
	}{
		{body: prompt(2000, ""), quickLookup: true, quickMatch: true},
		{body: prompt(3000, `,"world_size":2`), quickLookup: true, quickMatch: true},
		{body: prompt(10, ""), quickLookup: true, quickMatch: true},
		{body: prompt(600, `,"cache_salt":"s","tags":{"lora":"a"}`), quickLookup: true, quickMatch: true},
		{body: prompt(600, `,"instance_ids":["mp-2"]`), quickLookup: true, quickMatch: true},
		{body: ` { "model_name" : "m", "token\u005fids" : [1.0, "2"] } `, quickLookup: true, quickMatch: true},
		{body: `{"model_name":"m","tokens_b64":"AQAAAA=="}`, quickMatch: true},
		{body: keys(2), quickLookup: true},
		{body: keys(2000)},
		{body: prompt(2000, `,"world_size":200`), quickMatch: true},
		{body: unexpectedlyLong, quickMatch: true},
		{body: prompt(600, `,"cache_salt":"a@b"`)},
		{body: prompt(600, `,"world_size":0`)},
		{body: `{"token_ids":[-1],"model_name":"m"}`},
		{body: `{"token_ids":[1,]}`},
		{body: `{}`},
	} {
		for route, wantQuick := range map[string]bool{"lookup": c.quickLookup, "match": c.quickMatch} {
			path := "/directory/" + route
			// The connection leaves the fast path, and returns to it after the first hit.
			subject := rawPost(path, "application/json", c.body)
			hit := rawPost(path, "application/json", prompt(600, ""))
			otherType := rawPost(path, "application/msgpack", c.body)
			badQuery := rawPost(path+"?consistency=odd", "application/json", c.body)
			pipelined := subject + otherType + hit + subject + badQuery + hit + hit
			got := quicktest.Converse(t, quick.Addr(), 0, pipelined)
			want := quicktest.Converse(t, plain.Addr(), 0, pipelined)
			if got != want || strings.Count(got, "HTTP/1.1 ") != 7 {
				t.Errorf("%s %.60s: got\n%.2000q\nwant seven responses:\n%.2000q", path, c.body, got, want)
			}
			for _, s := range []*Server{quick, plain} {
				route := s.Routes[slices.IndexFunc(s.Routes, func(r replica.Route) bool { return r.Path == path })]
				if _, _, ok := route.Quick("application/json", []byte(c.body), nil); ok != wantQuick {
					t.Errorf("%s %.60s: got the fast path %t, want %t", path, c.body, ok, wantQuick)
				}
			}
		}
	}

	// Requests that the fast path declines count only once, so the counters of both servers must agree.
	counted := func(s *Server) []any {
		return []any{s.lookupCounters[lookupTypePrefix].stats(), s.hitCounters.lookup, s.hitCounters.match}
	}
	if got, want := counted(quick), counted(plain); !reflect.DeepEqual(got, want) {
		t.Errorf("got the counters %+v, want %+v", got, want)
	}
}
