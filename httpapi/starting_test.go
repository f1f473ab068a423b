package httpapi

import (
	"context"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
)

// A replica that has just started has a part of the state. No read answers from it, on any
// route and on any way that a lookup takes: 503 lets the proxy ask another replica.
func TestReads_NoneWhileStarting(t *testing.T) {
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
			t.Errorf("%s is a read without a body in this test", rt.Path)
		}
		for range 2 { // the second request of a connection may take another way
			req, err := http.NewRequest(rt.Method, base+strings.Replace(rt.Path, "{id:.+}", "e", 1),
				strings.NewReader(bodies[rt.Path]))
			if err != nil {
				t.Fatal(err)
			}
			req.Header.Set("Content-Type", "application/json")
			resp, err := http.DefaultClient.Do(req)
			if err != nil {
				t.Fatal(err)
			}
			b, _ := io.ReadAll(resp.Body)
			resp.Body.Close()
			if resp.StatusCode != http.StatusServiceUnavailable || !strings.Contains(string(b), `"code":"starting"`) ||
				resp.Header.Get("Retry-After") == "" {
				t.Errorf("%s %s: %d %s, want 503 starting", rt.Method, rt.Path, resp.StatusCode, b)
			}
		}
	}
}
