package api

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

func TestPrefixStore_AdviceCountsOnlyTheDisksOfDepartedServers(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		for i, id := range []string{"running", "on-a-share", "with-a-disk"} {
			want(t, r.send(t, "POST", "/instances", registration(id, "10.0.1.1", 8080+i)), 200, "")
			c.store(chunks.Holder{Instance: id, Incarnation: 1, Tier: chunks.L2, Backend: "fs", Shared: i == 1}, 1,
				sequence(8), singleRank)
		}
		want(t, r.send(t, "DELETE", "/instances/on-a-share", ""), 204, "")
		want(t, r.send(t, "DELETE", "/instances/with-a-disk", ""), 204, "")
		for _, part := range []string{"forget ID --storage", "2 of the 6 indexed keys", "such as with-a-disk"} {
			if got := r.api.departedDisksAdvice(); !strings.Contains(got, part) {
				t.Errorf("got the advice %q, want %q in it", got, part)
			}
		}
		want(t, r.send(t, "POST", "/admin/forget", `{"instance_id":"with-a-disk","storage":true}`), 200, "")
		if got := r.api.departedDisksAdvice(); got != "" {
			t.Errorf("after forget: got the advice %q, want none", got)
		}
	})
}
