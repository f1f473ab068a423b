package engines

import (
	"encoding/binary"
	"encoding/json"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/feed"
	chunkhash "github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// hashBytes is the size of an LMCache chunk hash.
const hashBytes = 32

// testFleet connects an engine index and a directory to POST /query, as a replica does. All engines run model "m".
type testFleet struct {
	testing.TB
	engines   *Engines
	directory *directory.Directory
	hasher    *chunkhash.Hasher
	podMap    *podmap.Map
	seqs      map[string]int64 // server ID -> sequence number of its last report
	fastPath  func(contentType string, body, into []byte) ([]byte, string, bool)
}

func newTestFleet(t testing.TB, chunkSize int) *testFleet {
	f := &testFleet{TB: t, directory: &directory.Directory{}, seqs: map[string]int64{}}
	f.directory.BindChunkSize(int64(chunkSize))
	servers, err := feed.New(feed.Options{Directory: f.directory})
	if err != nil {
		t.Fatal(err)
	}
	if f.hasher, err = chunkhash.New(chunkhash.Blake3, chunkSize); err != nil {
		t.Fatal(err)
	}
	f.engines = &Engines{index: newIndex(1<<30, servers), pods: map[string]*pod{}}
	endpoint := query.New([]routers.Finder{servers, f.engines}, func() *podmap.Map { return f.podMap })
	f.fastPath = endpoint.Routes(replica.New(replica.Options{REST: rest.Options{}.WithDefaults()}))[0].Quick
	return f
}

// addEngine adds an engine, and returns the cache of each of its ranks.
func (f *testFleet) addEngine(address, server string, ranks int) (caches []*rankCache) {
	p := &pod{Server: server, address: address, model: "m"}
	for range ranks {
		caches = append(caches, f.engines.index.addCache(p))
		p.streams = append(p.streams, &stream{cache: caches[len(caches)-1]})
	}
	f.engines.pods[address] = p
	return caches
}

// publish applies one batch of KV events to the cache of an engine rank.
func (f *testFleet) publish(c *rankCache, events ...kvevents.Event) {
	f.engines.index.applyBatch(c, &kvevents.Batch{Events: events, Rank: -1})
}

// report applies an MP server's event about L1. The server is registered before its first report.
func (f *testFleet) report(server string, eventType directory.EventType, salt string, hashes []byte) {
	f.seqs[server]++
	if f.seqs[server] == 1 {
		f.directory.Register(directory.Registration{ID: server, IP: "h", HTTPPort: 1,
			RegistrationID: uint64(len(f.seqs))}, 0)
	}
	part := chunks.SingleNodeLayout(chunks.Family{Model: "m", Salt: salt, Width: hashBytes}, 1)[0]
	batch := directory.Batch{
		Instance: server, Incarnation: 1, Tier: chunks.L1, Backend: "dram",
		Seq: f.seqs[server], Type: eventType,
		Families: []chunks.Family{part.Family}, Runs: []chunks.Run{{Ranks: part.All, Size: 1, Hashes: hashes}},
	}
	if verdict := f.directory.Apply(&batch); verdict != directory.Applied {
		f.Fatalf("got result %d for a report of %s, want Applied", verdict, server)
	}
}

// instanceResult is the entry of one pod in a response of POST /query.
type instanceResult struct {
	GPU, CPU, Disk int
	DP             map[string]int
}

// query returns the instances in the response of POST /query, or nil if the model is unknown.
func (f *testFleet) query(prompt []uint32, salt string) map[string]instanceResult {
	return f.queryWith(map[string]any{"model_name": "m", "token_ids": prompt, "cache_salt": salt})
}

// queryWith is like query, but takes all fields of the request.
func (f *testFleet) queryWith(fields map[string]any) map[string]instanceResult {
	body, err := json.Marshal(fields)
	if err != nil {
		f.Fatal(err)
	}
	var response struct{ Instances map[string]instanceResult }
	if raw, _, ok := f.fastPath("application/json", body, nil); ok {
		if err := json.Unmarshal(raw, &response); err != nil {
			f.Fatalf("got response %s: %v", raw, err)
		}
	}
	return response.Instances
}

// connectorHash returns the block hash under which LMCache's connector publishes a chunk.
func connectorHash(chunkHash []byte) uint64 { return binary.BigEndian.Uint64(chunkHash[hashBytes-8:]) }

// gpuBlocks returns the event that stores a prompt in GPU blocks. The blocks have consecutive hashes from firstHash on.
func gpuBlocks(prompt []uint32, blockSize int, salt string, firstHash uint64) kvevents.Event {
	e := kvevents.Event{Kind: kvevents.Stored, Medium: "GPU", BlockSize: blockSize, Tokens: prompt, Salt: salt}
	for i := range uint64(len(prompt) / blockSize) {
		e.Hashes = append(e.Hashes, firstHash+i)
	}
	return e
}

// removal returns the event that removes blocks from a tier.
func removal(medium string, hashes ...uint64) kvevents.Event {
	return kvevents.Event{Kind: kvevents.Removed, Medium: medium, Hashes: hashes}
}
