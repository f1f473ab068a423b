package app

import (
	"cmp"
	"net/http"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/internal/hitmeter"
)

// addHitMeter adds the measurement of the served hit rate and the recomputed share.
func (p *process) addHitMeter() error {
	// The client is separate, so that unresponsive servers cannot use up the request slots of commands. Scrapes are too
	// far apart for connections to be reused.
	client := servers.NewClient(cmp.Or(p.Coordinator.Keys...),
		&http.Transport{DisableKeepAlives: true, DisableCompression: true, MaxResponseHeaderBytes: 64 << 10})
	p.hitMeter = hitmeter.New(hitmeter.Options{Cluster: p.node, Directory: p.directory, Scrape: client.Metrics})
	p.peers[hitmeter.PeerPrefix] = p.hitMeter.PeerHandler()
	p.serve = append(p.serve, p.hitMeter.Follow)
	p.tasks = append(p.tasks, cluster.LeaderTask{Name: "hit rate", Run: p.hitMeter.Lead})
	return nil
}
