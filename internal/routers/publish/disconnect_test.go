package publish

import (
	"context"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/routers"
)

func TestDisconnectRouters_ClosesInboundConnectionsAndAcceptsNewOnes(t *testing.T) {
	t.Parallel()
	source := newFakeSource()
	source.update(chunk("a", 0, on("s1", routers.CPU)))
	o := Options{Source: source, Map: newFakeMap(mapWithPort(""))}
	nextPorts := watchPorts(&o)
	p := startLeader(t, o)
	events, _ := nextPorts()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	for range 2 {
		link, err := zmtp.Dial(ctx, zmtp.Sub, strings.TrimPrefix(events, "tcp://"), 1<<20)
		if err != nil {
			t.Fatal(err)
		}
		if err := link.Subscribe(""); err != nil {
			t.Fatal(err)
		}
		if _, err := link.Receive(); err != nil {
			t.Fatalf("got %v, want the pod's state", err)
		}
		p.DisconnectRouters()
		for err == nil {
			_, err = link.Receive()
		}
		link.Close()
		if ctx.Err() != nil {
			t.Fatal("got an open connection, want it to be closed")
		}
	}
}
