package mpfsm

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// Tenants have the same chunk hashes for the same prompt.
func TestPinObjects_ReadRenewsOnlyTheLeasesOfItsScope(t *testing.T) {
	f := newPinFixture(t, pinChunkSize)
	otherTenant, otherModel := testScope, testScope
	otherTenant.Salt += "-other"
	otherModel.Model += "-other"
	leases := []struct {
		id    string
		scope directory.PinScope
		want  int64
	}{
		{"reader", testScope, pinEpoch + 60},
		{"other-tenant", otherTenant, pinEpoch + 1},
		{"other-model", otherModel, pinEpoch + 1},
	}
	for _, lease := range leases {
		r := f.pinRequest("ab", lease.id, pinEpoch+1)
		r.Scope, r.Renew = lease.scope, 60
		f.pin(r, directory.PinOK)
	}
	f.report(directory.Access, "ab", pinEpoch)
	for _, lease := range leases {
		if got, _ := f.dir.PinByID(lease.id); got.Until != lease.want {
			t.Errorf("lease %s: got expiry %d, want %d", lease.id, got.Until, lease.want)
		}
	}
}
