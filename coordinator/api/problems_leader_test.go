package api

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// Only the leader counts the outcomes of commands, but every replica reports what it finds.
func TestStatus_EveryReplicaNamesServerWhoseCommandsFail(t *testing.T) {
	withCluster(t, replicas{watchProblems: true}, 3, func(t *testing.T, c *replicas) {
		fails := &mpRule{"POST", regexp.MustCompile("^/cache/prefetches$"), []mpReply{{Status: 500, Text: "no L2"}}}
		mocks := startServers(t, c.net, map[string]mpNode{"a": {Port: 8080, Rules: []*mpRule{fails}}})
		defer mocks.close()
		mustSend(t, c.all[0], "POST", "/instances",
			`{"instance_id":"a","ip":"127.0.0.1","http_port":8080,"chunk_size":4}`)
		prefetchFor := func(seconds int) {
			const body = `{"model_name":"m","world_size":1,"token_ids":[1,2,3,4],"ttl_seconds":60,"prefetch_to":"a"}`
			for range seconds {
				want(t, c.all[0].send(t, "POST", "/cache/pins", body), 502, "")
				time.Sleep(time.Second)
			}
		}
		namesServer := func(p problem.Problem) bool {
			return p.Code == problem.ServerCommandsFail.Code && strings.HasPrefix(p.Detail, "MP server a: ")
		}
		wantReported := func(when string, want bool) {
			for _, r := range c.all {
				problems := r.api.FullStatus(t.Context()).Problems
				if slices.ContainsFunc(problems, namesServer) != want {
					t.Errorf("%s, on %s: got %+v, want the problem: %t", when, r.id, problems, want)
				}
			}
		}

		prefetchFor(10)
		wantReported("after a burst", false)
		prefetchFor(20)
		wantReported("after half a minute", true)
		time.Sleep(20 * time.Second)
		wantReported("after the failures", false)
	})
}
