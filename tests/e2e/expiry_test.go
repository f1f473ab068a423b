package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// TestExpiry_RemovesOnlyDeadEngines tests the default expiry with a shorter timeout. An engine that has died expires,
// but only a full timeout after an outage of the cluster, and an idle engine without heartbeats never does.
func TestExpiry_RemovesOnlyDeadEngines(t *testing.T) {
	t.Parallel()
	const timeout = 8 * time.Second // longer than the interval between liveness reports
	r := Start(t, Options{Args: []string{"--lmcache-worker-timeout", timeout.String()}})
	startWorker(t, r, simworker.Options{Instance: "idle"})
	dead := startWorker(t, r, simworker.Options{Instance: "dead", HeartbeatInterval: 100 * time.Millisecond})
	await := func(what string, holds func(instances string) bool) {
		t.Helper()
		Eventually(t, formTimeout, what, func() error {
			if _, instances := doRequest(t, http.MethodGet, r.URL("/instances"), ""); !holds(instances) {
				return fmt.Errorf("got %s", instances)
			}
			return nil
		})
	}
	await("both engines", func(s string) bool { return strings.Contains(s, `"idle"`) && strings.Contains(s, `"dead"`) })
	Eventually(t, formTimeout, "a heartbeat in the log", func() error {
		var dead struct {
			Registered    float64 `json:"registration_time"`
			LastHeartbeat float64 `json:"last_heartbeat_time"`
		}
		_, body := doRequest(t, http.MethodGet, r.URL("/controller/workers?instance_id=dead&worker_id=0"), "")
		if err := json.Unmarshal([]byte(body), &dead); err != nil || dead.LastHeartbeat <= dead.Registered {
			return fmt.Errorf("got %s", body)
		}
		return nil
	})

	r.Kill()
	if err := dead.Kill(); err != nil {
		t.Fatal(err)
	}
	time.Sleep(timeout) // the outage
	restarted := time.Now()
	r.Restart()
	await("expiry of the dead engine", func(s string) bool { return !strings.Contains(s, `"dead"`) })
	if elapsed := time.Since(restarted); elapsed < timeout {
		t.Errorf("an engine expired %v after the outage, want at least %v", elapsed, timeout)
	}
	await("the idle engine", func(s string) bool { return strings.Contains(s, `"idle"`) })
}
