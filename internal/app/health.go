package app

import (
	"cmp"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/internal/routehealth"
)

// This file adds the background checks behind kvctrld status.

// addProber adds the probes of the MP servers' HTTP ports. A replica that does not serve the MP port lacks the settings
// that the probes compare, so it sends none.
func (p *process) addProber() error {
	registered := func() []directory.Server { return p.directory.State().Servers }
	p.serverClient = servers.NewClient(cmp.Or(p.Coordinator.Keys...), nil) // MP servers take the same keys.
	p.prober = p.serverClient.NewProber(registered)
	p.prober.TrackEngines(p.directory.Attached())
	if p.Coordinator.Addr != "" {
		p.serve = append(p.serve, p.prober.Serve)
	}
	return nil
}

// addRouteMonitor adds the checks of the routing components, which addRouters has created.
func (p *process) addRouteMonitor() error {
	p.routing.Cluster = p.node
	p.routing.Servers = p.serversInUse
	p.routing.StoredModels = func() []string { return p.directory.Chunks().Models() }
	p.routing.UnknownModels = p.query.UnknownModels
	p.routeMonitor = routehealth.New(p.routing)
	p.peers[routehealth.PeerPrefix] = p.routeMonitor.PeerHandler()
	if p.routing.Pods != nil || p.routing.Engines != nil {
		p.serve = append(p.serve, p.routeMonitor.Serve)
		p.metrics = append(p.metrics, p.routeMonitor.Metrics())
	}
	return nil
}

// serversInUse returns the MP servers that the pod map should cover, and whether engines use each of them.
func (p *process) serversInUse() []routehealth.Server {
	var all []routehealth.Server
	for _, server := range p.directory.State().Servers {
		if server.Unverified() {
			continue
		}
		noEngines, draining := p.prober.Result(server.ID).NoEngines, p.directory.Draining(server.ID)
		all = append(all, routehealth.Server{
			ID:        server.ID,
			InUse:     !noEngines && !draining && p.directory.Chunks().L1Keys(server.ID) > 0,
			NoEngines: noEngines && !draining,
			Activity:  p.directory.Attached().Activity(server.ID),
		})
	}
	return all
}
