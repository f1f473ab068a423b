package cli

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"
)

// startHangingReplica starts a replica that responds to a number of requests with status, and hangs on all later ones.
// It also shortens probeGrace.
func startHangingReplica(t *testing.T, responses int32, status string) (url string, requests *atomic.Int32) {
	previous := probeGrace
	probeGrace = time.Second
	t.Cleanup(func() { probeGrace = previous })
	requests = new(atomic.Int32)
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if requests.Add(1) > responses {
			<-r.Context().Done()
		}
		_, _ = io.WriteString(w, status)
	}))
	t.Cleanup(s.Close)
	return s.URL, requests
}

func TestStatus_DoesNotWaitUntilTheClusterNoticesAHungReplica(t *testing.T) {
	for _, tt := range []struct {
		name          string
		lastContactMS string // how long ago the leader heard from the hung replica, as JSON
		maxProbes     int32
		wantUnusable  bool // kvctrld status reports its address as unusable
	}{
		{name: "frozen", lastContactMS: "1000", maxProbes: 1},
		{name: "frozen before the election", lastContactMS: "null", maxProbes: 1},
		{name: "only its REST port is silent", lastContactMS: "20", maxProbes: 2, wantUnusable: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			hung, probes := startHangingReplica(t, 0, "")
			leader := startLeader(t, func(int32) string {
				return fmt.Sprintf(`{"node_id":"n2","url":%q,"last_contact_ms":%s}`, hung, tt.lastContactMS)
			})
			checkUnusable(t, tt.wantUnusable, hung+","+leader)
			if got := probes.Load(); got > tt.maxProbes {
				t.Errorf("got %d probes, want at most %d", got, tt.maxProbes)
			}
		})
	}
}

func TestRead_FailsOverIfTheReplicaHangsAfterItsProbe(t *testing.T) {
	hung, _ := startHangingReplica(t, 1, `{"node_id":"n1","role":"leader","leader":{"node_id":"n1"}}`)
	other := startFakeReplica(t, 200, map[string]string{
		"/admin/status": `{"node_id":"n2"}`, "/admin/digest": `{"digest":"from-n2"}`})
	checkSuccess(t, "from-n2", "digest", "--timeout", "0", "--addr", hung+","+other.URL)
}
