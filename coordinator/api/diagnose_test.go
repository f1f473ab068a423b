package api

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

// diagnoseChunkSize is the chunk size of the fleet that a diagnoseClient asks about.
const diagnoseChunkSize = 16

// diagnoseClient sends requests to /directory/diagnose on a cluster of one replica.
type diagnoseClient struct {
	t       *testing.T
	cluster *replicas
}

// wantReasons checks the codes of the reasons that are given for a prompt, and that each has a detail and advice.
func (d diagnoseClient) wantReasons(prompt []uint32, codes ...string) {
	d.t.Helper()
	d.wantReasonsWith("", prompt, codes...)
}

// wantReasonsWith is like wantReasons, but adds JSON fields to the request.
func (d diagnoseClient) wantReasonsWith(fields string, prompt []uint32, codes ...string) {
	d.t.Helper()
	body := `"token_ids":` + tokensJSON(prompt)
	if fields != "" {
		body += "," + fields
	}
	var diagnosis Diagnosis
	mustPostJSON(d.t, d.cluster.all[0], "/directory/diagnose", "{"+body+"}", &diagnosis)
	var got []string
	for _, reason := range diagnosis.Reasons {
		got = append(got, reason.Code)
		if reason.Detail == "" || reason.Advice == "" {
			d.t.Errorf("got reason %+v, want a detail and advice", reason)
		}
	}
	if !slices.Equal(got, codes) {
		d.t.Errorf("fields %q with %d tokens: got reasons %v, want %v", fields, len(prompt), got, codes)
	}
}

// hashBatch is a batch in which server b stores both ranks of some chunks of the model m.
type hashBatch struct {
	seq    int64
	group  int64
	hashes [][]byte
}

func (d diagnoseClient) storeHashes(b hashBatch) {
	d.t.Helper()
	part := chunks.SingleNodeLayout(chunks.Family{Model: "m", Group: b.group, Width: len(b.hashes[0])}, 2)[0]
	batch := directory.Batch{Holder: l1OfServer("b"), Seq: b.seq, Type: directory.Store,
		Families: []chunks.Family{part.Family},
		Runs:     []chunks.Run{{Ranks: part.All, Size: 1, Hashes: slices.Concat(b.hashes...)}}}
	entry := mpfsm.EncodeReportsAt(d.cluster.all[0].dir, time.Now(), []directory.Batch{batch})
	if _, err := d.cluster.all[0].node.Submit(d.t.Context(), entry); err != nil {
		d.t.Fatal(err)
	}
}

func l1OfServer(id string) chunks.Holder {
	return chunks.Holder{Instance: id, Incarnation: 1, Tier: chunks.L1, Backend: "dram"}
}

// threeChunksFrom returns a prompt of three chunks and two more tokens, whose token IDs count up from first.
func threeChunksFrom(first uint32) []uint32 {
	ids := sequence(3*diagnoseChunkSize + 2)
	for i := range ids {
		ids[i] += first
	}
	return ids
}

// Each step adds to the state of the previous ones, with prompts of its own.
func TestDiagnose_ReportsEachReasonForMiss(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		d := diagnoseClient{t: t, cluster: c}
		mustSend(t, r, "PUT", "/config/chunk-size", fmt.Sprintf(`{"chunk_size":%d}`, diagnoseChunkSize))
		d.wantReasons(sequence(diagnoseChunkSize-1), "short_prompt")
		d.wantReasons(threeChunksFrom(0), "no_servers")

		for _, id := range []string{"a", "b", "mute"} { // The last one never reports an event.
			mustSend(t, r, "POST", "/instances", fmt.Sprintf(`{"instance_id":%q,"ip":"h","http_port":1}`, id))
		}
		d.checkRequestFields()
		d.checkUnusableStores()
		d.checkChunkHashes()

		mustSend(t, r, "GET", "/directory/models", "")
		want(t, r.send(t, "POST", "/directory/diagnose", `{}`), 422, "")
		want(t, r.send(t, "POST", "/directory/diagnose", `{"token_ids":[-1]}`), 422, "")
	})
}

var bothOfTwoRanks = storeLayout{chunkSize: diagnoseChunkSize, worldSize: 2, rankMask: 0b11}

// checkRequestFields stores a prompt on server a, and varies the request.
func (d diagnoseClient) checkRequestFields() {
	prompt := threeChunksFrom(0)
	d.cluster.store(l1OfServer("a"), 1, prompt, bothOfTwoRanks)
	d.wantReasons(prompt, "held")
	d.wantReasonsWith(`"model_name":"m","world_size":2,"cache_salt":""`, prompt, "held")
	d.wantReasons(sequence(90), "held_partly")
	d.wantReasonsWith(`"instance_id":"b"`, prompt, "held_elsewhere")
	d.wantReasonsWith(`"instance_id":"c"`, prompt, "unknown_instance")
	d.wantReasonsWith(`"model_name":"n"`, prompt, "other_model")
	d.wantReasonsWith(`"world_size":1`, prompt, "other_model")
	d.wantReasonsWith(`"cache_salt":"s"`, prompt, "other_model")
	d.wantReasonsWith(`"tags":{"lora":"x"}`, prompt, "other_tags")
	d.wantReasons(threeChunksFrom(1000), "no_events", "not_stored")
}

// checkUnusableStores stores prompts in ways that no engine can use.
func (d diagnoseClient) checkUnusableStores() {
	firstRankOnly := storeLayout{chunkSize: diagnoseChunkSize, worldSize: 2, rankMask: 0b01}
	d.cluster.store(l1OfServer("a"), 3, threeChunksFrom(2000), firstRankOnly) // Batch 2 is missing.
	d.wantReasons(threeChunksFrom(2000), "ranks_missing")
	d.wantReasons(threeChunksFrom(3000), "no_events", "events_lost", "not_stored")

	d.cluster.store(l1OfServer("gone"), 1, threeChunksFrom(4000), bothOfTwoRanks)
	d.wantReasons(threeChunksFrom(4000), "server_gone")

	largerChunks := storeLayout{chunkSize: 2 * diagnoseChunkSize, worldSize: 2, rankMask: 0b11}
	d.cluster.store(l1OfServer("b"), 1, threeChunksFrom(5000), largerChunks)
	d.wantReasons(threeChunksFrom(5000), "other_chunk_size")
}

// checkChunkHashes stores only some of a prompt's chunks, or uses another hash algorithm.
func (d diagnoseClient) checkChunkHashes() {
	blake3, err := tokens.New(tokens.Blake3, diagnoseChunkSize)
	if err != nil {
		d.t.Fatal(err)
	}
	python, err := tokens.New("builtin", diagnoseChunkSize)
	if err != nil {
		d.t.Fatal(err)
	}
	threeHashes := func(hasher *tokens.Hasher, prompt []uint32) [][]byte {
		all := hasher.Hashes(nil, prompt)
		return slices.Collect(slices.Chunk(all, len(all)/3))
	}

	withoutFirstChunk := threeChunksFrom(6000)
	d.storeHashes(hashBatch{seq: 2, hashes: threeHashes(blake3, withoutFirstChunk)[1:]})
	d.wantReasons(withoutFirstChunk, "hole")

	hashedByPython := threeChunksFrom(7000)
	d.storeHashes(hashBatch{seq: 3, hashes: threeHashes(python, hashedByPython)})
	d.wantReasons(hashedByPython, "other_hash")

	// From here on, the model has recurrent layers in group 1, whose state is stored only with the last chunk.
	hybrid := threeChunksFrom(8000)
	d.storeHashes(hashBatch{seq: 4, group: 0, hashes: threeHashes(blake3, hybrid)})
	d.storeHashes(hashBatch{seq: 5, group: 1, hashes: threeHashes(blake3, hybrid)[2:]})
	d.wantReasons(hybrid, "held")
	d.wantReasons(hybrid[:40], "layers_missing")
}

// The tests in tests/e2e load the web UI in a browser.
func TestPage_IsRenderedWithContentSecurityPolicy(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		w := c.all[0].send(t, "GET", "/", "")
		body := w.Body.String()
		policy := w.Header().Get("Content-Security-Policy")
		if w.Code != 200 || strings.Contains(body, "{{") || strings.Count(policy, "'sha256-") != 2 {
			t.Errorf("got status %d, policy %q and body %.300s; want 200, two hashes and no template markers",
				w.Code, policy, body)
		}
	})
}
