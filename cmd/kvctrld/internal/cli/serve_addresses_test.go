package cli

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
)

func TestClosedAddresses(t *testing.T) {
	first, second := netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.1.0.1")
	network := machineNetwork{own: []netip.Addr{first, second}, resolve: func(host string) []netip.Addr {
		if addr, err := netip.ParseAddr(host); err == nil {
			return []netip.Addr{addr}
		}
		return map[string][]netip.Addr{"n1.example": {first}}[host]
	}}
	const join = " --join http://10.0.0.1:9000,http://10.0.0.2:9000"
	for flags, want := range map[string]string{
		"":                                                           "",
		"--advertise-url http://10.0.0.1:9000":                       "--advertise-url",
		"--advertise-url http://n1.example:9000":                     "--advertise-url",
		"--advertise-host n1.example":                                "--advertise-host",
		"--advertise-host 10.0.0.1:8082":                             "--advertise-host",
		"--peer-addr 10.1.0.1:9400" + join:                           "--join",
		"--peer-addr 10.0.0.1:9400" + join:                           "",
		"--peer-addr n1.example:9400" + join:                         "",
		"--peer-addr 10.1.0.1:9400" + join + ",http://10.1.0.1:9000": "", // two replicas on one machine
		"--advertise-url http://10.0.0.1:8080 --advertise-host 10.0.0.1:18082": "", // a proxy on other ports
		"--advertise-host 10.0.0.20":                           "", // a load balancer
		"--advertise-host not-yet.example":                     "",
		"--peer-addr 10.0.0.1:9400 --advertise-host 127.0.0.1": "", // a proxy on each engine's machine
		"--coordinator-port 9300 --advertise-url http://10.0.0.1:9300 --advertise-host 10.0.0.1": "--advertise-url " +
			"--advertise-host",
	} {
		parsed, err := settings.Serve.Parse(strings.Fields(flags), nil)
		if err != nil {
			t.Fatalf("%s: %v", flags, err)
		}
		var named []string
		for _, warning := range new(replicaConfig(parsed)).closedAddresses(network) {
			named = append(named, strings.Fields(warning)[0])
		}
		if got := strings.Join(named, " "); got != want {
			t.Errorf("%s: got warnings about %q, want %q", flags, got, want)
		}
	}
}
