package httpapi

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
)

// TestReads_FailWhileStarting tests that a starting replica serves no read from its incomplete state. Status 503 makes
// a proxy try another replica.
func TestReads_FailWhileStarting(t *testing.T) {
	r := newRig(t)
	r.node.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
		return cluster.Freshness{}, cluster.ErrStarting
	}
	bodies := map[string]string{
		"/lookup": `{"tokens":[1]}`, "/diagnose": `{"tokens":[1]}`, "/check_finish": `{"event_id":"e"}`,
		"/health":            `{"instance_id":"i"}`,
		"/query_instance":    `{"event_id":"e","ip":"10.0.0.1"}`,
		"/query_worker_info": `{"event_id":"e","instance_id":"i","worker_ids":[0]}`,
		"/query":             `{"model_name":"m","token_ids":[1]}`,
	}
	base, _ := r.serve()
	for _, rt := range r.s.Routes {
		if !slices.Contains(rt.Params, "consistency") && rt.Path != "/health" {
			continue
		}
		if _, known := bodies[rt.Path]; rt.Method == http.MethodPost && !known {
			t.Errorf("got no sample body for %s, want one for every read that uses POST", rt.Path)
		}
		t.Run(rt.Method+" "+rt.Path, func(t *testing.T) {
			for range 2 { // A connection's second request may take another code path.
				req, err := http.NewRequest(rt.Method, base+strings.Replace(rt.Path, "{id:.+}", "e", 1),
					strings.NewReader(bodies[rt.Path]))
				must(t, err)
				req.Header.Set("Content-Type", "application/json")
				resp, err := http.DefaultClient.Do(req)
				wantHTTPResponse(t, resp, err, 503, `"code":"starting"`)
				wantEqual(t, "Retry-After", resp.Header.Get("Retry-After"), "1")
			}
		})
	}
}
