package engines

import (
	"maps"
	"testing"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/registry"
)

// These tests use chunks of 8 tokens and GPU blocks of 2.
const testChunkSize, testBlockSize = 8, 2

// noSalt is the cache salt of the default tenant.
const noSalt = ""

// cached holds the lengths of a pod's prefixes, in tokens. cpu includes gpu.
type cached struct{ gpu, cpu int }

// wantPrefixes checks the prefix lengths that POST /query returns for one pod.
func (f *testFleet) wantPrefixes(when, address string, prompt []uint32, salt string, want cached) {
	f.Helper()
	result := f.query(prompt, salt)[address]
	if got := (cached{gpu: result.GPU, cpu: result.CPU}); got != want {
		f.Errorf("%s: got %+v for %s and tenant %q, want %+v", when, got, address, salt, want)
	}
}

// addSingleRank adds an engine with one rank, and returns the rank's cache.
func (f *testFleet) addSingleRank(address, server string) *rankCache {
	return f.addEngine(address, server, 1)[0]
}

func (f *testFleet) setPodMap(text string) {
	var err error
	if f.podMap, err = podmap.Parse([]byte(text)); err != nil {
		f.Fatal(err)
	}
}

// connectorEvent returns the event with which LMCache's connector publishes the first chunk of a prompt.
func (f *testFleet) connectorEvent(prompt []uint32) kvevents.Event {
	hash := connectorHash(f.hasher.Hashes(nil, prompt[:testChunkSize]))
	return kvevents.Event{
		Kind: kvevents.Stored, Medium: "CPU", BlockSize: testChunkSize,
		Tokens: prompt[:testChunkSize], Hashes: []uint64{hash},
	}
}

func TestQuery_ServerContinuesOnlyTheGPUPrefixOfItsOwnEngines(t *testing.T) {
	for name, test := range map[string]struct{ server, podMap string }{
		"server in the events file": {server: "mp", podMap: "servers: {}"},
		"server in the pod map":     {podMap: "servers: {mp: {pods: [hot:1, short:1, cold:1]}}"},
	} {
		t.Run(name, func(t *testing.T) {
			f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, 3*testChunkSize+1)
			f.setPodMap(test.podMap)
			hot := f.addSingleRank("hot:1", test.server)
			f.publish(hot, gpuBlocks(prompt[:10], testBlockSize, noSalt, 1))
			f.publish(f.addSingleRank("short:1", test.server), gpuBlocks(prompt[:6], testBlockSize, noSalt, 1))
			f.publish(f.addSingleRank("other:1", "other-mp"), gpuBlocks(prompt[:8], testBlockSize, noSalt, 1))
			f.addSingleRank("cold:1", test.server)
			hashes := f.hasher.Hashes(nil, prompt)
			f.report("mp", directory.Store, noSalt, hashes[hashBytes:]) // all but the first of the three chunks

			f.wantPrefixes("the GPU has the first chunk", "hot:1", prompt, noSalt, cached{gpu: 10, cpu: 24})
			f.wantPrefixes("the GPU has less than a chunk", "short:1", prompt, noSalt, cached{gpu: 6, cpu: 6})
			f.wantPrefixes("the GPU has nothing", "cold:1", prompt, noSalt, cached{})
			f.wantPrefixes("the engine uses another server", "other:1", prompt, noSalt, cached{gpu: 8, cpu: 8})
			f.publish(hot, removal("GPU", 5, 4)) // the last two of its five blocks
			f.wantPrefixes("the first chunk is partly evicted", "hot:1", prompt, noSalt, cached{gpu: 6, cpu: 6})
			f.report("mp", directory.Store, noSalt, hashes[:hashBytes])
			f.wantPrefixes("the server has the whole prompt", "cold:1", prompt, noSalt, cached{cpu: 24})
		})
	}
}

func TestQuery_MultiNodeEngineContinuesWithWhatAllServersHold(t *testing.T) {
	f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, 3*testChunkSize)
	f.setPodMap("servers: {a: {pods: [e:1]}, b: {pods: [e:1]}}")
	f.directory.SetMultiNodeEngines(f.podMap.MultiNodeEngines())
	f.publish(f.addSingleRank("e:1", "a"), gpuBlocks(prompt[:8], testBlockSize, noSalt, 1))
	hashes := f.hasher.Hashes(nil, prompt)
	f.report("a", directory.Store, noSalt, hashes[hashBytes:])
	f.wantPrefixes("one server holds nothing", "e:1", prompt, noSalt, cached{gpu: 8, cpu: 8})
	f.report("b", directory.Store, noSalt, hashes[hashBytes:2*hashBytes])
	f.wantPrefixes("one server holds less", "e:1", prompt, noSalt, cached{gpu: 8, cpu: 16})
}

func TestQuery_DirectoryOverridesConnectorEvents(t *testing.T) {
	for name, server := range map[string]string{"known server": "mp", "unknown server": ""} {
		t.Run(name, func(t *testing.T) {
			f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, testChunkSize+1)
			engine, hash := f.addSingleRank("e:1", server), f.hasher.Hashes(nil, prompt)
			f.report("mp", directory.Store, "alice", hash)
			f.publish(engine, f.connectorEvent(prompt))
			f.wantPrefixes("the tenant's chunk", "e:1", prompt, "alice", cached{cpu: 8})
			f.wantPrefixes("another tenant's chunk", "e:1", prompt, noSalt, cached{})
			f.wantPrefixes("another tenant's chunk", "e:1", prompt, "bob", cached{})
			f.report("mp", directory.Store, noSalt, hash)
			f.wantPrefixes("both tenants have the chunk", "e:1", prompt, noSalt, cached{cpu: 8})
			f.report("mp", directory.Delete, noSalt, hash)
			f.report("mp", directory.Delete, "alice", hash)
			f.wantPrefixes("deleted while the engine is idle", "e:1", prompt, noSalt, cached{})
			f.wantPrefixes("deleted while the engine is idle", "e:1", prompt, "alice", cached{})
		})
	}
}

func TestQuery_ConnectorEventsCountWithoutReportsUntilTenantsAppear(t *testing.T) {
	f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, testChunkSize)
	engine, stored := f.addSingleRank("e:1", "silent-mp"), f.connectorEvent(prompt)
	f.publish(engine, stored, kvevents.Event{Kind: kvevents.Cleared})
	f.wantPrefixes("no tenant is known", "e:1", prompt, noSalt, cached{cpu: 8})
	f.wantPrefixes("the event names no tenant", "e:1", prompt, "alice", cached{})
	f.publish(engine, removal("CPU", stored.Hashes...))
	f.wantPrefixes("the connector has removed the chunk", "e:1", prompt, noSalt, cached{})
	f.publish(engine, gpuBlocks(prompt, testBlockSize, "alice", 1), stored)
	f.wantPrefixes("the chunk may be a tenant's", "e:1", prompt, noSalt, cached{})
}

func TestQuery_OffloadedBlocksKeepTheTenantOfTheirGPUBlocks(t *testing.T) {
	prompt := tokenRange(1, 2*testChunkSize)
	for name, test := range map[string]struct {
		blockSize int
		offload   func(onGPU kvevents.Event) kvevents.Event
	}{
		"default events": {testBlockSize, func(e kvevents.Event) kvevents.Event {
			return kvevents.Event{Kind: kvevents.Stored, Medium: "CPU", Hashes: e.Hashes}
		}},
		"self-describing events": {testBlockSize, func(e kvevents.Event) kvevents.Event {
			e.Medium, e.Salt = "CPU", ""
			return e
		}},
		"blocks of the chunk size": {testChunkSize, func(e kvevents.Event) kvevents.Event {
			e.Medium, e.Salt = "CPU", ""
			return e
		}},
	} {
		t.Run(name, func(t *testing.T) {
			f := newTestFleet(t, testChunkSize)
			f.report("mp", directory.Store, noSalt, f.hasher.Hashes(nil, tokenRange(100, testChunkSize)))
			engine, onGPU := f.addSingleRank("e:1", "mp"), gpuBlocks(prompt, test.blockSize, "alice", 1)
			f.publish(engine, onGPU)
			f.publish(engine, test.offload(onGPU))
			f.publish(engine, removal("GPU", onGPU.Hashes...))
			f.wantPrefixes("after the GPU eviction", "e:1", prompt, "alice", cached{cpu: 16})
			f.wantPrefixes("after the GPU eviction", "e:1", prompt, noSalt, cached{})
			f.publish(engine, removal("CPU", onGPU.Hashes[testChunkSize/test.blockSize:]...))
			f.wantPrefixes("after a partial CPU eviction", "e:1", prompt, "alice", cached{cpu: 8})

			unknown := gpuBlocks(tokenRange(50, testChunkSize), testBlockSize, "alice", 100)
			f.publish(engine, test.offload(unknown))
			f.wantPrefixes("the GPU blocks are unknown", "e:1", unknown.Tokens, noSalt, cached{})
			checkInvariants(t, f.engines.index)
		})
	}
}

func TestQuery_OtherLayerGroupsDoNotAffectFullAttentionBlocks(t *testing.T) {
	f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, 4)
	engine, full := f.addSingleRank("e:1", ""), gpuBlocks(prompt, testBlockSize, noSalt, 1)
	window := full
	window.Group, window.Attention = 1, "sliding_window"
	offloadedWindow := kvevents.Event{Kind: kvevents.Stored, Medium: "CPU", Hashes: full.Hashes, Group: 1}
	f.publish(engine, full, window, offloadedWindow)
	for _, group := range []int{1, 2} { // group 2 has sent only stores that could not be read
		f.publish(engine, kvevents.Event{Kind: kvevents.Removed, Medium: "GPU", Hashes: full.Hashes, Group: group})
	}
	f.wantPrefixes("other groups have evicted the blocks", "e:1", prompt, noSalt, cached{gpu: 4, cpu: 4})
	f.publish(engine, removal("GPU", full.Hashes...))
	f.wantPrefixes("only the window group is offloaded", "e:1", prompt, noSalt, cached{})
}

func TestQuery_ReportsEachDataParallelRank(t *testing.T) {
	f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, 2*testChunkSize)
	f.report("mp", directory.Store, noSalt, f.hasher.Hashes(nil, prompt)[hashBytes:])
	f.publish(f.addEngine("e:1", "mp", 2)[1], gpuBlocks(prompt[:8], testBlockSize, noSalt, 1))
	secondNode := f.addEngine("e:2", "", 2) // has ranks 2 and 3
	f.engines.index.applyBatch(secondNode[0],
		&kvevents.Batch{Rank: 2, Events: []kvevents.Event{gpuBlocks(prompt[:4], testBlockSize, noSalt, 1)}})
	for address, want := range map[string]map[string]int{"e:1": {"0": 0, "1": 8}, "e:2": {"2": 4, "3": 0}} {
		if got := f.query(prompt, noSalt)[address].DP; !maps.Equal(got, want) {
			t.Errorf("%s: got dp %v, want %v", address, got, want)
		}
	}

	body, err := msgpack.Marshal(map[string]any{"model": "m", "token_ids": prompt})
	if err != nil {
		t.Fatal(err)
	}
	raw, _, _ := f.fastPath("application/msgpack", body, nil)
	var response struct {
		Instances map[string]struct {
			DP    map[string]int            `msgpack:"dp"`
			Ranks map[string]map[string]int `msgpack:"rank_matches"`
		} `msgpack:"instances"`
	}
	err = msgpack.Unmarshal(raw, &response)
	got := response.Instances["http://e:1"]
	if err != nil || got.DP["1"] != 8 || got.Ranks["1"]["cpu_local"] != 16 || got.Ranks["0"]["cpu_local"] != 0 {
		t.Errorf("got %+v and error %v, want the prefix on rank 1 only", got, err)
	}
}

func TestHasOnGPU_FollowsTheLastBlockOfAChunk(t *testing.T) {
	f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, testChunkSize+testBlockSize)
	engine := f.addSingleRank("e:1", "")
	chunk := routers.EngineChunk{Model: "m", Salt: "alice", Hash: string(f.hasher.Hashes(nil, prompt))}
	otherTenant, otherModel := chunk, chunk
	otherTenant.Salt, otherModel.Model = "", "other"
	f.publish(engine, gpuBlocks(prompt, testBlockSize, "alice", 1), removal("GPU", 5)) // the block after the chunk
	if !f.engines.HasOnGPU("e:1", chunk) {
		t.Error("got false for a chunk in GPU memory, want true")
	}
	if f.engines.HasOnGPU("e:1", otherTenant) || f.engines.HasOnGPU("e:1", otherModel) ||
		f.engines.HasOnGPU("e:2", chunk) {
		t.Error("got true for another tenant, model or pod, want false")
	}
	f.publish(engine, removal("GPU", 4))
	if f.engines.HasOnGPU("e:1", chunk) {
		t.Error("got true after the chunk's last block was evicted, want false")
	}
}

func TestQuery_AdapterDoesNotGetTheGPUBlocksOfItsBaseModel(t *testing.T) {
	for name, model := range map[string]string{"known model": "m", "unknown model": ""} {
		t.Run(name, func(t *testing.T) {
			f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, testChunkSize)
			f.setPodMap("adapters: {sql: {model: m, path: /adapters/sql}}\nservers: {mp: {pods: [e:1]}}")
			engine := f.addSingleRank("e:1", "mp")
			f.engines.pods["e:1"].model = model
			adapterBlocks := gpuBlocks(prompt[:testBlockSize], testBlockSize, noSalt, 100)
			adapterBlocks.LoRA = "sql"
			f.publish(engine, gpuBlocks(prompt, testBlockSize, noSalt, 1), adapterBlocks)
			for requested, want := range map[string]int{"m": testChunkSize, "sql": testBlockSize} {
				got := f.queryWith(map[string]any{"model_name": requested, "token_ids": prompt})["e:1"].GPU
				if got != want {
					t.Errorf("model %s: got gpu %d, want %d", requested, got, want)
				}
			}
		})
	}
}

func TestQuery_ConnectorEventsOfRemovedServerDoNotCount(t *testing.T) {
	const week = registry.Micros(7 * 24 * time.Hour / time.Microsecond)
	for name, server := range map[string]string{"known server": "mp", "unknown server": ""} {
		t.Run(name, func(t *testing.T) {
			f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, testChunkSize)
			f.report("mp", directory.Store, noSalt, f.hasher.Hashes(nil, prompt))
			f.publish(f.addSingleRank("e:1", server), f.connectorEvent(prompt))
			f.wantPrefixes("the server is registered", "e:1", prompt, noSalt, cached{cpu: 8})
			f.directory.Forget("mp", 1)
			f.wantPrefixes("the server is removed", "e:1", prompt, noSalt, cached{})
			f.directory.Expire(nil, nil, week)
			f.wantPrefixes("the server's event stream has expired", "e:1", prompt, noSalt, cached{})
		})
	}
}

func TestQuery_ConnectorEventsCountForRegisteredServerWithoutReports(t *testing.T) {
	f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, testChunkSize)
	f.report("mp", directory.Store, noSalt, f.hasher.Hashes(nil, tokenRange(100, testChunkSize)))
	f.directory.Register(directory.Registration{ID: "silent-mp", IP: "h", HTTPPort: 2, RegistrationID: 99}, 0)
	f.publish(f.addSingleRank("e:1", "silent-mp"), f.connectorEvent(prompt))
	f.wantPrefixes("only another server reports", "e:1", prompt, noSalt, cached{cpu: 8})
}

func TestQuery_OffloadedAdapterBlocksOfUnknownTenantCountOnlyWithoutSalts(t *testing.T) {
	for salt, want := range map[string]int{"": testChunkSize, "alice": 0} {
		f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, testChunkSize)
		offloaded := gpuBlocks(prompt, testBlockSize, noSalt, 1)
		offloaded.Medium, offloaded.LoRA = "CPU", "sql"
		onGPU := gpuBlocks(tokenRange(50, testChunkSize), testBlockSize, salt, 100)
		f.publish(f.addSingleRank("e:1", ""), onGPU, offloaded)
		got := f.queryWith(map[string]any{"model_name": "m", "lora_name": "sql", "token_ids": prompt})["e:1"].CPU
		if got != want {
			t.Errorf("after a GPU block with salt %q: got cpu %d for the default tenant, want %d", salt, got, want)
		}
	}
}
