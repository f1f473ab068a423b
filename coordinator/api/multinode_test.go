package api

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

func TestMultiNode_MatchAndDiagnoseCountPrefixThatAllServersHold(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r, prompt := c.all[0], sequence(16)
		body := `{"model_name":"m","world_size":1,"token_ids":` + tokensJSON(prompt)
		for _, id := range []string{"a", "b", "c"} {
			mustSend(t, r, "POST", "/instances",
				fmt.Sprintf(`{"instance_id":%q,"ip":"127.0.0.1","http_port":1,"chunk_size":4}`, id))
		}
		seq := map[string]int64{}
		store := func(id string, tier chunks.Tier, tokens int) {
			seq[id]++
			c.store(chunks.Holder{Instance: id, Incarnation: 1, Tier: tier, Backend: "x"}, seq[id],
				prompt[:tokens], singleRank)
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
