package api

import (
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// countedChunk is what LMCache 0.6.0 keeps a pin count for, within one model.
type countedChunk struct {
	countScope
	hash string
}

type countScope struct {
	salt, dtype string
	world       int
}

// countChange is a request to add 1 or -1 to the counts of some chunks. The zero value is a request to list them.
type countChange struct {
	chunks []countedChunk
	by     int64
}

// lmcacheCounts models FleetEvictionController.pin and unpin: each request changes the count of each of its chunks
// once, and no count falls below zero. It does not matter which form a request has.
var lmcacheCounts = porcupine.Model{
	Init: func() any { return map[countedChunk]int64{} },
	Step: func(state, input, output any) (bool, any) {
		counts, change := maps.Clone(state.(map[countedChunk]int64)), input.(countChange)
		if change.by == 0 {
			return maps.Equal(counts, output.(map[countedChunk]int64)), state
		}
		for _, chunk := range change.chunks {
			if counts[chunk] += change.by; counts[chunk] <= 0 {
				delete(counts, chunk)
			}
		}
		return true, counts
	},
	Equal: func(a, b any) bool { return maps.Equal(a.(map[countedChunk]int64), b.(map[countedChunk]int64)) },
}

// Clients pin and release overlapping prompts in both forms, at all replicas, while the leader is cut off again and
// again. The lists that they see must be those of LMCache for some order of the requests. The operator's pins stay.
//
//test:tier gate
func TestPins_CountAsLMCacheThroughFailovers(t *testing.T) {
	seeds := uint64(3)
	if testutil.Long() {
		seeds = 40
	}
	for seed := range seeds {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			withCluster(t, replicas{}, 3, func(t *testing.T, c *replicas) { runCountingClients(t, c, seed) })
		})
	}
}

func runCountingClients(t *testing.T, c *replicas, seed uint64) {
	first := c.all[0]
	mustSend(t, first, "PUT", "/config/chunk-size", `{"chunk_size":4}`)
	system := sequence(9) // No client names this prompt, but all share its chunks.
	for _, body := range []string{
		promptBody(system, `,"pin_id":"p"`), promptBody(system, `,"ttl_seconds":36000`), anyWorldBody(system),
	} {
		mustSend(t, first, "POST", "/cache/pins", body)
	}
	_, operators := first.dir.PinObjects("", "", 0, 10)
	for _, from := range c.all {
		for _, to := range c.all {
			c.net.Delay(from.id, to.id, 20*time.Millisecond, 20*time.Millisecond)
		}
	}

	h := countHistory{t: t, fleet: &variantFleet{replicas: c}}
	var clients sync.WaitGroup
	var faultsEnded atomic.Bool
	for client := range uint64(3) {
		clients.Go(func() {
			random := rand.New(rand.NewPCG(seed, client))
			for !faultsEnded.Load() {
				r := c.all[random.IntN(len(c.all))]
				if random.IntN(4) == 0 {
					h.list(r)
				} else {
					h.change(r, random)
				}
			}
		})
	}
	random := rand.New(rand.NewPCG(seed, 99))
	for range 4 {
		time.Sleep(time.Duration(1000+random.IntN(1000)) * time.Millisecond)
		cutOffLeader(c, random)
	}
	faultsEnded.Store(true)
	clients.Wait()

	c.waitReady()
	for _, r := range c.all {
		if !h.list(r) {
			t.Errorf("%s lists no pins after the faults", r.id)
		}
	}
	if !porcupine.CheckOperations(lmcacheCounts, h.operations) {
		t.Errorf("no order of these requests gives the listed counts in LMCache: %+v", h.operations)
	}
	for _, pin := range operators {
		if got, _ := first.dir.PinByID(pin.ID); got != pin {
			t.Errorf("got the operator's pin %+v, want %+v", got, pin)
		}
	}
	t.Logf("%d requests, of which %d have an unknown outcome", len(h.operations), h.unknown)
}

// cutOffLeader keeps the leader from hearing the others for a while. What it has sent may still be committed.
func cutOffLeader(c *replicas, random *rand.Rand) {
	for _, leader := range c.all {
		for _, other := range c.all {
			if leader.node.IsLeader() && other != leader {
				c.net.Cut(other.id, leader.id)
			}
		}
	}
	time.Sleep(time.Duration(1+random.IntN(7)) * time.Second)
	for _, from := range c.all {
		for _, to := range c.all {
			c.net.Heal(from.id, to.id)
		}
	}
}

// countHistory sends the requests of concurrent clients, and records them.
type countHistory struct {
	t     *testing.T
	fleet *variantFleet
	clock atomic.Int64 // orders calls and returns, for which virtual time is too coarse

	mu         sync.Mutex
	operations []porcupine.Operation
	unknown    int
}

func (h *countHistory) record(operation porcupine.Operation, isKnown bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if operation.Return = h.clock.Add(1); !isKnown {
		operation.Return = math.MaxInt64
		h.unknown++
	}
	h.operations = append(h.operations, operation)
}

// change pins or releases a random prompt, or some chunks of several prompts by their keys.
func (h *countHistory) change(r *testReplica, random *rand.Rand) {
	prompts := [][]uint32{sequence(4), sequence(8), sequence(16), append(sequence(8), 9, 9, 9, 9)}
	scopes := []countScope{{world: 2}, {world: 2}, {world: 2}, {world: 4}, {"t", "", 2}, {"", "bf16", 2}}
	method, change := "POST", countChange{by: +1}
	if random.IntN(5) < 3 {
		method, change.by = "DELETE", -1
	}
	byKeys := random.IntN(2) == 0
	var body string
	var keys []string
	named := map[countedChunk]bool{}
	for body == "" && (len(keys) == 0 || random.IntN(3) == 0) {
		prompt, scope := prompts[random.IntN(len(prompts))], scopes[random.IntN(len(scopes))]
		fields := fmt.Sprintf(`"model_name":"m","cache_salt":%q`, scope.salt)
		if scope.dtype != "" {
			fields += fmt.Sprintf(`,"tags":{"kv_dtype":%q}`, scope.dtype)
		}
		for _, hash := range h.fleet.chunksOf(prompt) {
			if !byKeys || random.IntN(4) > 0 {
				named[countedChunk{scope, fmt.Sprintf("%x", hash)}] = true
				keys = append(keys, fmt.Sprintf(`{%s,"chunk_hash_hex":"%x","kv_rank":%d,"object_group_id":%d}`, fields,
					hash, chunks.KVRank(scope.world, random.IntN(scope.world)), random.IntN(2)))
			}
		}
		if !byKeys {
			body = fmt.Sprintf(`{%s,"world_size":%d,"token_ids":%s}`, fields, scope.world, tokensJSON(prompt))
		}
	}
	if byKeys {
		body = `{"keys":[` + strings.Join(keys, ",") + `]}`
	}
	for chunk := range named {
		change.chunks = append(change.chunks, chunk)
	}

	operation := porcupine.Operation{Input: change, Call: h.clock.Add(1)}
	switch got := r.send(h.t, method, "/cache/pins", body); got.Code {
	case 200, 504:
		h.record(operation, got.Code == 200)
	case 503: // It promises that nothing has changed.
		time.Sleep(100 * time.Millisecond)
	default:
		h.t.Errorf("%s %s: got %d %s", method, body, got.Code, got.Body)
		time.Sleep(time.Second)
	}
}

// list records the counts that a replica lists, without the operator's, and reports whether it has responded.
func (h *countHistory) list(r *testReplica) bool {
	operation := porcupine.Operation{Input: countChange{}, Call: h.clock.Add(1)}
	got := r.send(h.t, "GET", "/cache/pins?consistency=linearizable&limit=1000", "")
	var list struct {
		Pins []struct {
			Count int64 `json:"pin_count"`
			Key   struct {
				Hash string `json:"chunk_hash_hex"`
				Rank int64  `json:"kv_rank"`
				Salt string `json:"cache_salt"`
				Tags map[string]string
			}
		}
	}
	if got.Code != 200 || json.Unmarshal(got.Body.Bytes(), &list) != nil {
		time.Sleep(100 * time.Millisecond)
		return false
	}
	operators := map[countedChunk]int64{}
	for _, hash := range h.fleet.chunksOf(sequence(8)) {
		for world, count := range map[int]int64{1: 1, 2: 2, 4: 1} { // the pin without a world size, and the named one
			operators[countedChunk{countScope{world: world}, fmt.Sprintf("%x", hash)}] = count
		}
	}
	counts := map[countedChunk]int64{}
	for _, pin := range list.Pins {
		key := pin.Key
		chunk := countedChunk{countScope{key.Salt, key.Tags["kv_dtype"], chunks.WorldOf(key.Rank)}, key.Hash}
		if count := pin.Count - operators[chunk]; count != 0 {
			if other, found := counts[chunk]; found && other != count {
				h.t.Errorf("got the counts %d and %d for the ranks of %v", other, count, chunk)
			}
			counts[chunk] = count
		}
	}
	operation.Output = counts
	h.record(operation, true)
	return true
}
