package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// askingNode is a follower that can reach the leader's peer port.
type askingNode struct {
	Node
	peerPort http.Handler
}

func (n askingNode) CallLeader(ctx context.Context, path string, body []byte) ([]byte, error) {
	w := httptest.NewRecorder()
	n.peerPort.ServeHTTP(w, httptest.NewRequestWithContext(ctx, http.MethodPost, path, bytes.NewReader(body)))
	return w.Body.Bytes(), nil
}

// TestProblems_OfTheLeaderReachFollowers tests that all replicas report what only the leader has observed, once, and
// for as long as it lasts.
func TestProblems_OfTheLeaderReachFollowers(t *testing.T) {
	a, b := registry.WorkerRef{Instance: "a"}, registry.WorkerRef{Instance: "b"}
	refuseMove := func(reg *registry.Registry, at time.Time) {
		reg.UpdateAddressHints(b, func(h *registry.AddressHints) { h.MoveRefused = registry.Micros(at.UnixMicro()) })
	}
	synctest.Test(t, func(t *testing.T) {
		leader := newRig(t)
		follower := newRig(t, func(o *Options) { o.Node = askingNode{o.Node, leader.s.PeerHandler()} })
		follower.node.follows = true
		for _, r := range []*rig{leader, follower} {
			for i, w := range []registry.WorkerRef{a, b} { // b has copied the P2P address of a.
				r.state.Registry().Register(registry.Registration{WorkerRef: w, IP: fmt.Sprint("10.0.0.", i+1), Port: 1,
					PeerInitURL: new("10.0.0.1:2"), Plugin: true, PluginProtocol: pluginwire.Current})
			}
		}
		watch := follower.s.WatchProblems()
		go watch(t.Context())
		wantProblems := func(want ...string) {
			t.Helper()
			time.Sleep(time.Minute)
			for name, r := range map[string]*rig{"leader": leader, "follower": follower} {
				var st replica.Status
				testutil.Must(t, json.Unmarshal(r.get("/admin/status").Body.Bytes(), &st))
				var got []string
				for _, p := range st.Problems {
					if subject, _, _ := strings.Cut(p.Detail, ":"); strings.Contains(subject, "engine") {
						got = append(got, fmt.Sprintf("%s: %s, urgent=%t", subject, p.Code, p.Urgent))
					}
				}
				if !slices.Equal(got, want) {
					t.Errorf("%s: got problems %q, want %q", name, got, want)
				}
			}
		}
		const notice = "engine b: wrong_p2p_address, urgent=false"
		wantProblems(notice)

		reg := leader.state.Registry()
		reg.SetCachePaused(a, "LMCache has paused its cache")
		refuseMove(reg, time.Now())
		wantProblems("engine a: cache_not_started, urgent=true", "engine b: wrong_p2p_address, urgent=true")

		reg.SetCacheFailed(a, false)
		refuseMove(reg, time.Now().Add(-time.Hour))
		wantProblems(notice)
	})
}
