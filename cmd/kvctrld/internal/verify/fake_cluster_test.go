package verify

import (
	"cmp"
	"encoding/json"
	"fmt"
	"hash/maphash"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
)

// fakeCluster is an index that reads the caches of fake engines.
type fakeCluster struct {
	engines  []*fakeEngine
	reason   string // a diagnosis's second reason for a miss
	queryErr error
	copyErr  func(source, destination string) error
	copies   atomic.Int32
}

// newFakeCluster gives the engines their defaults, and names them a, b and so on.
func newFakeCluster(engines ...*fakeEngine) *fakeCluster {
	for i, e := range engines {
		e.id = cmp.Or(e.id, string(rune('a'+i)))
		e.name = cmp.Or(e.name, "base")
		e.model = cmp.Or(e.model, "llama")
		e.profile = cmp.Or(e.profile, "seed=0")
		e.chunkSize = cmp.Or(e.chunkSize, 256)
		e.maxTokens = cmp.Or(e.maxTokens, 8192)
		e.maxTop = cmp.Or(e.maxTop, 20)
		e.vocabulary = cmp.Or(e.vocabulary, 32000)
		e.seed = maphash.MakeSeed()
		e.own = map[uint64]bool{}
		e.stored = map[string]float64{}
		e.hasState = map[string]bool{}
		if e.readsPeers {
			e.peers = slices.Concat(engines[:i], engines[i+1:])
		}
	}
	return &fakeCluster{engines: engines}
}

// verify runs the checks on the URLs of the options, or else on all engines.
func (c *fakeCluster) verify(t *testing.T, opts Options) []EngineReport {
	t.Helper()
	if opts.URLs == nil {
		for _, e := range c.engines {
			opts.URLs = append(opts.URLs, serve(t, e))
		}
	}
	opts.Cluster = c
	opts.IndexWait = 3 * time.Millisecond
	opts.Progress = func(string) {}
	report, err := Run(t.Context(), opts)
	if err != nil {
		t.Fatal(err)
	}
	return report.Engines
}

// indexed returns the length of the prefix that the index finds on an engine.
func (e *fakeEngine) indexed(tokens []int64) int {
	e.mu.Lock()
	defer e.mu.Unlock()
	length, _ := e.held(e.scope(Tenant, nil), tokens)
	if e.unregistered || e.silent || e.profile == "unknown" {
		return 0
	}
	return length
}

func (c *fakeCluster) DiagnoseEngines(tokens []int64, _ string) (d httpapi.Diagnosis, err error) {
	for _, e := range c.engines {
		length, location := e.indexed(tokens), cpuCache
		if length == 0 && !e.mp && c.reason != "profile_mismatch" {
			d.Profiles = append(d.Profiles, promptkeys.Finding{ChunkSize: e.chunkSize, Tried: true})
		}
		if length == 0 || e.mp {
			continue
		}
		if e.diskOnly {
			location = "LocalDiskBackend"
		}
		d.Profiles = append(d.Profiles, promptkeys.Finding{Profile: e.profile, ChunkSize: e.chunkSize,
			FullChunks: len(tokens) / e.chunkSize, Tried: c.reason != "profile_mismatch",
			Instances: []promptkeys.Instance{{Instance: e.id, Tokens: length}}})
		d.Holders = append(d.Holders,
			promptkeys.Holder{Instance: e.id, Location: location, Prefix: length / e.chunkSize})
	}
	d.Reasons.Add("not_stored", "Compare the tokens.", "never stored")
	d.Reasons.Add(c.reason, "Advice for "+c.reason, "detail")
	return d, c.queryErr
}

func (c *fakeCluster) DiagnoseServers(tokens []int64) (d api.Diagnosis, err error) {
	for _, e := range c.engines {
		if e.mp {
			d.ChunkSize = e.chunkSize
		}
		if length := e.indexed(tokens); length > 0 && e.mp {
			err = json.Unmarshal(fmt.Appendf(nil, `{"chunk_size": %d, "holders": [{"instance_id": %q, "tokens": %d}]}`,
				e.chunkSize, e.id, length), &d)
		}
	}
	d.Reasons.Add(c.reason, "Advice for "+c.reason, "detail")
	return d, cmp.Or(err, c.queryErr)
}

func (c *fakeCluster) Workers() (list httpapi.Workers, err error) {
	var workers []map[string]any
	for _, e := range c.engines {
		worker := map[string]any{"instance_id": e.id, "plugin": !e.unmodified}
		if !e.unmodified {
			worker["plugin_protocol"] = pluginwire.Current
		}
		if !e.noP2P {
			worker["peer_init_url"] = "10.0.0.5:8200"
		}
		if !e.silent {
			worker["key_count"] = 1
		}
		if !e.mp && !e.unregistered {
			workers = append(workers, worker)
		}
	}
	encoded, _ := json.Marshal(workers)
	err = json.Unmarshal(encoded, &list.Workers)
	return list, cmp.Or(err, c.queryErr)
}

func (c *fakeCluster) Copy(source, destination string, tokens []int64) error {
	if c.copyErr != nil {
		if err := c.copyErr(source, destination); err != nil {
			return err
		}
	}
	c.copies.Add(1)
	if c.named(source).indexed(tokens) < len(tokens) {
		return nil
	}
	e := c.named(destination)
	e.mu.Lock()
	defer e.mu.Unlock()
	damage := 0.0
	if e.damagesCopies {
		damage = 1
	}
	e.store(e.scope(Tenant, nil), tokens, damage)
	return nil
}

func (c *fakeCluster) named(id string) *fakeEngine {
	return c.engines[slices.IndexFunc(c.engines, func(e *fakeEngine) bool { return e.id == id })]
}
