package registry_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/registry"
)

// The index by address agrees with a scan after any registrations, removals and reloads.
func TestRegistry_ClaimsAt(t *testing.T) {
	hosts, ports := rapid.SampledFrom([]string{"a", "b", "::1"}), rapid.Int64Range(1, 3)
	rapid.Check(t, func(t *rapid.T) {
		reg := registry.New(registry.Options{Shards: 1})
		t.Repeat(map[string]func(*rapid.T){
			"register": func(t *rapid.T) {
				g := registry.Registration{WorkerRef: drawWorker(t), IP: hosts.Draw(t, "IP"),
					Port: ports.Draw(t, "port"), ByHeartbeat: rapid.Bool().Draw(t, "by heartbeat")}
				if rapid.Bool().Draw(t, "has P2P") {
					host, port := hosts.Draw(t, "P2P host"), ports.Draw(t, "P2P port")
					g.PeerInitURL = new(fmt.Sprintf("tcp://[%s]:%d", host, port))
				}
				reg.Register(g)
			},
			"deregister": func(t *rapid.T) { reg.Deregister(drawWorker(t), 0) },
			"reload":     func(t *rapid.T) { reg = registry.Reload(t, reg, registry.Options{Shards: 1}) },
			"": func(t *rapid.T) {
				at := registry.Endpoint{Port: fmt.Sprint(ports.Draw(t, "port"))}
				if rapid.Bool().Draw(t, "has host") {
					at.Host = hosts.Draw(t, "host")
				}
				matches := func(e registry.Endpoint) bool {
					matchesHost := at.Host == "" || e.Host == at.Host
					return e.Port == at.Port && matchesHost
				}
				want := slices.DeleteFunc(slices.Collect(reg.Claims()), func(c registry.Claim) bool {
					peer, _ := registry.ParsePeerURL(c.PeerInitURL)
					return !matches(peer) && !matches(registry.Endpoint{Host: c.IP, Port: fmt.Sprint(c.Port)})
				})
				if got := reg.ClaimsAt([]registry.Endpoint{at}); !slices.Equal(got, want) {
					t.Fatalf("claims at %v differ (-want +got):\n%s", at, cmp.Diff(want, got))
				}
			},
		})
	})
}
