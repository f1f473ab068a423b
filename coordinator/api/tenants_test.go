package api

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

// storeForTenant stores chunks of a model in both tiers of a server.
func storeForTenant(dir *directory.Directory, server, model, salt string, hashes []byte) {
	for _, tier := range []chunks.Tier{chunks.L1, chunks.L2} {
		dir.Chunks().Store(chunks.Holder{Instance: server, Incarnation: 1, Tier: tier, Backend: "b"},
			[]chunks.Family{{Model: model, Salt: salt, Ranks: chunks.KVRank(1, 0), Width: 32}},
			[]chunks.Run{{Ranks: 1, Size: 1 << 20, Hashes: hashes}})
	}
}

func TestTenants_SmallOnesAreFoundBeyondTheFirstPage(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`), 200, "")
		hasher, _ := tokens.New(tokens.Blake3, 4)
		system, small := sequence(4), sequence(8)
		large := hasher.Hashes(nil, slices.Concat(system, []uint32{9, 9, 9, 9, 9, 9, 9, 9}))
		for i := range 1100 {
			storeForTenant(r.dir, "a", "m", fmt.Sprint("user-", i), large)
		}
		storeForTenant(r.dir, "a", "m", "small", hasher.Hashes(nil, small))
		storeForTenant(r.dir, "a", "second", "", hasher.Hashes(nil, system))

		// Each page is summarized as "LISTED of TOTAL from MODEL/TENANT", which names its first entry.
		for query, want := range map[string]string{
			"":                       "1000 of 1102 from m/user-0",
			"?offset=1100":           "2 of 1102 from m/small",
			"?limit=5000":            "1102 of 1102 from m/user-0",
			"?cache_salt=small":      "1 of 1 from m/small",
			"?cache_salt=":           "1 of 1 from second/",
			"?model_name=second":     "1 of 1 from second/",
			"?model_name=m&limit=10": "10 of 1101 from m/user-0",
		} {
			var list modelsResponse
			if err := json.Unmarshal(r.send(t, "GET", "/directory/models"+query, "").Body.Bytes(), &list); err != nil {
				t.Fatal(err)
			}
			first := list.Models[0]
			got := fmt.Sprintf("%d of %d from %s/%s", len(list.Models), list.Total, first.Model, first.Salt)
			if got != want {
				t.Errorf("%s: got %s, want %s", query, got, want)
			}
		}

		// The keys are additional fields of the request, and the values are strings that the diagnosis must contain.
		for fields, want := range map[string][]string{
			`,"model_name":"m","cache_salt":"small"`: {`"cache_salt":"small","tags":{},"world_size":1,"tokens":8`},
			`,"model_name":"second"`:                 {`"model_name":"second"`},
			`,"cache_salt":"nobody"`:                 {"other_model", `tenant \"small\"`},
			"":                                       {`"cache_salt":"small"`, "holders_omitted", "102 more"},
		} {
			got := r.send(t, "POST", "/directory/diagnose", `{"token_ids":`+tokensJSON(small)+fields+"}").Body.String()
			for _, text := range want {
				if !strings.Contains(got, text) || strings.Contains(got, "not_stored") {
					t.Errorf("diagnosis with %s: got %.600s, want %s", fields, got, text)
				}
			}
		}
	})
}

func TestLimits_AreReportedBeforeTheyAreReached(t *testing.T) {
	withPins(t, 1, func(p pinClient, _ *replicas) {
		wantReported := func(limit string, want bool) {
			p.t.Helper()
			status := p.r.send(p.t, "GET", "/admin/status", "").Body.String()
			if got := strings.Contains(status, "the limit "+limit+" is 80% used"); got != want {
				p.t.Errorf("%s: got reported = %t, want %t in %s", limit, got, want, status)
			}
		}
		for i := range directory.MaxQuotas*8/10 - 1 {
			p.r.dir.SetQuota(fmt.Sprint(i), 1)
		}
		wantReported("quotas", false)
		p.r.dir.SetQuota("last", 1)
		wantReported("quotas", true)

		metrics := p.r.send(p.t, "GET", "/metrics", "").Body.String()
		for _, line := range []string{`kvctrl_coordinator_limit_usage{limit="quotas"} 80000`,
			`kvctrl_coordinator_limit_max{limit="quotas"} 100000`} {
			if !strings.Contains(metrics, line) {
				p.t.Errorf("got no metric %s", line)
			}
		}
	})
}
