package api

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/p2p"
)

func TestCheckPeers(t *testing.T) {
	peer := func(ip, url string, ports p2p.Ports) probedPeer {
		return probedPeer{directory.Server{Registration: directory.Registration{ID: ip, IP: ip, P2PURL: url}}, ports}
	}
	a := func(ports p2p.Ports) probedPeer { return peer("10.0.0.1", "10.0.0.1:8500", ports) }
	b := peer("10.0.0.2", "10.0.0.2:8500", p2p.Ports{Transport: p2p.GRPC, Lookup: p2p.PortOpen})
	const unreachable, mixed = "p2p_port_unreachable", "mixed_p2p_transports"
	local := peer("10.0.0.1", "0.0.0.0:8500", p2p.Ports{})
	for name, tt := range map[string]struct {
		peers      []probedPeer
		code, flag string
	}{
		"healthy":              {peers: []probedPeer{a(b.ports), b}},
		"nothing known":        {peers: []probedPeer{a(p2p.Ports{}), b}},
		"no peer is affected":  {peers: []probedPeer{a(p2p.Ports{Lookup: p2p.PortRefused})}},
		"all on one machine":   {peers: []probedPeer{local, local}},
		"closed lookup port":   {[]probedPeer{a(p2p.Ports{Lookup: p2p.PortRefused}), b}, unreachable, "--host"},
		"closed transfer port": {[]probedPeer{a(p2p.Ports{Transfer: p2p.PortRefused}), b}, unreachable, "-listen"},
		"local address":        {[]probedPeer{b, local}, unreachable, "--p2p-advertise-url"},
		"two transports":       {[]probedPeer{a(p2p.Ports{Transport: p2p.ZeroMQ}), b}, mixed, "--transport"},
	} {
		got := checkPeers(tt.peers, "n1")
		if tt.code == "" && len(got) > 0 {
			t.Errorf("%s: got %+v, want no problem", name, got)
		}
		if tt.code != "" && (len(got) != 1 || got[0].Code != tt.code || !strings.Contains(got[0].Advice, tt.flag)) {
			t.Errorf("%s: got %+v, want only %s with advice about %s", name, got, tt.code, tt.flag)
		}
	}
}
