// Package httpapi is the REST API of the controller plane (in-process mode): LMCache's controller endpoints, with
// identical responses; kvctrl's own endpoints; metrics; and the web UI. It runs on every replica. DESIGN.md follows a
// request through the package.
//
// The subpackages (access, quick, replica, rest and scrape) serve both planes. The handlers of the coordinator plane
// are in coordinator/api.
//
// The package never changes the state itself. Commands go to the leader's executor, and membership changes go to the
// leader's node. All other requests query the local registry.
//
// Usage:
//
//	s, err := httpapi.New(httpapi.Options{Node: node, State: fsm,
//		Executor: exec, Ingest: workers, Reports: collector, Finder: finder})
//	err = s.Open()     // starts listening; Addr returns the address
//	err = s.Serve(ctx) // until ctx ends; then lets running requests finish
//	err = s.Close(ctx)
//	cluster.Options{PeerHandlers: map[string]http.Handler{"/rest/": s.PeerHandler()}}
//
// Goroutines: those of packages quick and replica. Close waits until the last handler has
// returned, including those of the peer port. Handlers share only atomics, pools and the
// metrics.
package httpapi
