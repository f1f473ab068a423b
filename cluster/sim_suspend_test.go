package cluster

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// TestSim_SoleVoterSleeps suspends the machine of a single replica several times. To the process, a suspend is a
// forward jump of the wall clock. Leases that are taken after it must last for their TTL, although a restart makes
// cluster time catch up.
func TestSim_SoleVoterSleeps(t *testing.T) {
	for _, sleep := range []time.Duration{5 * time.Second, 8 * time.Hour, 30 * day} {
		t.Run(fmt.Sprint(sleep), func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				c := startSim(t, simOptions{seed: 1, replicas: 1, fleet: newMPFleet(1)})
				await(t, "the format level of leases", isTrue("not yet", func() bool {
					return c.mustLead().Status().FormatLevel >= registry.Level3
				}))
				only := c.all()[0]
				for cycle := range uint64(2) {
					only.skew.Add(int64(sleep))
					leases := &simLeases{c: c, rand: rand.New(rand.NewPCG(cycle, 2)), ends: map[int]time.Time{}}
					for i := range 10 { // The first ones come before the replica has noticed the jump.
						leases.take(t.Context(), i)
						c.wait(300 * time.Millisecond)
					}
					if len(leases.ends) != 10 {
						t.Fatalf("got %d leases, want 10", len(leases.ends))
					}

					only.crash()
					only.start()
					await(t, "ready", only.now().Ready)
					for range maxSimLease/time.Second + 3 {
						c.wait(time.Second)
						leases.check(true)
					}
					c.wantClusterTime(time.Duration(only.skew.Load()))
				}
			})
		})
	}
}
