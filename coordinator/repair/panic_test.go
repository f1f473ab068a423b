package repair

import (
	"context"
	"sync/atomic"
	"testing"

	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// faultyL1Servers panics in its first two counts.
type faultyL1Servers struct {
	L1Servers
	counts atomic.Int64
}

func (s *faultyL1Servers) CountL1(ctx context.Context, server directory.Server) (plan.L1Census, error) {
	if s.counts.Add(1) <= 2 {
		panic("planted bug")
	}
	return s.L1Servers.CountL1(ctx, server)
}

func TestL1Repair_StartsOverAfterPanic(t *testing.T) {
	guard := panics.NewGuard()
	configure := func(_ *simserver.Options, o *Options) {
		o.L1Servers, o.Panics = &faultyL1Servers{L1Servers: o.L1Servers}, guard
	}
	withSimRig(t, configure, func(r *simRig) {
		r.lose(func() { r.serve(20) })
		r.serve(3 * simCapacity)
		r.settle()
		r.wantRepaired()
	})
	if got := testutil.ToFloat64(guard.Metrics()); got != 2 {
		t.Errorf("got %v panics, want 2", got)
	}
}
