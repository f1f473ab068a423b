package api

import (
	"context"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/feed"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/quick/quicktest"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/query"
)

func TestQuick_FastPathRespondsLikeNetHTTP(t *testing.T) {
	dir := &directory.Directory{}
	dir.Register(directory.Registration{ID: "mp-1", IP: "10.0.0.1", HTTPPort: 8080, Lease: 1}, 256)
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
	start := func(listen func(s *Server) error) (addr string) {
		s, err := New(Options{Node: standaloneNode{cluster.New()}, State: fsm.New(fsm.Options{}), Directory: dir,
			Outbox: outbox.New(outbox.Options{}), Addr: "127.0.0.1:0",
			MaxBody: 10_000, Query: query.New([]routers.Finder{finder}, nil)})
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
		return s.Addr()
	}
	quicktest.Compare(t, start((*Server).Open), start(func(s *Server) error { return s.Listen(nil) }), 200, "/query")
}
