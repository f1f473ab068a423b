package cluster

import "testing"

// A replica serves its status and checks for problems before it starts its node.
func TestCounters_BeforeStart(t *testing.T) {
	if c := New().Counters(); c.Applied != 0 || !c.PeerCertificateEnd.IsZero() {
		t.Errorf("got %+v, want zeros", c)
	}
}
