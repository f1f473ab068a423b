package jobs_test

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/p2p"
)

func TestDrain_CopiesOnlyToServersWithItsTransport(t *testing.T) {
	withFleet(t, 3, nil, func(f *fleet) {
		table := f.Directory().Attached()
		for i, transport := range []p2p.Transport{p2p.ZeroMQ, p2p.GRPC, p2p.ZeroMQ} {
			table.Track(serverID(i))
			table.SetPorts(serverID(i), p2p.Ports{Transport: transport})
		}
		f.onServer(0).store(promptRange(1, 30))
		f.Await(f.drain(0))
		f.onServer(2).wantAll(promptRange(1, 30))
		if n := f.prefetchesTo(1); n > 0 {
			t.Errorf("the server with another transport got %d prefetches, want none", n)
		}
	})
}
