package httpapi

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestReads_FailWhileStarting tests that a starting replica serves no read from its incomplete state. Status 503 makes
// a proxy try another replica.
func TestReads_FailWhileStarting(t *testing.T) {
	r := newRig(t, withoutPins)
	r.node.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
		return cluster.Freshness{}, cluster.ErrStarting
	}
	base, _ := r.serve()
	for _, rt := range r.s.Routes {
		hasOwnDefault := rt.Path == "/admin/status" || rt.Path == "/admin/backup" // see replica.Server.WithReadParams
		if !slices.Contains(rt.Params, "consistency") || hasOwnDefault {
			continue
		}
		if _, known := readBodies[rt.Path]; rt.Method == http.MethodPost && !known {
			t.Errorf("got no sample body for %s, want one for every read that uses POST", rt.Path)
		}
		t.Run(rt.Method+" "+rt.Path, func(t *testing.T) {
			for range 2 { // A connection's second request may take another code path.
				target := base + strings.Replace(rt.Path, "{id:.+}", "e", 1) + "?instance_id=a"
				req, err := http.NewRequest(rt.Method, target, strings.NewReader(readBodies[rt.Path]))
				testutil.Must(t, err)
				req.Header.Set("Content-Type", "application/json")
				resp, err := http.DefaultClient.Do(req)
				wantHTTPResponse(t, resp, err, 503, `"code":"starting"`)
				wantEqual(t, "Retry-After", resp.Header.Get("Retry-After"), "1")
			}
		})
	}
}
