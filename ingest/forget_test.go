package ingest

import (
	"context"
	"errors"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

func TestForget(t *testing.T) {
	r := start(t, nil)
	d := r.dealer()
	for i, w := range []registry.WorkerRef{
		{Instance: "a", Worker: 0}, {Instance: "a", Worker: 1}, {Instance: "a", Worker: 2}, {Instance: "b", Worker: 0},
	} {
		d.ask(&lmcache.RegisterMsg{InstanceID: w.Instance, WorkerID: w.Worker, IP: "10.0.0.1", Port: int64(i + 1)})
	}
	forget := func(instance string, worker *int64, want ...int64) {
		t.Helper()
		if got, err := r.s.Forget(t.Context(), instance, worker); err != nil || !slices.Equal(got, want) {
			t.Errorf("forget %s: %v, %v; want %v", instance, got, err, want)
		}
	}
	forget("a", ptr[int64](1), 1)
	forget("a", ptr[int64](1))
	forget("a", nil, 0, 2)
	forget("a", nil)
	forget("", nil) // means all in the registry
	if left := r.log.Registry().Workers(""); len(left) != 1 || left[0].Instance != "b" {
		t.Errorf("%+v are left, want b", left)
	}
	// An engine that still runs comes back.
	d.ask(&lmcache.HeartbeatMsg{InstanceID: "a", IP: "10.0.0.1", Port: 1})
	if !r.log.Registry().Registered("a") {
		t.Error("a has sent a heartbeat and is not back")
	}
	_, resume := r.log.Hold()
	defer resume()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := r.s.Forget(ctx, "a", nil); !errors.Is(err, cluster.ErrUnknownOutcome) {
		t.Errorf("without a log: %v", err)
	}
}
