package ingest

import (
	"context"
	"net"
	"strconv"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestDisconnectWorkers_WaitsForPendingResponse tests that a connection is closed only when it has no request in
// progress.
func TestDisconnectWorkers_WaitsForPendingResponse(t *testing.T) {
	ts := startServer(t, nil)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	link, err := zmtp.Dial(ctx, zmtp.Dealer, net.JoinHostPort("127.0.0.1", strconv.Itoa(ts.server.Ports().Reply)),
		1<<20)
	testutil.Must(t, err)
	defer link.Close()

	waiting, release := ts.log.Hold()
	testutil.Must(t, link.Send(nil, lmcache.Append(nil, registerMsg("i"))))
	<-waiting
	eventually(t, "the request is in progress", func() bool { return hasAnyRequestInProgress(ts.server.routers[0]) })
	ts.server.DisconnectWorkers()
	release()
	if _, err := link.Receive(); err != nil {
		t.Fatalf("got %v, want the response to the registration", err)
	}

	closed := make(chan struct{})
	go func() {
		defer close(closed)
		_, _ = link.Receive() // fails when the connection ends
	}()
	for {
		ts.server.DisconnectWorkers()
		select {
		case <-closed:
			if ctx.Err() != nil {
				t.Error("got an open connection, want the idle connection to be closed")
			}
			return
		case <-time.After(10 * time.Millisecond):
		}
	}
}

func hasAnyRequestInProgress(r *router) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.last) > 0
}
