package client

import (
	"fmt"
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/p2p"
)

func TestDecodeStatus_AnUnexpectedPartDoesNotHideTheOthers(t *testing.T) {
	const unknown = directory.UnknownCount
	const onePeer, sevenKeys = `["a"]`, `"l1_manager":{"total_object_count":7}`
	for _, c := range []struct {
		name, peers, storage string
		wantPeers, wantKeys  int64
	}{
		{name: "one manager", peers: onePeer, storage: sevenKeys, wantPeers: 1, wantKeys: 7},
		{
			name: "several managers", peers: onePeer,
			storage:   `"l1_manager":null,"l1_managers":{"x":{"total_object_count":7},"y":{"total_object_count":2}}`,
			wantPeers: 1, wantKeys: 9,
		},
		// In the remaining cases, the named part has an unexpected type.
		{name: "peers", peers: `{"a":1}`, storage: sevenKeys, wantPeers: 0, wantKeys: 7},
		{
			name: "adapters", peers: onePeer, storage: sevenKeys + `,"l2_adapters":[{"base_path":[]}]`,
			wantPeers: 1, wantKeys: 7,
		},
		{
			name: "a count", peers: onePeer, storage: `"l1_manager":{"total_object_count":"7"}`,
			wantPeers: 1, wantKeys: unknown,
		},
		{
			name: "the policy", peers: onePeer, storage: sevenKeys + `,"l1_eviction_controller":{"eviction_policy":1}`,
			wantPeers: 1, wantKeys: unknown,
		},
	} {
		body := fmt.Appendf(nil, `{"p2p_peers":%s,"storage_manager":{%s}}`, c.peers, c.storage)
		status := decodeStatus(response{status: http.StatusOK, body: body})
		got := status.summary()
		if status.invalid != nil || int64(len(got.Peers)) != c.wantPeers || got.ResidentKeys != c.wantKeys {
			t.Errorf("%s: got peers %q, %d keys and error %v, want %d peers and %d keys",
				c.name, got.Peers, got.ResidentKeys, status.invalid, c.wantPeers, c.wantKeys)
		}
	}
}

func TestDecodeStatus_RejectsOtherResponses(t *testing.T) {
	for body, code := range map[string]int{`<html>`: 200, `[]`: 200, ``: 200, `{"p2p_peers":[]}`: 500} {
		if status := decodeStatus(response{status: code, body: []byte(body)}); status.invalid == nil {
			t.Errorf("got no error for status %d and body %q", code, body)
		}
	}
}

func TestStatus_WaitingForOtherServersDoesNotCountAsATimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &probedFleet{dir: &directory.Directory{}, requests: map[string]int{}}
		f.respond = func(r *http.Request) (*http.Response, error) {
			time.Sleep(2 * time.Second)
			if err := r.Context().Err(); err != nil {
				return nil, err
			}
			return fixedResponse(http.StatusOK, "{}")(r)
		}
		for i := range 10 * maxStatusesInFlight {
			f.register(i, uint64(i+1))
		}
		c := New("", f)
		var readers sync.WaitGroup
		for _, server := range f.dir.State().Servers {
			readers.Go(func() {
				if !Status(t.Context(), c, server).Reachable {
					t.Errorf("%s counts as unreachable", server.ID)
				}
			})
		}
		readers.Wait()
		if _, got := f.counts(""); got != maxStatusesInFlight {
			t.Errorf("got up to %d concurrent requests, want %d", got, maxStatusesInFlight)
		}
	})
}

func TestStatus_Transport(t *testing.T) {
	for adapters, want := range map[string]p2p.Transport{
		`{"type":"FSL2Adapter"}`: p2p.UnknownTransport,
		`{"type":"FSL2Adapter"},{"peer_mq_server_url":"tcp://10.0.0.7:5555"}`: p2p.ZeroMQ,
		`{"peer_mq_server_url":"grpc://10.0.0.7:5555"}`:                       p2p.GRPC,
	} {
		body := []byte(`{"storage_manager":{"l2_adapters":[` + adapters + `]}}`)
		if got := decodeStatus(response{status: http.StatusOK, body: body}).transport(); got != want {
			t.Errorf("adapters %s: got %q, want %q", adapters, got, want)
		}
	}
}
