package cluster

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"
)

func TestForwardedRequest_RejectedAfterSenderDeadline(t *testing.T) {
	simulated(t, func(t *testing.T) {
		received := make(chan http.Header, 1)
		c := startSim(t, simOptions{seed: 5, tune: func(o *Options) {
			o.PeerHandlers = map[string]http.Handler{
				"/rest/": http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { received <- r.Header }),
			}
		}})
		c.wait(3 * time.Second)
		leader, follower := c.mustLead(), c.followers()[0]
		// forward sends a request through the follower, and returns the headers that the leader's handler received.
		forward := func(timeout time.Duration) http.Header {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			r, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://leader/rest/forget", nil)
			if err != nil {
				t.Fatal(err)
			}
			response, err := follower.LeaderTransport().RoundTrip(r)
			if err != nil {
				t.Fatal(err)
			}
			response.Body.Close()
			if response.StatusCode != http.StatusOK {
				t.Fatalf("a request without delay: got status %d, want 200", response.StatusCode)
			}
			return <-received
		}
		// deliver sends a request with these headers to the leader's peer port, as a network that delayed it would.
		deliver := func(header http.Header) (executed bool) {
			r := httptest.NewRequest(http.MethodPost, "http://leader/rest/forget", nil)
			r.RequestURI, r.Header = "", header
			to, err := follower.leaderTarget()
			if err != nil {
				t.Fatal(err)
			}
			response, err := follower.port.Forward(r, to)
			if err != nil {
				t.Fatal(err)
			}
			response.Body.Close()
			if executed = len(received) > 0; executed {
				<-received
			}
			return executed
		}
		for _, x := range []struct {
			timeout, delay time.Duration
			want           bool
		}{
			{time.Minute, maxTransit - time.Second, true},
			{time.Minute, maxTransit + time.Millisecond, false},
			{2 * time.Second, time.Second, true},
			{2 * time.Second, 2*time.Second + time.Millisecond, false},
		} {
			header := forward(x.timeout)
			c.wait(x.delay)
			if got := deliver(header); got != x.want {
				t.Errorf("timeout %v, delay %v: got executed %t, want %t", x.timeout, x.delay, got, x.want)
			}
		}
		if !deliver(http.Header{}) {
			t.Error("a request from an older release, which has no expiry time, was rejected")
		}

		header := forward(time.Minute)
		if err := leader.Transfer(t.Context(), c.followers()[1].NodeID()); err != nil {
			t.Fatal(err)
		}
		c.wait(time.Second)
		if deliver(header) {
			t.Error("a request from the previous term was executed")
		}
	})
}
