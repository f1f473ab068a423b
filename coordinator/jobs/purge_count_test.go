package jobs

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

func TestBoundTenantKeys(t *testing.T) {
	// The server holds 20 keys, and none of the tenant's 8 is left.
	idle := plan.L1Counters{All: plan.KeyFlow{Written: 30, Removed: 10}, Tenant: plan.KeyFlow{Written: 8, Removed: 8}}
	tooManyRemovals := plan.L1Counters{All: idle.All, Tenant: plan.KeyFlow{Written: 8, Removed: 9}}
	for _, tt := range []struct {
		name           string
		before, after  plan.L1Counters
		resident, want int64
		wantErr        error
	}{
		{name: "idle", before: idle, after: idle, resident: 20},
		{
			name: "other tenants' traffic", before: idle, resident: 27,
			after: plan.L1Counters{All: plan.KeyFlow{Written: 40, Removed: 15}, Tenant: idle.Tenant},
		},
		{
			name: "the tenant's traffic", before: idle, resident: 20,
			after: plan.L1Counters{
				All:    plan.KeyFlow{Written: 32, Removed: 12},
				Tenant: plan.KeyFlow{Written: 10, Removed: 10},
			},
			want: 2, // The tenant may have had both of its new keys between the scrapes.
		},
		{name: "queued stores", before: idle, after: idle, resident: 21, wantErr: errCountersDiffer},
		{name: "queued removals", before: idle, after: idle, resident: 19, wantErr: errCountersDiffer},
		{
			name: "no key count", before: idle, resident: directory.UnknownCount,
			after:   plan.L1Counters{All: plan.KeyFlow{Written: 90, Removed: 70}, Tenant: idle.Tenant},
			wantErr: errCountersDiffer,
		},
		{
			name: "removals without writes", before: tooManyRemovals, after: tooManyRemovals, resident: 20,
			wantErr: errCountersDiffer,
		},
		{name: "overflow", after: plan.L1Counters{DroppedEvents: 1}, wantErr: errQueueOverflowed},
	} {
		if got, err := boundTenantKeys(tt.before, tt.resident, tt.after); got != tt.want || err != tt.wantErr {
			t.Errorf("%s: got %d (%v), want %d (%v)", tt.name, got, err, tt.want, tt.wantErr)
		}
	}
}
