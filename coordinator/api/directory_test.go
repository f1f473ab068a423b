package api

import (
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

// storeLayout says how a prompt is split into keys, and which ranks' keys are stored.
type storeLayout struct {
	chunkSize int
	worldSize int
	rankMask  uint16 // bit i is set if rank i stores its keys
}

// singleRank is the layout of most tests.
var singleRank = storeLayout{chunkSize: 4, worldSize: 1, rankMask: 0b1}

// store commits batch number seq of holder h, which stores the chunks of prompt. It waits until all replicas have
// applied the batch.
func (c *replicas) store(h chunks.Holder, seq int64, prompt []uint32, layout storeLayout) {
	c.t.Helper()
	hasher, err := tokens.New(tokens.Blake3, layout.chunkSize)
	if err != nil {
		c.t.Fatal(err)
	}
	part := chunks.SingleNodeLayout(chunks.Family{Model: "m", Width: 32}, layout.worldSize)[0]
	b := directory.Batch{Holder: h, Seq: seq, Type: directory.Store, Families: []chunks.Family{part.Family},
		Runs: []chunks.Run{{Ranks: layout.rankMask, Size: 10, Hashes: hasher.Hashes(nil, prompt)}}}
	r := c.all[0]
	entry := mpfsm.EncodeReportsAt(r.dir, time.Now(), []directory.Batch{b})
	applied, err := r.node.Submit(c.t.Context(), entry)
	if err != nil {
		c.t.Fatal(err)
	}
	for _, r := range c.all {
		want(c.t, r.send(c.t, "GET", fmt.Sprintf("/directory/stats?min_index=%d", applied.Index), ""), 200, "")
	}
}

// l1Holder returns the L1 of a server's first incarnation.
func l1Holder(instance string) chunks.Holder {
	return chunks.Holder{Instance: instance, Incarnation: 1, Tier: chunks.L1, Backend: "dram"}
}

// sequence returns the token IDs 0 to n-1.
func sequence(n int) []uint32 {
	ids := make([]uint32, n)
	for i := range ids {
		ids[i] = uint32(i)
	}
	return ids
}

func tokensJSON(ids []uint32) string {
	b, _ := json.Marshal(ids)
	return string(b)
}

func TestMatch_EveryReplicaReturnsCachedPrefixPerServer(t *testing.T) {
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		for i := range 3 {
			want(t, c.all[0].send(t, "POST", "/instances",
				fmt.Sprintf(`{"instance_id":"i%d","ip":"10.0.0.%d","http_port":8080,"chunk_size":4}`, i, i)), 200, "")
		}
		prompt := sequence(14)
		bothRanks := storeLayout{chunkSize: 4, worldSize: 2, rankMask: 0b11}
		firstRankOnly := storeLayout{chunkSize: 4, worldSize: 2, rankMask: 0b01}
		disk := chunks.Holder{Instance: "i1", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}
		sharedPool := chunks.Holder{Instance: "i2", Incarnation: 1, Tier: chunks.L2, Backend: "s3", Shared: true}
		const firstBatch, secondBatch = 1, 2
		c.store(l1Holder("i0"), firstBatch, prompt[:4], bothRanks)
		c.store(l1Holder("i1"), firstBatch, prompt[:8], bothRanks)
		c.store(disk, secondBatch, prompt[:12], bothRanks)
		c.store(l1Holder("i2"), firstBatch, prompt, firstRankOnly)
		c.store(l1Holder("x"), firstBatch, prompt, bothRanks) // Server x is not registered.
		c.store(sharedPool, secondBatch, prompt[:8], bothRanks)
		const response = `{"chunk_size":4,"num_tokens":14,"instances":[` +
			`{"instance_id":"i1","ip":"10.0.0.1","http_port":8080,"tokens":12,"tiers":{"l1":8,"l2":12}},` +
			`{"instance_id":"i0","ip":"10.0.0.0","http_port":8080,"tokens":4,"tiers":{"l1":4,"l2":0}}],` +
			`"shared":[{"backend":"s3","tokens":8}]}`
		var packed []byte
		for _, id := range prompt {
			packed = binary.LittleEndian.AppendUint32(packed, id)
		}
		for _, r := range c.all {
			want(t, r.send(t, "POST", "/directory/match",
				`{"token_ids":`+tokensJSON(prompt)+`,"model_name":"m","world_size":2}`), 200, response)
			want(t, r.send(t, "POST", "/directory/match", `{"tokens_b64":"`+base64.StdEncoding.EncodeToString(packed)+
				`","model_name":"m","world_size":2}`), 200, response)
			w := r.send(t, "POST", "/directory/match",
				`{"token_ids":`+tokensJSON(prompt)+`,"model_name":"m","world_size":2,"instance_ids":["i0"]}`)
			want(t, w, 200, "")
			if strings.Contains(w.Body.String(), `"i1"`) ||
				!strings.Contains(w.Body.String(), `"i0"`) {
				t.Errorf("got %s, want only the requested server i0", w.Body)
			}
		}
		for _, test := range []struct {
			name   string
			body   string
			status int
		}{
			{"both token fields", `{"token_ids":[1],"tokens_b64":"","model_name":"m"}`, 422},
			{"no token field", `{"model_name":"m"}`, 422},
			{"no model", `{"token_ids":[1]}`, 422},
			{"truncated token in tokens_b64", `{"tokens_b64":"AAA=","model_name":"m"}`, 422},
			{"invalid model name", `{"token_ids":[1],"model_name":"a@b"}`, 400},
			{"zero world size", `{"token_ids":[1],"model_name":"m","world_size":0}`, 422},
			{"empty token_ids", `{"token_ids":[],"model_name":"m"}`, 200},
			{"empty tokens_b64", `{"tokens_b64":"","model_name":"m"}`, 200},
		} {
			w := c.all[0].send(t, "POST", "/directory/match", test.body)
			if w.Code != test.status {
				t.Errorf("%s: got status %d and body %s, want status %d", test.name, w.Code, w.Body, test.status)
			}
		}
	})
}

func TestLookup_StreamedResponseIsCompleteAndOrdered(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		want(t, c.all[0].send(t, "PUT", "/config/chunk-size", `{"chunk_size":2}`), 200, "")
		prompt := sequence(4000)
		c.store(l1Holder("i0"), 1, prompt, storeLayout{chunkSize: 2, worldSize: 8, rankMask: 0xff})
		w := c.all[0].send(t, "POST", "/directory/lookup",
			`{"token_ids":`+tokensJSON(prompt)+`,"model_name":"m","world_size":8}`)
		var got struct {
			Chunks  int
			Results []struct {
				Key struct {
					Hash string `json:"chunk_hash_hex"`
					Rank int64  `json:"kv_rank"`
				}
				Placements []struct {
					ID string `json:"instance_id"`
				}
			}
		}
		if err := json.Unmarshal(w.Body.Bytes(), &got); err != nil {
			t.Fatal(err)
		}
		if got.Chunks != 2000 || len(got.Results) != 16000 || w.Body.Len() < 2*listFlushBytes {
			t.Fatalf("got %d chunks, %d results and %d bytes; want 2000, 16000 and at least %d",
				got.Chunks, len(got.Results), w.Body.Len(), 2*listFlushBytes)
		}
		h, _ := tokens.New(tokens.Blake3, 2)
		hashes := h.Hashes(nil, prompt)
		for i, r := range got.Results {
			if r.Key.Hash != hex.EncodeToString(hashes[i/8*32:][:32]) || r.Key.Rank != chunks.KVRank(8, i%8) ||
				len(r.Placements) != 1 || r.Placements[0].ID != "i0" {
				t.Fatalf("result %d: got %+v, want chunk %d with rank %d, only on i0", i, r, i/8, i%8)
			}
		}
		want(t, c.all[0].send(t, "POST", "/directory/lookup",
			`{"token_ids":`+tokensJSON(sequence(4000))+`,"model_name":"m","world_size":1000}`), 400, "")
		w = c.all[0].send(t, "GET", "/directory/keys?limit=10000", "")
		err := json.Unmarshal(w.Body.Bytes(), &struct{}{})
		if err != nil || strings.Count(w.Body.String(), `"key"`) != 10000 {
			t.Errorf("got error %v and %d keys, want valid JSON with 10000 keys",
				err, strings.Count(w.Body.String(), `"key"`))
		}
	})
}

// The stored key may belong to any model and any tenant.
func TestLookup_ReturnsTokenIDsWhileAnyKeyOfChunkIsStored(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":2}`), 200, "")
		h, err := tokens.New(tokens.Blake3, 2)
		if err != nil {
			t.Fatal(err)
		}
		key := fmt.Sprintf(
			`{"key":{"chunk_hash_hex":"%x","model_name":"m","kv_rank":%d,"object_group_id":0,"cache_salt":"t"}`,
			h.Hashes(nil, []uint32{7, 8}), chunks.KVRank(1, 0))
		for i, event := range []struct{ typ, entry, tokens string }{
			{"store", key + `,"size_bytes":1,"token_ids":[7,8],"token_offset":0}`, `"token_ids":[7,8]`},
			{"delete", key + `}`, `"token_ids":[]`},
		} {
			want(t, r.send(t, "POST", "/events", fmt.Sprintf(`{"batches":[{"instance_id":"i","incarnation":1,`+
				`"seq":%d,"event_type":%q,"tier":"l1","backend":"dram","entries":[%s]}]}`, i+1, event.typ,
				event.entry)), 200, "")
			w := r.send(t, "POST", "/directory/lookup", `{"token_ids":[7,8],"model_name":"other"}`)
			if !strings.Contains(w.Body.String(), event.tokens) {
				t.Errorf("after a %s event: got %s, want %s", event.typ, w.Body, event.tokens)
			}
		}
	})
}
