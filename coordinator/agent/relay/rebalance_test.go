package relay

import (
	"net/http"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestRebalance_RelaysSpreadAgainAfterARollingRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var down atomic.Int32
		replica := func(req *http.Request) (*http.Response, error) {
			if int32(req.URL.Host[0]-'a') == down.Load() {
				return respondsWith(503, `{"code":"starting"}`)(req)
			}
			return respondsWith(200, "{}")(req)
		}
		cluster := &fakeReplicas{hosts: map[string]replicaFunc{"a": replica, "b": replica, "c": replica}}
		var relays []*Relay
		for home := range int32(3) {
			r := newTestRelay(t, cluster, Options{})
			list := r.replicas.list.Load()
			list.home = home
			list.preferred.Store(home)
			relays = append(relays, r)
			go r.replicas.rebalance(t.Context())
		}
		for restarting := range int32(3) {
			down.Store(restarting)
			for _, r := range relays {
				wantStatus(t, r, 200, heartbeat, "", "")
			}
		}
		wantSpread := func(want [3]int) {
			t.Helper()
			time.Sleep(2 * rebalanceInterval)
			var got [3]int
			for _, r := range relays {
				got[r.replicas.list.Load().preferred.Load()]++
			}
			if got != want {
				t.Errorf("got %v relays per replica, want %v", got, want)
			}
		}
		wantSpread([3]int{2, 1, 0}) // The last replica is not ready yet.
		down.Store(-1)
		wantSpread([3]int{1, 1, 1})
	})
}

// countingTransport counts how often its connections are closed.
type countingTransport struct {
	http.RoundTripper
	closes atomic.Int32
}

func (c *countingTransport) CloseIdleConnections() { c.closes.Add(1) }

func TestRebalance_ReconnectsOnlyThroughALoadBalancer(t *testing.T) {
	for _, members := range []map[string]string{nil, {"n1": "http://a"}} {
		withSecuredCluster(t, "", func(t *testing.T, _ *securedCluster, r *Relay) {
			transport := &countingTransport{RoundTripper: r.replicas.transport}
			r.replicas.transport = transport
			r.replicas.setLearned(members)
			go r.replicas.rebalance(t.Context())
			time.Sleep(2 * reconnectInterval * rebalanceInterval)
			if got, want := transport.closes.Load() > 0, members == nil; got != want {
				t.Errorf("members %v: got a reconnection %t, want %t", members, got, want)
			}
		})
	}
}
