package routehealth

import (
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"sync"
	"time"
)

// A router may connect to any replica, and only the leader connects to routers. So the replicas exchange their router
// connections, and each of them reports the state of the whole cluster.

const (
	// PeerPrefix is the path on the peer port under which PeerHandler must be registered.
	PeerPrefix = "/routers/"

	connectionsPath = PeerPrefix + "connections"
	peerTimeout     = 2 * time.Second
)

// Cluster gives access to the other replicas; *cluster.Node implements it.
type Cluster interface {
	OtherMembers() []string
	AskMember(ctx context.Context, id, path string, body []byte) ([]byte, error)
}

// routerState describes the router connections of one replica.
type routerState struct {
	// Publishes is true if the replica is configured to send KV events to any router.
	Publishes     bool `json:"publishes"`
	HasEventPorts bool `json:"has_event_ports"`
	Inbound       int  `json:"inbound"`
	Outbound      int  `json:"outbound"`
	// Errors maps each endpoint of --kv-events-connect without a connection to the last error.
	Errors map[string]string `json:"errors"`
}

// peerRouters is the sum of the router connections of the other replicas.
type peerRouters struct {
	// complete is true if all other replicas responded.
	complete          bool
	inbound, outbound int
	errors            map[string]string
}

func (m *Monitor) localRouters() routerState {
	status, health := m.opts.Publisher.Status(), m.opts.Publisher.Health()
	return routerState{
		Publishes:     status.Wanted > 0 || health.HasEventPorts,
		HasEventPorts: health.HasEventPorts,
		Inbound:       int(status.Dialled),
		Outbound:      int(status.Connected),
		Errors:        health.RouterErrors,
	}
}

// PeerHandler reports this replica's router connections to other replicas.
func (m *Monitor) PeerHandler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc(connectionsPath, func(w http.ResponseWriter, _ *http.Request) {
		var state routerState
		if m.opts.Publisher != nil {
			state = m.localRouters()
		}
		_ = json.NewEncoder(w).Encode(state) // After an error, the other replica polls again.
	})
	return mux
}

// pollPeers requests the router connections of all other replicas.
func pollPeers(ctx context.Context, cluster Cluster) peerRouters {
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	sum := peerRouters{complete: true, errors: map[string]string{}}
	var mu sync.Mutex
	var requests sync.WaitGroup
	for _, id := range cluster.OtherMembers() {
		requests.Go(func() {
			var state routerState
			body, err := cluster.AskMember(ctx, id, connectionsPath, nil)
			if err == nil {
				err = json.Unmarshal(body, &state)
			}
			mu.Lock()
			defer mu.Unlock()
			if err != nil { // The replica is down, or runs an earlier release.
				sum.complete = false
				return
			}
			sum.inbound += state.Inbound
			sum.outbound += state.Outbound
			maps.Copy(sum.errors, state.Errors)
		})
	}
	requests.Wait()
	return sum
}
