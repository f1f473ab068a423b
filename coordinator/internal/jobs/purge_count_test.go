package jobs

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

func TestBoundTenantKeys(t *testing.T) {
	counters := func(written, removed, tenantWritten, tenantRemoved int64) plan.L1Counters {
		return plan.L1Counters{
			All:    plan.KeyFlow{Written: written, Removed: removed},
			Tenant: plan.KeyFlow{Written: tenantWritten, Removed: tenantRemoved},
		}
	}
	idle := counters(30, 10, 8, 8)
	for _, tt := range []struct {
		name           string
		before, after  plan.L1Counters
		resident, want int64
		wantErr        error
	}{
		{"idle", idle, idle, 20, 0, nil},
		{"other tenants' traffic", idle, counters(40, 15, 8, 8), 27, 0, nil},
		{"the tenant's traffic", idle, counters(32, 12, 10, 10), 20, 2, nil},
		{"queued stores", idle, idle, 21, 0, errCountersDiffer},
		{"queued removals", idle, idle, 19, 0, errCountersDiffer},
		{"no key count", idle, counters(90, 70, 8, 8), directory.UnknownCount, 0, errCountersDiffer},
		{"removals without writes", counters(30, 10, 8, 9), counters(30, 10, 8, 9), 20, 0, errCountersDiffer},
		{"overflow", plan.L1Counters{}, plan.L1Counters{DroppedEvents: 1}, 0, 0, errQueueOverflowed},
	} {
		if got, err := boundTenantKeys(tt.before, tt.resident, tt.after); got != tt.want || err != tt.wantErr {
			t.Errorf("%s: got %d (%v), want %d (%v)", tt.name, got, err, tt.want, tt.wantErr)
		}
	}
}
