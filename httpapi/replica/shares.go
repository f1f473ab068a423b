package replica

import (
	"cmp"
	"context"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
	"github.com/kvctrl/kvctrl/registry"
)

// This file keeps the requests for a hung engine or MP server from using up a replica's connections.

var (
	// waitingLimits bound the client connections that wait for engines or MP servers.
	waitingLimits = share.Limits{Of: "waiting requests", Total: 2048, PerMember: 512, PerPair: 256}
	// forwardingLimits divide one plane's half of the peer port's connections for forwarded requests.
	forwardingLimits = share.Limits{Of: "connections to the leader", Total: 256, PerMember: 32, PerPair: 16}
	// oldForwardingLimits apply while the leader may be older than 0.10.0, and accept only 256 connections in all.
	oldForwardingLimits = share.Limits{Of: forwardingLimits.Of, Total: 32, PerMember: 16, PerPair: 8}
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

// refuse returns the result of a mutation that exceeds a share. A retry of a known operation does not get the busy
// error, from which the client would conclude that the operation has not run.
func (call *mutationCall) refuse(busy error) (*bufferedResponse, error) {
	if !call.mutation.replayed && call.unknownOutcome == nil {
		return nil, busy
	}
	return call.resolveUnknownOutcome(rest.CodeUnknownOutcome,
		"may still be in progress, and too many other requests are waiting")
}

// reserveConnection waits until the mutation may use a connection to the leader, but leaves the leader at least half of
// the mutation's time. Mutations without a target have one share for each route.
func (call *mutationCall) reserveConnection(ctx context.Context) (release func(), err error) {
	target := cmp.Or(call.mutation.target, share.Target{Member: call.route.Path})
	connections := call.server.forwarding
	if call.server.opts.State.Registry().Level() < registry.Level9 {
		connections = call.server.oldForwarding
	}
	began := time.Now()
	waitCtx, cancel := context.WithDeadline(ctx, call.deadline.Add(-call.mutation.Longest/2))
	defer cancel()
	err = connections.Acquire(waitCtx, target)
	call.leaderDeadline = call.leaderDeadline.Add(time.Since(began)) // This was no wait for an election.
	if err != nil {
		return nil, notAdmitted(err)
	}
	return func() { connections.Release(target) }, nil
}
