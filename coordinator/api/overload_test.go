package api

import (
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

//test:tier gate
func TestOverload_FollowerRefusesForHungServerWithoutDecoding(t *testing.T) {
	for _, tt := range []struct {
		path        string
		members     string // format of the JSON members that name the server
		numRequests int    // enough waiting requests to make the hung server busy
	}{
		{path: "/cache/prefetches", members: `"instance_id":%q`, numRequests: 819},
		{path: "/cache/delete", members: `"instance_id":%q`, numRequests: 819 + 32}, // with the reserve
		{path: "/cache/moves", members: `"source_instance_id":"other","target_instance_id":%q`, numRequests: 200},
	} {
		t.Run(tt.path, func(t *testing.T) {
			var flood sync.WaitGroup
			withCluster(t, replicas{}, 2, func(t *testing.T, c *replicas) {
				leader, followers := c.leaderAndFollowers()
				for i, id := range []string{"hung", "other"} {
					listener, err := c.net.Host("127.0.0.1").Listen(t.Context(), fmt.Sprint("127.0.0.1:", 8080+i))
					if err != nil {
						t.Fatal(err)
					}
					defer listener.Close() // It accepts no connection.
					mustSend(t, leader, "POST", "/instances",
						fmt.Sprintf(`{"instance_id":%q,"ip":"127.0.0.1","http_port":%d,"chunk_size":4}`, id, 8080+i))
				}
				body := func(server, tokens string) string {
					members := fmt.Sprintf(tt.members, server)
					return fmt.Sprintf(`{%s,"model_name":"m","world_size":1,"token_ids":%s}`, members, tokens)
				}
				for range tt.numRequests {
					flood.Go(func() { leader.send(t, "POST", tt.path, body("hung", "[1,2,3,4]")) })
				}
				defer flood.Wait()
				time.Sleep(2 * time.Second)

				// The token ID 0.5 is invalid, so a replica that decodes it responds with 422.
				for _, tokens := range []string{"[1,2,3,4]", "[0.5]"} {
					w := followers[0].send(t, "POST", tt.path, body("hung", tokens))
					if w.Code != http.StatusServiceUnavailable || !strings.Contains(w.Body.String(), `"code":"busy"`) {
						t.Errorf("tokens %s: got %d %s, want busy", tokens, w.Code, w.Body)
					}
				}
				want(t, followers[0].send(t, "POST", tt.path, body("healthy", "[0.5]")), 422, "")
			})
		})
	}
}

// Only some pins are committed at a time. The others must neither be refused, nor wait for a leader one after another.
func TestOverload_BurstOfPins(t *testing.T) {
	withCluster(t, replicas{}, 3, func(t *testing.T, c *replicas) {
		_, followers := c.leaderAndFollowers()
		burst := func(wantStatus int) {
			var requests sync.WaitGroup
			for i := range 300 {
				body := fmt.Sprintf(`{"model_name":"m","world_size":1,"token_ids":[%d,2,3,4],"ttl_seconds":60}`, i)
				requests.Go(func() { want(t, followers[0].send(t, "POST", "/cache/pins", body), wantStatus, "") })
			}
			requests.Wait()
		}
		burst(http.StatusOK)

		c.isolateAll()
		began := time.Now()
		burst(http.StatusServiceUnavailable)
		if took := time.Since(began); took > 2*replica.DefaultHold {
			t.Errorf("without a quorum: the burst took %s, want at most %s", took, 2*replica.DefaultHold)
		}
	})
}
