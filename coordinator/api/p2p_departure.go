package api

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/departure"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file holds the response to a P2P server's deregistration until its peers have dropped it. See package departure.

// deregisterHoldLimit is the time from the arrival of a deregistration to the end of its hold, however late the hold
// began. The relay gives up after 8 s, and LMCache after 10 s.
const deregisterHoldLimit = 7500 * time.Millisecond

// beginDeparture makes all replicas tell the peers of a server to drop it. It returns false if the server has no P2P.
//
// A server that has deregistered already may still be departing, because a relay sends a slow request to further
// replicas and a proxy retries it. These requests join the hold.
func (s *Server) beginDeparture(ctx context.Context, id string) (d departure.Departure, departing bool) {
	board := s.opts.Departures
	if server, registered := s.opts.Directory.Server(id); registered {
		if !isP2PPeer(server) || s.opts.Servers == nil {
			return d, false
		}
		return board.Announce(ctx, server.Registration, departure.Held), true
	}
	held := board.View().Held
	if i := slices.IndexFunc(held, func(d departure.Departure) bool { return d.Server.ID == id }); i >= 0 {
		return held[i], true
	}
	return d, false
}

// finishDeparture waits for the peers of a departing server, and then removes it from the list on all replicas. If ctx
// ends first, the server stays listed for departure.MaxHold, because another replica may still hold its request.
func (s *Server) finishDeparture(ctx context.Context, d departure.Departure, deadline time.Time) {
	if holdEnd := d.Since.Add(departure.MaxHold); holdEnd.Before(deadline) {
		deadline = holdEnd
	}
	holdCtx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	stage := s.awaitPeers(holdCtx, directory.Server{Registration: d.Server})
	if ctx.Err() == nil {
		// The client may disconnect as soon as the notice has ended its request at another replica.
		s.opts.Departures.Announce(s.Life, d.Server, stage)
	}
}

// awaitPeers waits until no peer uses a departing server, another request has released it, or ctx ends.
func (s *Server) awaitPeers(ctx context.Context, server directory.Server) departure.Stage {
	dir := s.opts.Directory
	peers := p2pPeersOf(dir, server.ID)
	// A peer that does not reveal its peers gets the whole time, unless the server has already closed its port.
	patience := departure.MaxHold
	canProbe := !loopback.IsRemote(server.Annotations().From, server.IP)
	if len(peers) > 0 && canProbe && !s.opts.portAccepts(ctx, server.LookupAddress()) {
		patience = 0
	}
	survey := newPeerSurvey(dir, s.opts.Servers, server, patience)
	for {
		peers = survey.ask(ctx, peers)
		switch {
		case len(peers) == 0 && survey.isCertain():
			return departure.Dropped
		case len(peers) == 0, !backoff.Sleep(ctx, peerCheckInterval):
			return departure.Released
		}
		if stage := s.opts.Departures.Stage(server.RegistrationID); stage > departure.Held {
			return stage
		}
	}
}
