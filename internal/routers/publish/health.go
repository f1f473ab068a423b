package publish

import (
	"maps"
	"sync"
)

// Health describes the configuration of a Publisher and its failing endpoints.
type Health struct {
	// HasEventPorts is true if the pod map has a port on which routers can connect.
	HasEventPorts bool
	// RouterErrors maps each endpoint of Options.Connect without any connection to the last error. Only the leader
	// connects, so the map is empty on other replicas.
	RouterErrors map[string]string
	// ListenErrors maps each pod whose event or replay port cannot be bound to the error.
	ListenErrors map[string]string
}

// Health returns the current health.
func (p *Publisher) Health() Health {
	health := Health{RouterErrors: p.routers.failures()}
	if m := p.opts.Map.Current(); m != nil {
		health.HasEventPorts = hasEventPorts(m)
	}
	if failures := p.listeners.errors.Load(); failures != nil {
		health.ListenErrors = maps.Clone(*failures)
	}
	return health
}

// routerStates tracks the outbound connections by endpoint.
//
// Concurrency: all methods may be called from any goroutine.
type routerStates struct {
	mu          sync.Mutex
	connections map[string]int
	lastError   map[string]string
}

// addConnections changes the number of connections to an endpoint.
func (r *routerStates) addConnections(endpoint string, delta int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.connections == nil {
		r.connections = map[string]int{}
	}
	r.connections[endpoint] += delta
}

func (r *routerStates) recordError(endpoint string, err error) {
	if err == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.lastError == nil {
		r.lastError = map[string]string{}
	}
	r.lastError[endpoint] = err.Error()
}

// clearErrors is called when this replica stops connecting to routers.
func (r *routerStates) clearErrors() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastError = nil
}

// failures returns the last error of each endpoint that has no connection.
func (r *routerStates) failures() map[string]string {
	r.mu.Lock()
	defer r.mu.Unlock()
	failures := maps.Clone(r.lastError)
	maps.DeleteFunc(failures, func(endpoint, _ string) bool { return r.connections[endpoint] > 0 })
	return failures
}
