package api

import (
	"net"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/p2p"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
)

// This file finds the settings that keep P2P servers from reading from each other.

// probedPeer is a P2P server that sends heartbeats, with what this replica knows of its ports.
type probedPeer struct {
	directory.Server
	ports p2p.Ports
}

// checkPeers returns the problems of the P2P connections between the servers. nodeID is this replica's ID.
func checkPeers(peers []probedPeer, nodeID string) (findings []problem.Finding) {
	if len(peers) < 2 {
		return nil
	}
	severalHosts := slices.ContainsFunc(peers, func(p probedPeer) bool {
		return p.IP != peers[0].IP && !loopback.Is(p.IP)
	})
	byTransport := map[p2p.Transport][]string{}
	for _, peer := range peers {
		if f, found := peer.checkPorts(severalHosts, nodeID); found {
			findings = append(findings, f.Of(problem.Server, peer.ID))
		}
		byTransport[peer.ports.Transport] = append(byTransport[peer.ports.Transport], peer.ID)
	}
	zeroMQ := byTransport[p2p.ZeroMQ]
	grpc := byTransport[p2p.GRPC]
	if len(zeroMQ) > 0 && len(grpc) > 0 {
		findings = append(findings, problem.MixedP2PTransports.Newf("P2P peers cannot read from each other, because "+
			"%d use ZeroMQ (such as %s) and %d gRPC (such as %s), so their cache misses wait for timeouts",
			len(zeroMQ), zeroMQ[0], len(grpc), grpc[0]))
	}
	return findings
}

// checkPorts returns a problem and true if the peers cannot connect to one of the server's P2P ports. A port that only
// times out is no problem, because a firewall may admit the peers but not the replicas.
func (p *probedPeer) checkPorts(severalHosts bool, nodeID string) (problem.Finding, bool) {
	const noTransfers = "so its peers cannot read from it"
	transferHost, _, _ := net.SplitHostPort(p.P2PURL)
	switch {
	case p.ports.Lookup == p2p.PortRefused:
		return problem.P2PPortUnreachable.Newf("P2P port %s refuses connections, so every cache miss of its peers "+
			"waits 3 s, and moves and drains fail", p.LookupAddress()).On(nodeID), true
	case p.ports.Transfer == p2p.PortRefused:
		return problem.P2PPortUnreachable.Newf("P2P transfer port %s refuses connections, %s", p.P2PURL, noTransfers).
			WithAdvice("make the server's --p2p-listen-url match its --p2p-advertise-url, or omit it").On(nodeID), true
	case severalHosts && loopback.Is(transferHost):
		return problem.P2PPortUnreachable.Newf("P2P address %s is local to its machine, %s", p.P2PURL, noTransfers).
			WithAdvice("start the server with its own IP address in --p2p-advertise-url"), true
	}
	return problem.Finding{}, false
}
