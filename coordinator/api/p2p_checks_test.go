package api

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/p2p"
)

func TestCheckPeers(t *testing.T) {
	peer := func(ip, url string, ports p2p.Ports) probedPeer {
		return probedPeer{directory.Server{ID: ip, IP: ip, P2PURL: url}, ports}
	}
	withPorts := func(ports p2p.Ports) probedPeer { return peer("10.0.0.1", "10.0.0.1:8500", ports) }
	healthy := peer("10.0.0.2", "10.0.0.2:8500", p2p.Ports{Transport: p2p.GRPC, Lookup: p2p.PortOpen})
	localOnly := peer("10.0.0.1", "0.0.0.0:8500", p2p.Ports{})
	for name, tt := range map[string]struct {
		peers      []probedPeer
		wantCode   string // of the only problem, if any
		wantAdvice string
	}{
		"healthy":             {peers: []probedPeer{withPorts(healthy.ports), healthy}},
		"nothing known":       {peers: []probedPeer{withPorts(p2p.Ports{}), healthy}},
		"no peer is affected": {peers: []probedPeer{withPorts(p2p.Ports{Lookup: p2p.PortRefused})}},
		"all on one machine":  {peers: []probedPeer{localOnly, localOnly}},
		"closed lookup port": {
			peers:      []probedPeer{withPorts(p2p.Ports{Lookup: p2p.PortRefused}), healthy},
			wantCode:   "p2p_port_unreachable",
			wantAdvice: "--host",
		},
		"closed transfer port": {
			peers:      []probedPeer{withPorts(p2p.Ports{Transfer: p2p.PortRefused}), healthy},
			wantCode:   "p2p_port_unreachable",
			wantAdvice: "-listen",
		},
		"local address": {
			peers:      []probedPeer{healthy, localOnly},
			wantCode:   "p2p_port_unreachable",
			wantAdvice: "--p2p-advertise-url",
		},
		"two transports": {
			peers:      []probedPeer{withPorts(p2p.Ports{Transport: p2p.ZeroMQ}), healthy},
			wantCode:   "mixed_p2p_transports",
			wantAdvice: "--transport",
		},
	} {
		got := checkPeers(tt.peers, "n1")
		if tt.wantCode == "" {
			if len(got) > 0 {
				t.Errorf("%s: got %+v, want no problem", name, got)
			}
			continue
		}
		if len(got) != 1 || got[0].Code != tt.wantCode || !strings.Contains(got[0].Advice, tt.wantAdvice) {
			t.Errorf("%s: got %+v, want only %s with advice about %s", name, got, tt.wantCode, tt.wantAdvice)
		}
	}
}
