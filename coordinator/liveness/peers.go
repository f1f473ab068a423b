package liveness

import (
	"context"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/departure"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/p2p"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// This file withdraws dead, departing and restarted servers from P2P, by the rules of package p2p. Every replica does
// this, because every replica lists the peers.

// quickProbeTime is how long the decision of a tick waits for that tick's probes.
const quickProbeTime = 50 * time.Millisecond

// peerWatch is a replica's roster of P2P servers.
//
// Concurrency: mu guards the roster.
type peerWatch struct {
	mu     sync.Mutex
	roster p2p.Roster
}

// watchPeers updates the roster after each liveness report, when the leader's heartbeat ages are most current, and
// probes the servers whose heartbeats are overdue. It returns when ctx ends.
func (t *Tracker) watchPeers(ctx context.Context, reported <-chan struct{}) {
	var probes panics.Group // at most one for each server
	ctx = probes.Attach(ctx)
	defer probes.Stop()
	slots := make(chan struct{}, maxProbesInFlight)
	for {
		select {
		case <-ctx.Done():
			return
		case <-reported:
		}
		for _, server := range t.observePeers(ctx) {
			probes.Go(func() {
				slots <- struct{}{} // Probes fail at once after ctx has ended.
				defer func() { <-slots }()
				result := t.probePeer(ctx, server)
				t.peers.mu.Lock()
				defer t.peers.mu.Unlock()
				t.peers.roster.RecordProbe(server.RegistrationID, result, time.Now())
			})
		}
		// A refused connection is known at once, and waiting for the next tick would delay the withdrawal.
		backoff.Sleep(ctx, quickProbeTime)
		t.publishPeers()
	}
}

// observePeers passes the P2P servers and their heartbeat ages to the roster, and returns the servers to probe.
func (t *Tracker) observePeers(ctx context.Context) (probe []directory.Server) {
	dir := t.opts.Directory
	registered := dir.State().Servers
	departures := t.opts.Departures.View()
	registered = append(registered, departures.Unregistered(registered)...)
	now := time.Now()
	clusterNow := t.now()
	var servers []p2p.Server
	for i := range registered {
		s := &registered[i]
		if !s.HasP2P() {
			continue
		}
		server := p2p.Server{
			ID: s.ID, URL: s.P2PURL, LookupAddress: s.LookupAddress(),
			RegistrationID: s.RegistrationID, Again: s.Again, Unverified: s.Unverified(),
			Departing:    departures.Stage(s.RegistrationID) != departure.None,
			RegisteredAt: now.Add(-time.Duration(max(clusterNow-s.At, 0)) * time.Microsecond),
			Incarnation:  p2p.UnknownIncarnation,
			Drained:      dir.Draining(s.ID) && dir.WithdrawnFromP2P(s.ID),
		}
		if process, _ := dir.Process(s.ID); process.RegistrationID == s.RegistrationID && !s.Unverified() {
			server.Incarnation = process.Incarnation
		}
		servers = append(servers, server)
	}
	var ages map[uint64]time.Duration
	if len(servers) > 0 && t.responds != nil {
		agesCtx, cancel := context.WithTimeout(ctx, reportInterval)
		defer cancel()
		ages, _ = t.HeartbeatAges(agesCtx) // Without a leader, no further server is found dead.
	}

	t.peers.mu.Lock()
	defer t.peers.mu.Unlock()
	for _, registrationID := range departures.Dropped {
		t.peers.roster.RecordDropped(registrationID)
	}
	due := map[uint64]bool{}
	for _, registrationID := range t.peers.roster.Observe(servers, ages, time.Now()) {
		due[registrationID] = true
	}
	for i := range registered {
		if due[registered[i].RegistrationID] {
			probe = append(probe, registered[i])
		}
	}
	return probe
}

// probePeer checks a server's HTTP port and, if that fails, the port that its peers use.
func (t *Tracker) probePeer(ctx context.Context, server directory.Server) p2p.ProbeResult {
	httpCtx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if t.responds(httpCtx, server) {
		return p2p.Responds
	}
	if loopback.IsRemote(server.Annotations().From, server.IP) {
		return p2p.Unresponsive // The address may not be the server's.
	}
	if t.opts.PortAccepts(ctx, server.LookupAddress()) {
		return p2p.Unresponsive
	}
	return p2p.Closed
}

// publishPeers passes the roster's decision to the directory.
func (t *Tracker) publishPeers() {
	t.peers.mu.Lock()
	defer t.peers.mu.Unlock()
	withdrawn, dropping := t.peers.roster.Decide(time.Now())
	t.opts.Directory.P2P().SetDropping(dropping)
	t.directory.SetUnresponsive(withdrawn)
}

// recordHeartbeat tells the roster of a heartbeat that this replica has received.
func (w *peerWatch) recordHeartbeat(registrationID uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.roster.RecordHeartbeat(registrationID, time.Now())
}
