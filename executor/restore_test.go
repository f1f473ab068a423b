package executor

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

func TestRestore_WorkerGetsNothingUntilItContactsTheCluster(t *testing.T) {
	ref := registry.WorkerRef{Instance: "i"}
	message := registry.Heard{WorkerRef: ref, Any: 5}
	heartbeat := registry.Heard{WorkerRef: ref, Any: 5, Heartbeat: 5}
	for name, tt := range map[string]struct {
		before, after []registry.Heard
		wantVerified  bool
	}{
		"no contact":                         {nil, nil, false},
		"heartbeat":                          {[]registry.Heard{heartbeat}, []registry.Heard{heartbeat}, true},
		"event of a worker with heartbeats":  {[]registry.Heard{heartbeat}, []registry.Heard{message}, false},
		"event of a worker that never beats": {nil, []registry.Heard{message}, true},
	} {
		t.Run(name, func(t *testing.T) {
			simulated(t, Options{}, func(t *testing.T, w *world) {
				w.log.Commit(t, fsm.EncodeRaiseLevel(registry.NewestLevel))
				worker := w.fleet("i", say(7))[0]
				w.log.Commit(t, fsm.EncodeLivenessReport(registry.LivenessReport{At: 5, Heard: tt.before}))
				w.log.Commit(t, fsm.EncodeReplace(fsm.Replace{Step: fsm.ReplaceDoubt, At: 5}))
				w.log.Commit(t, fsm.EncodeLivenessReport(registry.LivenessReport{At: 5, Heard: tt.after}))

				_, err := w.exec.Do(t.Context(), clearOf("i"))
				if tt.wantVerified {
					if err != nil {
						t.Errorf("clear: got %v, want success", err)
					}
					return
				}
				if planErr, ok := errors.AsType[*PlanError](err); !ok || planErr.Code != "unverified" {
					t.Errorf("clear: got %v, want the code unverified", err)
				}
				health, err := w.exec.Health(t.Context(), "i", 0)
				if err != nil || len(health) != 1 || health[0].Code != CodeNotReached {
					t.Errorf("health: got %+v, %v, want CodeNotReached", health, err)
				}
				if got := worker.got(); len(got) > 0 {
					t.Errorf("the worker received %v, want nothing", got)
				}
			})
		})
	}
}

// hookedDialer calls a hook between the command's first proof of leadership and the connection.
type hookedDialer struct {
	Dialer
	hook func()
}

func (d hookedDialer) Ask(ctx context.Context, addr string, request []byte) ([]byte, error) {
	d.hook()
	return d.Dialer.Ask(ctx, addr, request)
}

func TestFence_PauseWhileConnectingNeedsANewProof(t *testing.T) {
	for deposed, wantRequests := range map[bool]int{true: 0, false: 1} {
		var w *world
		var skipped atomic.Int64
		pauseProcess := func() {
			skipped.Add(int64(700 * time.Millisecond))
			w.log.SetFault(func(_ context.Context, entry []byte) (bool, error) {
				if deposed && fsm.Type(entry[0]) == fsm.TypeRunEvent {
					return false, &cluster.NotLeaderError{}
				}
				return true, nil
			})
		}
		w = newWorld(t, Options{
			Dialer: hookedDialer{Dialer: newZMQDialer(), hook: pauseProcess},
			Now:    func() time.Time { return time.Now().Add(time.Duration(skipped.Load())) },
		})
		worker := w.fleet("i", say(7))[0]
		_, err := w.exec.Do(t.Context(), clearOf("i"))
		if got := len(worker.got()); got != wantRequests || (err != nil) != deposed {
			t.Errorf("deposed %t: got %d requests and error %v, want %d requests", deposed, got, err, wantRequests)
		}
	}
}
