package cluster

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestForwardedRequest_RejectedAfterSenderDeadline tests that the leader does not execute a forwarded request that
// arrives after its sender has given up, or in a later term.
func TestForwardedRequest_RejectedAfterSenderDeadline(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		received := make(chan http.Header, 1)
		c := startSim(t, simOptions{seed: 5, tune: func(o *Options) {
			o.PeerHandlers = map[string]http.Handler{
				"/rest/": http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { received <- r.Header }),
			}
		}})
		time.Sleep(3 * time.Second)
		leader, follower := c.waitLeader(), c.followers()[0]
		// forward sends a request through the follower, and returns the headers that the leader's handler received.
		forward := func(timeout time.Duration) http.Header {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			r, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://leader/rest/forget", nil)
			testutil.Must(t, err)
			response, err := follower.LeaderTransport().RoundTrip(r)
			testutil.Must(t, err)
			response.Body.Close()
			if response.StatusCode != http.StatusOK {
				t.Fatalf("a request without latency: got status %d, want 200", response.StatusCode)
			}
			return <-received
		}
		// deliver sends a request with these headers to the leader's peer port, as a network that delayed it would.
		deliver := func(header http.Header) (executed bool) {
			r := httptest.NewRequest(http.MethodPost, "http://leader/rest/forget", nil)
			r.RequestURI, r.Header = "", header
			to, err := follower.leaderTarget()
			testutil.Must(t, err)
			response, err := follower.port.Forward(r, to)
			testutil.Must(t, err)
			response.Body.Close()
			executed = len(received) > 0
			if executed {
				<-received
			}
			return executed
		}
		for _, tt := range []struct {
			timeout, delay time.Duration
			want           bool
		}{
			{time.Minute, maxTransit - time.Second, true},
			{time.Minute, maxTransit + time.Millisecond, false},
			{2 * time.Second, time.Second, true},
			{2 * time.Second, 2*time.Second + time.Millisecond, false},
		} {
			header := forward(tt.timeout)
			time.Sleep(tt.delay)
			if got := deliver(header); got != tt.want {
				t.Errorf("timeout %v, delay %v: got executed %t, want %t", tt.timeout, tt.delay, got, tt.want)
			}
		}
		if !deliver(http.Header{}) {
			t.Error("request without an expiry time, as from an older release: got rejected, want executed")
		}

		header := forward(time.Minute)
		testutil.Must(t, leader.Transfer(t.Context(), c.followers()[1].NodeID()))
		time.Sleep(time.Second)
		if deliver(header) {
			t.Error("request from the previous term: got executed, want rejected")
		}
	})
}
