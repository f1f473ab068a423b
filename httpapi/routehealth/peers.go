package routehealth

import (
	"context"
	"encoding/json"
	"maps"
	"net/http"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
)

// A router may connect to any replica, and only the leader connects to routers. So the replicas exchange their router
// connections, and each of them reports the state of the whole cluster.

const (
	// PeerPrefix is the path on the peer port under which PeerHandler must be registered.
	PeerPrefix = "/routers/"

	connectionsPath = PeerPrefix + "connections"
)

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
	status := m.opts.Publisher.Status()
	health := m.opts.Publisher.Health()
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
func pollPeers(ctx context.Context, cluster leaderrpc.Members) peerRouters {
	sum := peerRouters{complete: true, errors: map[string]string{}}
	replies := leaderrpc.CallAllJSON[routerState](ctx, cluster, cluster.OtherMembers(), connectionsPath, nil)
	for _, reply := range replies {
		sum.complete = sum.complete && reply.Err == nil
		sum.inbound += reply.Value.Inbound
		sum.outbound += reply.Value.Outbound
		maps.Copy(sum.errors, reply.Value.Errors)
	}
	return sum
}
