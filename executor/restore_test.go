package executor

import (
	"errors"
	"testing"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// After a restore, a worker gets no requests until it sends a heartbeat, or any message if it never sends heartbeats.
func TestRestore_WorkerGetsNothingUntilItContactsTheCluster(t *testing.T) {
	ref := registry.WorkerRef{Instance: "i"}
	message := registry.LastSeen{WorkerRef: ref, Any: 5}
	heartbeat := registry.LastSeen{WorkerRef: ref, Any: 5, Heartbeat: 5}
	for name, tt := range map[string]struct {
		before, after []registry.LastSeen
		wantVerified  bool
	}{
		"no contact":                           {nil, nil, false},
		"heartbeat":                            {[]registry.LastSeen{heartbeat}, []registry.LastSeen{heartbeat}, true},
		"event of a worker with heartbeats":    {[]registry.LastSeen{heartbeat}, []registry.LastSeen{message}, false},
		"event of a worker without heartbeats": {nil, []registry.LastSeen{message}, true},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
				worker := f.startEngine("i", replyTokens(7))[0]
				f.log.Commit(t, fsm.EncodeLivenessReport(registry.LivenessReport{At: 5, LastSeen: tt.before}))
				f.log.Commit(t, fsm.EncodeReplace(fsm.Replace{Step: fsm.ReplaceDoubt, At: 5}))
				f.log.Commit(t, fsm.EncodeLivenessReport(registry.LivenessReport{At: 5, LastSeen: tt.after}))

				_, err := f.exec.Do(t.Context(), clearOf("i"))
				if tt.wantVerified {
					if err != nil {
						t.Errorf("clear: got %v, want success", err)
					}
					return
				}
				if planErr, ok := errors.AsType[*PlanError](err); !ok || planErr.Code != "unverified" {
					t.Errorf("clear: got %v, want the code unverified", err)
				}
				health, err := f.exec.Health(t.Context(), "i", 0)
				if err != nil || len(health) != 1 || health[0].Code != CodeNotReached {
					t.Errorf("health: got %+v, %v, want CodeNotReached", health, err)
				}
				worker.wantRequests(t, 0)
			})
		})
	}
}
