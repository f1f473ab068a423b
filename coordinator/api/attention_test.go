package api

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// TestProblems_OfManyServers: what is wrong with forty servers is one line with their number, and a tenant that stores
// far more than it may is named with what saves the rest.
func TestProblems_OfManyServers(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		for i := range 40 {
			want(t, r.send(t, "POST", "/instances",
				registration(fmt.Sprintf("mp-%02d", i), fmt.Sprintf("10.0.1.%d", i), 8080)), 200, "")
		}
		c.store(chunks.Holder{Instance: "mp-00", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 1,
			sequence(8), 4, 1, 1)
		want(t, r.send(t, "PUT", "/quota/config", `{"default_limit_gb":0}`), 200, "")
		var st replica.Status
		if err := json.Unmarshal(r.send(t, "GET", "/admin/status", "").Body.Bytes(), &st); err != nil {
			t.Fatal(err)
		}
		var said []string
		for _, p := range st.Problems {
			said = append(said, fmt.Sprintf("%v %s -> %s", p.Urgent, p.Detail, p.Advice))
		}
		all := strings.Join(said, "\n")
		for _, w := range []string{"true tenant ", "-> if the quota is too low, raise it now: kvctrld quota ",
			"false 39 MP servers (mp-01, mp-02, mp-03 and 36 more): no cache events received yet"} {
			if strings.Count(all, w) != 1 {
				t.Errorf("%s\nwant %q once", all, w)
			}
		}
		if st.Servers != 40 || st.Plane != replica.Servers {
			t.Errorf("%d servers, plane %q", st.Servers, st.Plane)
		}
	})
}

// TestProblems_DisksOfWhoHasLeft: nobody is told to wait for a comparison that no server can make, and what he is
// told helps.
func TestProblems_DisksOfWhoHasLeft(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		const waits, forget = "the next L2 reconciliation", "kvctrld forget mp-1 --storage"
		says := func(about string) bool {
			return strings.Contains(r.send(t, "GET", "/admin/status", "").Body.String(), about)
		}
		want(t, r.send(t, "POST", "/instances", registration("mp-1", "10.0.1.1", 8080)), 200, "")
		c.store(chunks.Holder{Instance: "mp-1", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 1,
			sequence(8), 4, 1, 1)
		if !says(waits) || says(forget) {
			t.Error("while it is there, its disk is not about to be compared")
		}
		want(t, r.send(t, "DELETE", "/instances/mp-1", ""), 204, "")
		if says(waits) || !says(forget) {
			t.Error("after it has left, the advice is not to forget it")
		}
		want(t, r.send(t, "POST", "/admin/forget", `{"instance_id":"mp-1","storage":true}`), 200, "")
		if says("mp-1") {
			t.Error("it is still named when it is forgotten")
		}
	})
}
