package api

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// The suffixes that the engine plugin gives the two servers of one engine, and the second server of other weights.
const firstPart, secondPart, foreignPart = "~kv00123456789abcde", "~kv01123456789abcde", "~kv01fffffffffffff0"

// storeAs reports that a server has stored a prompt under a model name with a suffix.
func storeAs(t *testing.T, c *replicas, id, suffix string, seq int, tier string, prompt []uint32) {
	t.Helper()
	var entries []string
	for hash := range slices.Chunk((&variantFleet{replicas: c}).hashes(prompt), 32) {
		entries = append(entries, fmt.Sprintf(`{"key":{"chunk_hash_hex":"%x","model_name":%q,"kv_rank":%d},`+
			`"size_bytes":10}`, hash, "m"+suffix, chunks.KVRank(1, 0)))
	}
	mustSend(t, c.all[0], "POST", "/events", fmt.Sprintf(`{"batches":[{"instance_id":%q,"incarnation":1,"seq":%d,`+
		`"event_type":"store","tier":%q,"backend":"x","entries":[%s]}]}`, id, seq, tier, strings.Join(entries, ",")))
	time.Sleep(time.Second) // virtual time, in which the replica applies the batch
}

func TestMultiNode_MatchAndDiagnoseCountPrefixThatAllServersHold(t *testing.T) {
	t.Run("without the plugin", func(t *testing.T) { testCommonPrefix(t, nil) })
	t.Run("with the plugin", func(t *testing.T) {
		testCommonPrefix(t, map[string]string{"a": firstPart, "b": secondPart, "c": "~kv0123456789abcdef"})
	})
}

func testCommonPrefix(t *testing.T, suffixes map[string]string) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r, prompt := c.all[0], sequence(16)
		body := `{"model_name":"m","world_size":1,"token_ids":` + tokensJSON(prompt)
		for _, id := range []string{"a", "b", "c"} {
			mustSend(t, r, "POST", "/instances",
				fmt.Sprintf(`{"instance_id":%q,"ip":"127.0.0.1","http_port":1,"chunk_size":4}`, id))
		}
		seq := map[string]int{}
		store := func(id string, tier chunks.Tier, tokens int) {
			seq[id]++
			storeAs(t, c, id, suffixes[id], seq[id], tier.String(), prompt[:tokens])
		}
		// Each match is written as ID:TOKENS/L1/L2.
		checkMatch := func(when, want string) {
			t.Helper()
			var response struct {
				Instances []struct {
					ID     string `json:"instance_id"`
					Tokens int
					Tiers  struct{ L1, L2 int }
				}
			}
			mustPostJSON(t, r, "/directory/match", body+"}", &response)
			var matches []string
			for _, m := range response.Instances {
				matches = append(matches, fmt.Sprintf("%s:%d/%d/%d", m.ID, m.Tokens, m.Tiers.L1, m.Tiers.L2))
			}
			if got := strings.Join(matches, " "); got != want {
				t.Errorf("%s: got matches %q, want %q", when, got, want)
			}
		}
		checkReasons := func(instance string, want ...string) {
			t.Helper()
			var diagnosis Diagnosis
			mustPostJSON(t, r, "/directory/diagnose", fmt.Sprintf(`%s,"instance_id":%q}`, body, instance), &diagnosis)
			var got []string
			for _, reason := range diagnosis.Reasons {
				got = append(got, reason.Code)
			}
			if !slices.Equal(got, want) {
				t.Errorf("instance %q: got reasons %+v, want %v", instance, diagnosis.Reasons, want)
			}
		}

		r.dir.SetMultiNodeEngines([][]string{{"a", "b"}})
		store("a", chunks.L1, 16)
		checkMatch("one server holds nothing", "")
		for _, instance := range []string{"", "a", "b", "c"} {
			checkReasons(instance, "ranks_missing")
		}

		store("b", chunks.L1, 4)
		store("b", chunks.L2, 8)
		store("c", chunks.L1, 12)
		checkMatch("one server holds less", "c:12/12/0 a:8/4/0 b:8/4/0")
		checkReasons("a", "held_partly", "ranks_missing")
		checkReasons("c", "held_partly")

		r.dir.SetMultiNodeEngines([][]string{{"a"}, {"a", "b"}})
		checkMatch("a server also has its own engine", "a:16/16/0 c:12/12/0 b:8/4/0")

		r.dir.SetMultiNodeEngines([][]string{{"a", "b"}})
		store("b", chunks.L2, 16)
		checkReasons("a", "held")

		if w := r.send(t, "DELETE", "/instances/b", ""); w.Code >= 300 {
			t.Fatalf("deregistration: got %d, want success", w.Code)
		}
		checkMatch("one server is not registered", "c:12/12/0")
		checkReasons("a", "held_elsewhere", "server_gone")

		r.dir.SetMultiNodeEngines(nil)
		checkMatch("the declaration is removed", "a:16/16/0 c:12/12/0")
	})
}

func TestMultiNode_NameStandsForThePartsOfOneEngine(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r, prompt := c.all[0], sequence(8)
		for _, id := range []string{"a", "b"} {
			mustSend(t, r, "POST", "/instances",
				fmt.Sprintf(`{"instance_id":%q,"ip":"127.0.0.1","http_port":1,"chunk_size":4}`, id))
		}
		r.dir.SetMultiNodeEngines([][]string{{"a", "b"}})
		// count returns how often a response names each server.
		count := func(path, fields string) [2]int {
			body := `{"model_name":"m","world_size":1,"token_ids":` + tokensJSON(prompt) + fields + "}"
			response := r.send(t, "POST", path, body).Body.String()
			return [2]int{strings.Count(response, `"instance_id":"a"`), strings.Count(response, `"instance_id":"b"`)}
		}

		storeAs(t, c, "a", firstPart, 1, "l1", prompt)
		storeAs(t, c, "b", foreignPart, 1, "l1", prompt[:4])
		if got := count("/directory/match", ""); got != [2]int{} {
			t.Errorf("got the matches %v from the parts of different weights, want none", got)
		}
		storeAs(t, c, "b", secondPart, 2, "l1", prompt)
		if got := count("/directory/lookup", ""); got != [2]int{2, 2} {
			t.Errorf("got the placements %v, want both chunks on both servers", got)
		}
		if got := count("/directory/lookup", `,"tags":{"revision":"`+secondPart+`"}`); got != [2]int{0, 2} {
			t.Errorf("got the placements %v for one suffix, want only those of its server", got)
		}
	})
}

func TestMultiNode_PinWithPrefetchIsRefusedAndPinsNothing(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		mustSend(t, r, "POST", "/instances", `{"instance_id":"a","ip":"127.0.0.1","http_port":1,"chunk_size":4}`)
		r.dir.SetMultiNodeEngines([][]string{{"a", "b"}})
		w := r.send(t, "POST", "/cache/pins",
			`{"model_name":"m","world_size":1,"token_ids":[1,2,3,4],"prefetch_to":"a"}`)
		if w.Code != 400 || !strings.Contains(w.Body.String(), "multi-node engine") {
			t.Errorf("got %d %s, want 400 that names the multi-node engine", w.Code, w.Body)
		}
		if pinned, _ := r.dir.Pins("", "", 0, 0); pinned != 0 {
			t.Errorf("got %d pinned keys, want 0", pinned)
		}
	})
}
