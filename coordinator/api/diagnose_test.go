package api

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

func TestDiagnose_ReportsEachReasonForMiss(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		reasons := func(body string) (codes []string) {
			t.Helper()
			w := r.send(t, "POST", "/directory/diagnose", body)
			want(t, w, 200, "")
			var d Diagnosis
			if err := json.Unmarshal(w.Body.Bytes(), &d); err != nil {
				t.Fatal(err)
			}
			for _, x := range d.Reasons {
				codes = append(codes, x.Code)
				if x.Detail == "" || x.Advice == "" {
					t.Errorf("got reason %+v, want a detail and advice", x)
				}
			}
			return codes
		}
		expect := func(fields string, prompt []uint32, codes ...string) {
			t.Helper()
			got := reasons(`{"token_ids":` + tokensJSON(prompt) + fields + `}`)
			if fmt.Sprint(got) != fmt.Sprint(codes) {
				t.Errorf("fields %q with %d tokens: got reasons %v, want %v", fields, len(prompt), got, codes)
			}
		}
		promptFrom := func(first uint32, n int) []uint32 {
			ids := sequence(n)
			for i := range ids {
				ids[i] += first
			}
			return ids
		}
		const size = 16 // the fleet's chunk size
		want(t, r.send(t, "PUT", "/config/chunk-size", `{"chunk_size":16}`), 200, "")
		prompt := sequence(50)
		expect("", prompt[:size-1], "short_prompt")
		expect("", prompt, "no_servers")
		for _, id := range []string{"a", "b", "mute"} {
			want(t, r.send(t, "POST", "/instances", fmt.Sprintf(`{"instance_id":%q,"ip":"h","http_port":1}`, id)),
				200, "")
		}
		l1 := func(id string) chunks.Holder {
			return chunks.Holder{Instance: id, Incarnation: 1, Tier: chunks.L1, Backend: "dram"}
		}
		c.store(l1("a"), 1, prompt, storeLayout{chunkSize: size, worldSize: 2, rankMask: 0b11})
		expect("", prompt, "held")
		expect(`,"model_name":"m","world_size":2,"cache_salt":""`, prompt, "held")
		expect("", sequence(90), "held_partly")
		expect(`,"instance_id":"b"`, prompt, "held_elsewhere")
		expect(`,"instance_id":"c"`, prompt, "unknown_instance")
		expect(`,"model_name":"n"`, prompt, "other_model")
		expect(`,"world_size":1`, prompt, "other_model")
		expect(`,"cache_salt":"s"`, prompt, "other_model")
		expect(`,"tags":{"lora":"x"}`, prompt, "other_tags")
		expect("", promptFrom(1000, 50), "no_events", "not_stored")

		c.store(l1("a"), 3, promptFrom(2000, 50), storeLayout{chunkSize: size, worldSize: 2, rankMask: 0b01})
		expect("", promptFrom(2000, 50), "ranks_missing")
		expect("", promptFrom(3000, 50), "no_events", "events_lost", "not_stored") // Batch 2 is missing.
		c.store(l1("gone"), 1, promptFrom(4000, 50), storeLayout{chunkSize: size, worldSize: 2, rankMask: 0b11})
		expect("", promptFrom(4000, 50), "server_gone")
		c.store(l1("b"), 1, promptFrom(5000, 50), storeLayout{chunkSize: 2 * size, worldSize: 2, rankMask: 0b11})
		expect("", promptFrom(5000, 50), "other_chunk_size")

		h, err := tokens.New(tokens.Blake3, size)
		if err != nil {
			t.Fatal(err)
		}
		group := int64(0)
		put := func(seq int64, width int, hashes []byte) {
			t.Helper()
			part := chunks.SingleNodeLayout(chunks.Family{Model: "m", Group: group, Width: width}, 2)[0]
			b := directory.Batch{Holder: l1("b"), Seq: seq, Type: directory.Store,
				Families: []chunks.Family{part.Family}, Runs: []chunks.Run{{Ranks: 3, Size: 1, Hashes: hashes}}}
			if _, err := r.node.Submit(t.Context(), coordinator.EncodeEvents(0, []directory.Batch{b})); err != nil {
				t.Fatal(err)
			}
		}
		put(2, 32, h.Hashes(nil, promptFrom(6000, 50))[32:])
		expect("", promptFrom(6000, 50), "hole")
		python, err := tokens.New("builtin", size)
		if err != nil {
			t.Fatal(err)
		}
		put(3, 8, python.Hashes(nil, promptFrom(7000, 50)))
		expect("", promptFrom(7000, 50), "other_hash")

		// From here on, the model has recurrent layers, whose state is stored only with the last chunk.
		put(4, 32, h.Hashes(nil, promptFrom(8000, 50)))
		group = 1
		put(5, 32, h.Hashes(nil, promptFrom(8000, 50))[64:])
		expect("", promptFrom(8000, 50), "held")
		expect("", promptFrom(8000, 40), "layers_missing")

		want(t, r.send(t, "GET", "/directory/models", ""), 200, "")
		want(t, r.send(t, "POST", "/directory/diagnose", `{}`), 422, "")
		want(t, r.send(t, "POST", "/directory/diagnose", `{"token_ids":[-1]}`), 422, "")
	})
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
