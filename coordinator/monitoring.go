package coordinator

import (
	"context"
	"slices"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/hitrate"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/httpapi/routehealth"
)

// This file adds the components that watch MP servers.

// addProber adds the probes of the MP servers' HTTP ports. A replica that does not serve the MP port lacks the settings
// that the probes compare, so it sends none.
func (p *Plane) addProber() {
	d := p.opts.Directory
	p.prober = p.client.NewProber(func() []directory.Server { return d.State().Servers })
	p.prober.TrackEngines(d.Attached())
	if p.opts.Addr != "" {
		p.supervise("server probes", p.prober.Serve)
	}
}

// addLivenessProbe lets the tracker probe servers that have missed heartbeats. The probes carry no API key, because the
// address may belong to another process by now.
func (p *Plane) addLivenessProbe() {
	c := client.NewForMonitoring("")
	p.tracker.SetProbe(func(ctx context.Context, server directory.Server) bool {
		return client.IsHealthy(ctx, c, server)
	})
}

// addHitMeter adds the measurement of the served hit rate and the recomputed share.
func (p *Plane) addHitMeter() {
	options := hitrate.Options{Cluster: p.opts.Node, Directory: p.opts.Directory, MarkIncomplete: p.markIncomplete}
	if p.opts.ScrapeServers {
		options.Scrape = client.NewForMonitoring(p.apiKey()).Metrics
	}
	p.hitMeter = hitrate.New(options)
	p.parts.PeerHandlers[hitrate.PeerPrefix] = p.hitMeter.PeerHandler()
	p.supervise("hit rate copies", p.hitMeter.Follow)
	p.lead(cluster.LeaderTask{Name: "hit rate", Run: p.hitMeter.Lead})
}

// markIncomplete marks the index of a server's L1 and pools as incomplete, which starts their repair.
func (p *Plane) markIncomplete(ctx context.Context, id string) error {
	d := p.opts.Directory
	stream, reports := d.StreamState(id)
	if !reports {
		return nil
	}
	gap := directory.L1Repair{Stream: stream.StreamRef, Change: directory.ReopenGap}
	if _, err := p.opts.Node.Propose(ctx, mpfsm.EncodeL1Repair(gap)); err != nil {
		return err
	}
	if !stream.Gap {
		p.opts.Logger.Warn("the event queue of an MP server has overflowed, so its index is incomplete; "+
			"consider a larger --event-bus-queue-size", "server", id)
	}
	for _, adapter := range d.ServerAdapters(id) {
		if pool, found := pools.Reached(d, id, adapter.Type); found {
			if _, err := p.opts.Node.Propose(ctx, mpfsm.EncodeLost(pool.Holder(), nil)); err != nil {
				return err
			}
		}
	}
	return nil
}

// Models returns the models that MP servers store or have an engine for. A name can occur more than once.
func (p *Plane) Models() []string {
	models := slices.Clone(p.opts.Directory.Chunks().Models())
	for _, engine := range attached.Engines(p.opts.Directory.Attached()) {
		models = append(models, engine.Model)
	}
	return models
}

// ServersInUse returns the MP servers that the pod map should cover, and whether engines use each of them.
func (p *Plane) ServersInUse() []routehealth.Server {
	d := p.opts.Directory
	var all []routehealth.Server
	for _, server := range d.State().Servers {
		if server.Unverified() {
			continue
		}
		noEngines := p.prober.Result(server.ID).NoEngines
		draining := d.Draining(server.ID)
		all = append(all, routehealth.Server{
			ID:        server.ID,
			InUse:     !noEngines && !draining && d.Chunks().L1Keys(server.ID) > 0,
			NoEngines: noEngines && !draining,
			Activity:  d.Attached().Activity(server.ID),
		})
	}
	return all
}
