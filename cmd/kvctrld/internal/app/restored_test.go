package app

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

func TestAfterFirstContact_WaitsForARegistrationNotForExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := &directory.Directory{}
		d.Register(directory.Registration{ID: "a", RegistrationID: 1}, 0)
		d.MarkRestored(registry.NewestLevel)
		var started atomic.Bool
		task := afterFirstContact(d, hclog.NewNullLogger(), cluster.LeaderTask{
			Run: func(context.Context, uint64) error {
				started.Store(true)
				return nil
			},
		})
		go func() { _ = task.Run(t.Context(), 1) }()

		d.Expire([]uint64{1}, nil, 1)
		time.Sleep(time.Minute)
		if started.Load() {
			t.Error("the task started before any server registered, want it to wait")
		}
		d.Register(directory.Registration{ID: "a", RegistrationID: 2}, 0)
		time.Sleep(time.Second)
		if !started.Load() {
			t.Error("the task did not start after a server registered, want it to run")
		}
	})
}
