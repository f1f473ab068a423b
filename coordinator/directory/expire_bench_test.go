package directory

import (
	"fmt"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// BenchmarkExpire removes all servers of the largest fleet in one entry, as after a network partition.
func BenchmarkExpire(b *testing.B) {
	for b.Loop() {
		b.StopTimer()
		d := &Directory{}
		registrationIDs := make([]uint64, MaxServers)
		for i := range registrationIDs {
			id := fmt.Sprint("mp-", i)
			registrationIDs[i] = uint64(i + 1)
			d.Register(newRegistration(id, registrationIDs[i]), 256)
			for tier := chunks.L1; tier <= chunks.L2; tier++ {
				stored := process(1).batch(int64(tier), fromServer(id))
				stored.Tier = tier
				d.Apply(stored)
			}
		}
		b.StartTimer()
		d.Expire(registrationIDs, nil, 1)
	}
}
