package ingest

import (
	"context"
	"net"
	"strconv"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/lmcache"
)

func TestDisconnectWorkers_KeepsAConnectionUntilItsRequestIsAnswered(t *testing.T) {
	r := start(t, nil)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	link, err := zmtp.Dial(ctx, zmtp.Dealer, net.JoinHostPort("127.0.0.1", strconv.Itoa(r.s.Ports().Reply)), 1<<20)
	must(t, err)
	defer link.Close()

	waiting, release := r.log.Hold()
	must(t, link.Send(nil, lmcache.Append(nil, registerMsg("i"))))
	<-waiting
	for !hasAnyRequestInProgress(r.s.routers[0]) {
		time.Sleep(time.Millisecond)
	}
	r.s.DisconnectWorkers()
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
		r.s.DisconnectWorkers()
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
