package api

import (
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// fixedEngines is a fake engine index that returns the same matches for every prompt.
type fixedEngines []routers.PrefixMatch

func (fixedEngines) Holdings(*string) []routers.Holding { return nil }

func (e fixedEngines) Find(_ *routers.Query, into []routers.PrefixMatch) []routers.PrefixMatch {
	return append(into, e...)
}

func (e fixedEngines) FindEngines(_ *routers.Query, into []routers.EnginePrefix) []routers.EnginePrefix {
	for _, m := range e {
		into = append(into, routers.EnginePrefix{Pod: m.Pod, Server: m.Server, NumRanks: 1, GPU: m.GPU, CPU: m.CPU})
	}
	return into
}

func (fixedEngines) Knows(string) bool { return true }

func TestMatch_AttributesEngineGPUCacheToItsServer(t *testing.T) {
	dir := &directory.Directory{}
	for i, id := range []string{"a", "b"} {
		dir.Register(directory.Registration{ID: id, IP: "10.0.0.1", HTTPPort: 8080, RegistrationID: uint64(i + 1)}, 4)
	}
	h, err := tokens.New(tokens.Blake3, 4)
	if err != nil {
		t.Fatal(err)
	}
	part := chunks.SingleNodeLayout(chunks.Family{Model: "m", Width: 32}, 1)[0]
	dir.Chunks().Store(chunks.Holder{Instance: "a", Tier: chunks.L1}, []chunks.Family{part.Family},
		[]chunks.Run{{Ranks: 1, Size: 1, Hashes: h.Hashes(nil, sequence(8))}})
	s, err := New(Options{
		Node: standaloneNode{cluster.New()}, State: fsm.New(fsm.Options{}),
		Directory: dir, Outbox: outbox.New(outbox.Options{}),
		Addr: "127.0.0.1:0",
		Engines: fixedEngines{
			{Server: "a", Pod: "1", GPU: 2, CPU: 8},
			{Server: "a", Pod: "2", GPU: 6},
			{Server: "b", Pod: "3", GPU: 4},
			{Server: "gone", Pod: "4", GPU: 9}, {Pod: "5", GPU: 9},
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	w := httptest.NewRecorder()
	r := httptest.NewRequest("POST", "/directory/match",
		strings.NewReader(`{"token_ids":`+tokensJSON(sequence(12))+`,"model_name":"m"}`))
	if err := s.lookupHandler(wire.ReadMatch, s.serveMatch)(w, r); err != nil {
		t.Fatal(err)
	}
	const response = `{"chunk_size":4,"num_tokens":12,"instances":[` +
		`{"instance_id":"a","ip":"10.0.0.1","http_port":8080,"tokens":8,"tiers":{"gpu":6,"l1":8,"l2":0}},` +
		`{"instance_id":"b","ip":"10.0.0.1","http_port":8080,"tokens":0,"tiers":{"gpu":4,"l1":0,"l2":0}}],` +
		`"shared":[],"engines":[` +
		`{"address":"4","rank":0,"model_name":"","instance_id":"gone","tokens":9,"gpu":9,"cpu":9},` +
		`{"address":"5","rank":0,"model_name":"","instance_id":"","tokens":9,"gpu":9,"cpu":9},` +
		`{"address":"2","rank":0,"model_name":"","instance_id":"a","tokens":8,"gpu":6,"cpu":8},` +
		`{"address":"1","rank":0,"model_name":"","instance_id":"a","tokens":8,"gpu":2,"cpu":8},` +
		`{"address":"3","rank":0,"model_name":"","instance_id":"b","tokens":4,"gpu":4,"cpu":4}]}`
	if w.Body.String() != response {
		t.Errorf("got %s\nwant %s", w.Body, response)
	}
}
