package api

import (
	"context"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/departure"
	"github.com/kvctrl/kvctrl/coordinator/p2p"
)

// deregister sends a server's deregistration to a replica. The returned function waits for the response, and returns
// its status and how long it took.
func (m *moveFixture) deregister(ctx context.Context, r *testReplica, id string) func() (int, time.Duration) {
	response, began := httptest.NewRecorder(), time.Now()
	var took time.Duration
	var request sync.WaitGroup
	request.Go(func() {
		r.api.Handler().ServeHTTP(response, httptest.NewRequestWithContext(ctx, "DELETE", "/instances/"+id, nil))
		took = time.Since(began)
	})
	return func() (int, time.Duration) {
		request.Wait()
		return response.Code, took
	}
}

func wantResponse(t *testing.T, wait func() (int, time.Duration), status int, earliest, latest time.Duration) {
	t.Helper()
	if got, took := wait(); got != status || took < earliest || took > latest {
		t.Errorf("got status %d after %v, want %d after %v to %v", got, took, status, earliest, latest)
	}
}

// wantListed checks the list of a replica at this very moment.
func wantListed(t *testing.T, r *testReplica, text string, listed bool) {
	t.Helper()
	if body := r.send(t, "GET", "/instances", "").Body.String(); strings.Contains(body, text) != listed {
		t.Errorf("replica %s: got %s, want %s to be listed: %t", r.id, body, text, listed)
	}
}

// withOnePeer is withP2PFixture without c, so that the only peer of a reveals its peers.
func withOnePeer(t *testing.T, f func(m *moveFixture, setPeersOfB func(...string))) {
	withP2PFixture(t, func(m *moveFixture, setPeersOfB func(...string)) {
		want(m.t, m.all[0].send(m.t, "POST", "/admin/forget", `{"instance_id":"c"}`), 200, "")
		m.keepAlive(25, "a", "b")
		f(m, setPeersOfB)
	})
}

func TestDeregister_RespondsWhenThePeersHaveDroppedTheServer(t *testing.T) {
	for first := range 3 {
		withOnePeer(t, func(m *moveFixture, setPeersOfB func(...string)) {
			wait := m.deregister(m.t.Context(), m.all[first], "a")
			time.Sleep(time.Second)
			waitForHedge := m.deregister(m.t.Context(), m.all[(first+1)%3], "a")
			time.Sleep(2 * time.Second)
			for _, r := range m.all {
				wantListed(m.t, r, droppedA, true)
				wantListed(m.t, r, `"ip":"[127.0.0.1"`, true)
			}

			setPeersOfB("other")
			wantResponse(m.t, wait, 204, 3*time.Second, 4*time.Second)
			for _, r := range m.all {
				wantListed(m.t, r, `"instance_id":"a"`, false)
			}
			wantResponse(m.t, waitForHedge, 204, 2*time.Second, 3*time.Second)

			want(m.t, m.all[0].send(m.t, "POST", "/instances", `{"instance_id":"a","ip":"127.0.0.1","http_port":8080,`+
				`"p2p_advertised_url":"a:1","mq_port":7000}`), 200, "")
			for range 15 {
				m.keepAlive(1, "a", "b")
				for _, r := range m.all {
					wantListed(m.t, r, offeredA, true)
				}
			}
		})
	}
}

func TestDeregister_LosesNoEventsDuringTheHold(t *testing.T) {
	withOnePeer(t, func(m *moveFixture, _ func(...string)) {
		wait := m.deregister(m.t.Context(), m.all[0], "a")
		time.Sleep(time.Second)
		entries := `"entries":[{"size_bytes":10,"key":{"chunk_hash_hex":"ab","model_name":"m","kv_rank":16777472}}]`
		store := `{"instance_id":"a","incarnation":1,"event_type":"store",` + entries
		want(m.t, m.all[1].send(m.t, "POST", "/events", `{"batches":[`+
			store+`,"seq":2,"tier":"l1","backend":"dram"},`+store+`,"seq":3,"tier":"l2","backend":"fs"}]}`), 200, "")
		wait()
		m.wantBodyOnAll("after the hold", "/directory/keys", `"tier":"l2"`, `!"tier":"l1"`)
		if stats := m.all[0].dir.BatchStats(); stats.Missing != 0 {
			m.t.Errorf("got %d missing batches, want 0", stats.Missing)
		}
	})
}

// A server keeps serving its engine during the hold, and reports each new chunk first in L1 and then on its disk.
func TestDeregister_LosesNoTokenIDsDuringTheHold(t *testing.T) {
	withOnePeer(t, func(m *moveFixture, _ func(...string)) {
		wait := m.deregister(m.t.Context(), m.all[0], "a")
		time.Sleep(time.Second)
		store := `{"instance_id":"a","incarnation":1,"event_type":"store","entries":[` + m.entriesWithTokens() + `]`
		want(m.t, m.all[1].send(m.t, "POST", "/events", `{"batches":[`+
			store+`,"seq":2,"tier":"l1","backend":"dram"},`+store+`,"seq":3,"tier":"l2","backend":"fs"}]}`), 200, "")
		wait()
		m.wantBodyOnAll("after the hold", "/admin/status",
			`"cached_chunks":2,"with_token_ids":2,"with_parent":2,"traceable":2`)
	})
}

func TestDeregister_HoldIsLimited(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, _ func(...string)) { // b keeps the server, and c does not say.
		wantResponse(m.t, m.deregister(m.t.Context(), m.all[0], "a"), 204, 6*time.Second, 7*time.Second)
		m.wantBodyOnAll("after the hold", "/instances", `!"instance_id":"a"`)
	})
}

func TestDeregister_StoppedServerDoesNotWaitForSilentPeers(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, setPeersOfB func(...string)) {
		m.closePeerPorts()
		setPeersOfB("c")
		wantResponse(m.t, m.deregister(m.t.Context(), m.all[0], "a"), 204, 0, time.Second)
	})
}

func TestDeregister_ServersThatStopTogetherDoNotWaitForEachOther(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, _ func(...string)) {
		var waits []func() (int, time.Duration)
		for i, id := range []string{"a", "b", "c"} {
			waits = append(waits, m.deregister(m.t.Context(), m.all[i], id))
		}
		for _, wait := range waits {
			wantResponse(m.t, wait, 204, 0, time.Second)
		}
		m.wantBodyOnAll("afterwards", "/instances", `"instances":[]`)
	})
}

func TestDeregister_TakesEffectIfTheClientGivesUp(t *testing.T) {
	for _, patience := range []time.Duration{0, time.Second} {
		withOnePeer(t, func(m *moveFixture, _ func(...string)) {
			ctx, cancel := context.WithTimeout(m.t.Context(), patience)
			defer cancel()
			m.deregister(ctx, m.all[0], "a")()
			m.wantBodyOnAll("until the peers have polled", "/instances", droppedA)
			time.Sleep(departure.MaxHold)
			m.wantBodyOnAll("afterwards", "/instances", `!"instance_id":"a"`)
		})
	}
}

func TestDeregister_WithdrawsTheServerWithoutALeader(t *testing.T) {
	withOnePeer(t, func(m *moveFixture, _ func(...string)) {
		m.isolateAll()
		wantResponse(m.t, m.deregister(m.t.Context(), m.all[0], "a"), 503, 0, 8*time.Second)
		wantListed(m.t, m.all[0], droppedA, true)
		time.Sleep(time.Minute)
		wantListed(m.t, m.all[0], withdrawnA, true)
	})
}

func TestInstances_AddressStaysValidInAZeroMQFleet(t *testing.T) {
	for transport, ip := range map[p2p.Transport]string{p2p.ZeroMQ: "127.0.0.1", p2p.GRPC: "[127.0.0.1"} {
		withOnePeer(t, func(m *moveFixture, _ func(...string)) {
			table := m.all[0].dir.Attached()
			for id, transport := range map[string]p2p.Transport{"a": p2p.ZeroMQ, "b": transport} {
				table.Track(id)
				table.SetPorts(id, p2p.Ports{Transport: transport})
			}
			wait := m.deregister(m.t.Context(), m.all[0], "a")
			time.Sleep(time.Second)
			wantListed(m.t, m.all[0], `"instance_id":"a","ip":"`+ip+`"`, true)
			wait()
		})
	}
}
