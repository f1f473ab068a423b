package ingest

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

// TestOptions_Validate tests that Validate accepts the usual ports, and reports all invalid options at once.
func TestOptions_Validate(t *testing.T) {
	log := memlog.New()
	good := Options{Submitter: log, State: log, Session: newSession(), PullPorts: []int{8300, 9001}, ReplyPort: 8400,
		HeartbeatPort: 8082}
	if err := good.Validate(); err != nil {
		t.Fatalf("Validate() = %v, want nil", err)
	}
	bad := Options{PullPorts: []int{8300, 8300}, ReplyPort: 70000, MaxBatch: 1 << 20, MaxQueue: 1, MaxPending: -1,
		LogPatience: -1}
	err := bad.Validate()
	for _, want := range []string{"submitter is nil", "state is nil", "session is all zeros",
		"pull port 8300 is also the pull port",
		"reply port 70000", "max batch 1048576", "max queue 1 ", "max pending -1", "LogPatience -1ns"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Validate() = %v, want it to contain %q", err, want)
		}
	}
	if err := (Options{Submitter: log, State: log, Session: newSession()}).Validate(); err == nil {
		t.Error("Validate() without a PULL port = nil, want an error")
	}
}
