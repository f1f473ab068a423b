package ingest

import (
	"context"
	"errors"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// TestForget tests that Forget removes one rank or a whole instance and returns the removed ranks, and that a removed
// worker can register again.
func TestForget(t *testing.T) {
	ts := startServer(t, nil)
	d := ts.dialReply()
	for i, w := range []registry.WorkerRef{
		{Instance: "a", Worker: 0}, {Instance: "a", Worker: 1}, {Instance: "a", Worker: 2}, {Instance: "b", Worker: 0},
	} {
		d.call(&lmcache.RegisterMsg{InstanceID: w.Instance, WorkerID: w.Worker, IP: "10.0.0.1", Port: int64(i + 1)})
	}
	forget := func(instance string, worker *int64, want []int64) {
		t.Helper()
		if got, err := ts.server.Forget(t.Context(), instance, worker); err != nil || !slices.Equal(got, want) {
			t.Errorf("Forget(%q) = %v, %v, want %v", instance, got, err, want)
		}
	}
	forget("a", new(int64(1)), []int64{1})
	forget("a", new(int64(1)), nil)
	forget("a", nil, []int64{0, 2})
	forget("a", nil, nil)
	forget("", nil, nil) // An empty name must not match all instances, as it does in Registry.Workers.
	if left := ts.log.Registry().Workers(""); len(left) != 1 || left[0].Instance != "b" {
		t.Errorf("remaining workers = %+v, want only b", left)
	}

	// A running engine is registered again by its next heartbeat.
	d.call(&lmcache.HeartbeatMsg{InstanceID: "a", IP: "10.0.0.1", Port: 1})
	if !ts.log.Registry().Registered("a") {
		t.Error("Registered(a) = false after a heartbeat, want true")
	}

	// If the caller gives up before the commit, the outcome is unknown.
	_, resume := ts.log.Hold()
	defer resume()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := ts.server.Forget(ctx, "a", nil); !errors.Is(err, cluster.ErrUnknownOutcome) {
		t.Errorf("Forget with a blocked log = %v, want ErrUnknownOutcome", err)
	}
}

func TestForget_DismissesExpiredWorkers(t *testing.T) {
	ts := startServer(t, nil)
	reg := ts.log.Registry()
	expired := []registry.WorkerRef{{Instance: "a", Worker: 1}, {Instance: "a", Worker: 2}, {Instance: "b", Worker: 3}}
	for _, w := range expired {
		reg.Register(registry.Registration{WorkerRef: w, At: 1})
	}
	reg.ApplyLivenessReport(registry.LivenessReport{At: 1e9, Expired: expired})

	for _, step := range []struct {
		instance string
		worker   *int64
		want     []int64
	}{
		{"a", nil, []int64{1, 2}},
		{"a", nil, nil},
		{"b", new(int64(0)), nil},
		{"b", new(int64(3)), []int64{3}},
	} {
		got, err := ts.server.Forget(t.Context(), step.instance, step.worker)
		if err != nil || !slices.Equal(got, step.want) {
			t.Errorf("Forget(%q) = %v, %v, want %v", step.instance, got, err, step.want)
		}
	}
}
