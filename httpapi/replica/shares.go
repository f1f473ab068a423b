package replica

import (
	"cmp"
	"context"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
)

// This file keeps the requests for a hung engine or MP server from using up a replica's connections.

var (
	// waitingLimits bound the client connections that wait for engines or MP servers.
	waitingLimits = share.Limits{Of: "waiting requests", Total: 2048, PerMember: 512, PerPair: 256}
	// forwardingLimits divide one plane's half of the peer port's connections for forwarded requests.
	forwardingLimits = share.Limits{Of: "connections to the leader", Total: 256, PerMember: 32, PerPair: 16}
)

// AdmitFor counts a request that waits for an engine or MP server, until release is called. It fails with
// rest.CodeBusy if too many do. Mutations are counted by their Route.Targets instead.
func (s *Server) AdmitFor(target share.Target) (release func(), err error) {
	if target == (share.Target{}) {
		return func() {}, nil
	}
	if err := s.waiting.Take(target, 1); err != nil {
		return nil, notAdmitted(err)
	}
	return func() { s.waiting.Release(target, 1) }, nil
}

// membersOf returns the members that the route's Targets name in a validated body.
func (rt Route) membersOf(vs rest.Values) share.Target {
	var names [2]string
	for i, field := range rt.Targets {
		names[i] = cmp.Or(vs[field].Str, vs[field].Pair[0])
	}
	return share.Target{Member: names[0], Partner: names[1]}
}

// reserveConnection waits until the mutation may use a connection to the leader, but leaves the leader at least half of
// the mutation's time. Mutations without a target have one share for each route.
func (call *mutationCall) reserveConnection(ctx context.Context) (release func(), err error) {
	target := cmp.Or(call.mutation.target, share.Target{Member: call.route.Path})
	began := time.Now()
	waitCtx, cancel := context.WithDeadline(ctx, call.deadline.Add(-call.mutation.Longest/2))
	defer cancel()
	err = call.server.forwarding.Acquire(waitCtx, target)
	call.leaderDeadline = call.leaderDeadline.Add(time.Since(began)) // This was no wait for an election.
	if err != nil {
		return nil, notAdmitted(err)
	}
	return func() { call.server.forwarding.Release(target) }, nil
}
