package engines

import (
	"maps"
	"testing"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/kvevents"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// These tests use chunks of 8 tokens and GPU blocks of 2.
const testChunkSize, testBlockSize = 8, 2

// wantPrefixes checks the GPU and CPU prefix lengths that POST /query returns for one pod.
func (f *testFleet) wantPrefixes(when, address string, prompt []uint32, salt string, gpu, cpu int) {
	f.Helper()
	if got := f.query(prompt, salt)[address]; got.GPU != gpu || got.CPU != cpu {
		f.Errorf("%s: got gpu %d and cpu %d for %s and tenant %q, want %d and %d",
			when, got.GPU, got.CPU, address, salt, gpu, cpu)
	}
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
		"server in the events file": {"mp", "servers: {}"},
		"server in the pod map":     {"", "servers: {mp: {pods: [hot:1, short:1, cold:1]}}"},
	} {
		t.Run(name, func(t *testing.T) {
			f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, 3*testChunkSize+1)
			f.setPodMap(test.podMap)
			hot := f.addEngine("hot:1", test.server, 1)[0]
			f.publish(hot, gpuBlocks(prompt[:10], testBlockSize, "", 1))
			f.publish(f.addEngine("short:1", test.server, 1)[0], gpuBlocks(prompt[:6], testBlockSize, "", 1))
			f.publish(f.addEngine("other:1", "other-mp", 1)[0], gpuBlocks(prompt[:8], testBlockSize, "", 1))
			f.addEngine("cold:1", test.server, 1)
			hashes := f.hasher.Hashes(nil, prompt)
			f.report("mp", directory.Store, "", hashes[hashBytes:])

			f.wantPrefixes("the GPU has the first chunk", "hot:1", prompt, "", 10, 24)
			f.wantPrefixes("the GPU has less than a chunk", "short:1", prompt, "", 6, 6)
			f.wantPrefixes("the GPU has nothing", "cold:1", prompt, "", 0, 0)
			f.wantPrefixes("the engine uses another server", "other:1", prompt, "", 8, 8)
			f.publish(hot, removal("GPU", 5, 4))
			f.wantPrefixes("the GPU has evicted a part of the first chunk", "hot:1", prompt, "", 6, 6)
			f.report("mp", directory.Store, "", hashes[:hashBytes])
			f.wantPrefixes("the server has the whole prompt", "cold:1", prompt, "", 0, 24)
		})
	}
}

func TestQuery_MultiNodeEngineContinuesWithWhatAllServersHold(t *testing.T) {
	f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, 3*testChunkSize)
	f.setPodMap("servers: {a: {pods: [e:1]}, b: {pods: [e:1]}}")
	f.directory.SetMultiNodeEngines(f.podMap.MultiNodeEngines())
	f.publish(f.addEngine("e:1", "a", 1)[0], gpuBlocks(prompt[:8], testBlockSize, "", 1))
	hashes := f.hasher.Hashes(nil, prompt)
	f.report("a", directory.Store, "", hashes[hashBytes:])
	f.wantPrefixes("one server holds nothing", "e:1", prompt, "", 8, 8)
	f.report("b", directory.Store, "", hashes[hashBytes:2*hashBytes])
	f.wantPrefixes("one server holds less", "e:1", prompt, "", 8, 16)
}

func TestQuery_DirectoryOverridesConnectorEvents(t *testing.T) {
	for name, server := range map[string]string{"known server": "mp", "unknown server": ""} {
		t.Run(name, func(t *testing.T) {
			f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, testChunkSize+1)
			engine, hash := f.addEngine("e:1", server, 1)[0], f.hasher.Hashes(nil, prompt)
			f.report("mp", directory.Store, "alice", hash)
			f.publish(engine, f.connectorEvent(prompt))
			f.wantPrefixes("the tenant's chunk", "e:1", prompt, "alice", 0, 8)
			f.wantPrefixes("another tenant's chunk", "e:1", prompt, "", 0, 0)
			f.wantPrefixes("another tenant's chunk", "e:1", prompt, "bob", 0, 0)
			f.report("mp", directory.Store, "", hash)
			f.wantPrefixes("both tenants have the chunk", "e:1", prompt, "", 0, 8)
			f.report("mp", directory.Delete, "", hash)
			f.report("mp", directory.Delete, "alice", hash)
			f.wantPrefixes("deleted while the engine is idle", "e:1", prompt, "", 0, 0)
			f.wantPrefixes("deleted while the engine is idle", "e:1", prompt, "alice", 0, 0)
		})
	}
}

func TestQuery_ConnectorEventsCountWithoutReportsUntilTenantsAppear(t *testing.T) {
	f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, testChunkSize)
	engine, stored := f.addEngine("e:1", "silent-mp", 1)[0], f.connectorEvent(prompt)
	f.publish(engine, stored, kvevents.Event{Kind: kvevents.Cleared})
	f.wantPrefixes("no tenant is known", "e:1", prompt, "", 0, 8)
	f.wantPrefixes("the event names no tenant", "e:1", prompt, "alice", 0, 0)
	f.publish(engine, removal("CPU", stored.Hashes...))
	f.wantPrefixes("the connector has removed the chunk", "e:1", prompt, "", 0, 0)
	f.publish(engine, gpuBlocks(prompt, testBlockSize, "alice", 1), stored)
	f.wantPrefixes("the chunk may be a tenant's", "e:1", prompt, "", 0, 0)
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
			f.report("mp", directory.Store, "", f.hasher.Hashes(nil, tokenRange(100, testChunkSize)))
			engine, onGPU := f.addEngine("e:1", "mp", 1)[0], gpuBlocks(prompt, test.blockSize, "alice", 1)
			f.publish(engine, onGPU)
			f.publish(engine, test.offload(onGPU))
			f.publish(engine, removal("GPU", onGPU.Hashes...))
			f.wantPrefixes("after the GPU eviction", "e:1", prompt, "alice", 0, 16)
			f.wantPrefixes("after the GPU eviction", "e:1", prompt, "", 0, 0)
			f.publish(engine, removal("CPU", onGPU.Hashes[testChunkSize/test.blockSize:]...))
			f.wantPrefixes("after a partial CPU eviction", "e:1", prompt, "alice", 0, 8)

			unknown := gpuBlocks(tokenRange(50, testChunkSize), testBlockSize, "alice", 100)
			f.publish(engine, test.offload(unknown))
			f.wantPrefixes("the GPU blocks are unknown", "e:1", unknown.Tokens, "", 0, 0)
			checkInvariants(t, f.engines.index)
		})
	}
}

func TestQuery_OtherLayerGroupsDoNotAffectFullAttentionBlocks(t *testing.T) {
	f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, 4)
	engine, full := f.addEngine("e:1", "", 1)[0], gpuBlocks(prompt, testBlockSize, "", 1)
	window := full
	window.Group, window.Attention = 1, "sliding_window"
	offloadedWindow := kvevents.Event{Kind: kvevents.Stored, Medium: "CPU", Hashes: full.Hashes, Group: 1}
	f.publish(engine, full, window, offloadedWindow)
	for _, group := range []int{1, 2} { // group 2 has sent only stores that could not be read
		f.publish(engine, kvevents.Event{Kind: kvevents.Removed, Medium: "GPU", Hashes: full.Hashes, Group: group})
	}
	f.wantPrefixes("other groups have evicted the blocks", "e:1", prompt, "", 4, 4)
	f.publish(engine, removal("GPU", full.Hashes...))
	f.wantPrefixes("only the window group is offloaded", "e:1", prompt, "", 0, 0)
}

func TestQuery_ReportsEachDataParallelRank(t *testing.T) {
	f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, 2*testChunkSize)
	f.report("mp", directory.Store, "", f.hasher.Hashes(nil, prompt)[hashBytes:])
	f.publish(f.addEngine("e:1", "mp", 2)[1], gpuBlocks(prompt[:8], testBlockSize, "", 1))
	secondNode := f.addEngine("e:2", "", 2) // has ranks 2 and 3
	f.engines.index.applyBatch(secondNode[0],
		&kvevents.Batch{Rank: 2, Events: []kvevents.Event{gpuBlocks(prompt[:4], testBlockSize, "", 1)}})
	for address, want := range map[string]map[string]int{"e:1": {"0": 0, "1": 8}, "e:2": {"2": 4, "3": 0}} {
		if got := f.query(prompt, "")[address].DP; !maps.Equal(got, want) {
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
	engine := f.addEngine("e:1", "", 1)[0]
	chunk := routers.EngineChunk{Model: "m", Salt: "alice", Hash: string(f.hasher.Hashes(nil, prompt))}
	otherTenant, otherModel := chunk, chunk
	otherTenant.Salt, otherModel.Model = "", "other"
	f.publish(engine, gpuBlocks(prompt, testBlockSize, "alice", 1), removal("GPU", 5))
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
			engine := f.addEngine("e:1", "mp", 1)[0]
			f.engines.pods["e:1"].model = model
			adapterBlocks := gpuBlocks(prompt[:testBlockSize], testBlockSize, "", 100)
			adapterBlocks.LoRA = "sql"
			f.publish(engine, gpuBlocks(prompt, testBlockSize, "", 1), adapterBlocks)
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
			f.report("mp", directory.Store, "", f.hasher.Hashes(nil, prompt))
			f.publish(f.addEngine("e:1", server, 1)[0], f.connectorEvent(prompt))
			f.wantPrefixes("the server is registered", "e:1", prompt, "", 0, 8)
			f.directory.Forget("mp", 1)
			f.wantPrefixes("the server is removed", "e:1", prompt, "", 0, 0)
			f.directory.Expire(nil, nil, week)
			f.wantPrefixes("the server's event stream has expired", "e:1", prompt, "", 0, 0)
		})
	}
}

func TestQuery_ConnectorEventsCountForRegisteredServerWithoutReports(t *testing.T) {
	f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, testChunkSize)
	f.report("mp", directory.Store, "", f.hasher.Hashes(nil, tokenRange(100, testChunkSize)))
	f.directory.Register(directory.Registration{ID: "silent-mp", IP: "h", HTTPPort: 2, Lease: 99}, 0)
	f.publish(f.addEngine("e:1", "silent-mp", 1)[0], f.connectorEvent(prompt))
	f.wantPrefixes("only another server reports", "e:1", prompt, "", 0, 8)
}

func TestQuery_OffloadedAdapterBlocksOfUnknownTenantCountOnlyWithoutSalts(t *testing.T) {
	for salt, want := range map[string]int{"": testChunkSize, "alice": 0} {
		f, prompt := newTestFleet(t, testChunkSize), tokenRange(1, testChunkSize)
		offloaded := gpuBlocks(prompt, testBlockSize, "", 1)
		offloaded.Medium, offloaded.LoRA = "CPU", "sql"
		onGPU := gpuBlocks(tokenRange(50, testChunkSize), testBlockSize, salt, 100)
		f.publish(f.addEngine("e:1", "", 1)[0], onGPU, offloaded)
		got := f.queryWith(map[string]any{"model_name": "m", "lora_name": "sql", "token_ids": prompt})["e:1"].CPU
		if got != want {
			t.Errorf("after a GPU block with salt %q: got cpu %d for the default tenant, want %d", salt, got, want)
		}
	}
}
