package ingest

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// TestRegister_RemovesPreviousOwnerOfAddress tests that a registration removes the worker that had the same address.
// Loopback and container addresses exist on many machines, so they count as the same only if both workers connected
// from that address to this replica.
func TestRegister_RemovesPreviousOwnerOfAddress(t *testing.T) {
	type process struct {
		instance string
		worker   int64
		ip       string
		port     int64
		sender   string        // the source address of its connection; "" if it used another replica
		after    time.Duration // the time since the previous registration
	}
	for name, tt := range map[string]struct {
		processes []process
		want      []string // the instances of the remaining workers
	}{
		"a new name after a restart": {[]process{
			{"old", 0, "10.0.0.1", 8001, "10.0.0.1", 0},
			{"new", 0, "10.0.0.1", 8001, "10.0.0.1", 0},
		}, []string{"new"}},
		"another port": {[]process{
			{"a", 0, "10.0.0.1", 8001, "10.0.0.1", 0},
			{"b", 0, "10.0.0.1", 8002, "10.0.0.1", 0},
		}, []string{"a", "b"}},
		"another host": {[]process{
			{"a", 0, "10.0.0.1", 8001, "10.0.0.1", 0},
			{"b", 0, "10.0.0.2", 8001, "10.0.0.2", 0},
		}, []string{"a", "b"}},
		"through a proxy": {[]process{
			{"old", 0, "10.0.0.1", 8001, "10.0.0.9", 0},
			{"new", 0, "10.0.0.1", 8001, "10.0.0.9", 0},
		}, []string{"new"}},
		"the old one used another replica": {[]process{
			{"old", 0, "10.0.0.1", 8001, "", 0},
			{"new", 0, "10.0.0.1", 8001, "10.0.0.1", 0},
		}, []string{"new"}},
		"containers of two hosts": {[]process{
			{"a", 0, "172.17.0.2", 8001, "10.0.0.1", 0},
			{"b", 0, "172.17.0.2", 8001, "10.0.0.2", 0},
		}, []string{"a", "b"}},
		"containers behind one proxy": {[]process{
			{"a", 0, "172.17.0.2", 8001, "10.0.0.9", 0},
			{"b", 0, "172.17.0.2", 8001, "10.0.0.9", 0},
		}, []string{"a", "b"}},
		"containers, each with its replica": {[]process{
			{"a", 0, "172.17.0.2", 8001, "", 0},
			{"b", 0, "172.17.0.2", 8001, "172.17.0.2", 0},
		}, []string{"a", "b"}},
		"containers of Podman": {[]process{
			{"a", 0, "10.88.0.2", 8001, "", 0},
			{"b", 0, "10.88.0.2", 8001, "10.0.0.2", 0},
		}, []string{"a", "b"}},
		"a container on this replica's host": {[]process{
			{"old", 0, "172.17.0.2", 8001, "172.17.0.2", 0},
			{"new", 0, "172.17.0.2", 8001, "172.17.0.2", 0},
		}, []string{"new"}},
		"the default network of AWS": {[]process{
			{"old", 0, "172.31.0.2", 8001, "172.31.0.9", 0},
			{"new", 0, "172.31.0.2", 8001, "172.31.0.9", 0},
		}, []string{"new"}},
		"a pod behind a Service": {[]process{
			{"old", 0, "10.244.1.7", 8001, "10.0.0.4", 0},
			{"new", 0, "10.244.1.7", 8001, "10.0.0.4", 0},
		}, []string{"new"}},
		"IPv6": {[]process{
			{"old", 0, "fd00::1", 8001, "fd00::1", 0},
			{"new", 0, "fd00::1", 8001, "fd00::1", 0},
		}, []string{"new"}},
		"IPv6 with brackets": {[]process{
			{"old", 0, "fd00::1", 8001, "fd00::1", 0},
			{"new", 0, "[fd00::1]", 8001, "fd00::1", 0},
		}, []string{"new"}},
		"IPv6 loopback with brackets": {[]process{
			{"a", 0, "[::1]", 8001, "", 0},
			{"b", 0, "[::1]", 8001, "::1", 0},
		}, []string{"a", "b"}},
		"a pod with the address of a dead one": {[]process{
			{"old", 0, "10.0.0.1", 8001, "", 0},
			{"new", 0, "10.0.0.1", 8001, "", time.Hour},
		}, []string{"new"}},

		"this machine, without a route": {[]process{
			{"old", 0, "127.0.0.1", 8001, "127.0.0.1", 0},
			{"new", 0, "127.0.0.1", 8001, "127.0.0.1", 0},
		}, []string{"new"}},
		"two hosts without a route": {[]process{
			{"a", 0, "127.0.0.1", 8001, "10.0.0.1", 0},
			{"b", 0, "127.0.0.1", 8001, "10.0.0.2", 0},
		}, []string{"a", "b"}},
		"two hosts without a route, behind a proxy": {[]process{
			{"a", 0, "127.0.0.1", 8001, "10.0.0.9", 0},
			{"b", 0, "127.0.0.1", 8001, "10.0.0.9", 0},
		}, []string{"a", "b"}},
		"loopback, on the hosts of two replicas": {[]process{
			{"a", 0, "127.0.0.1", 8001, "", 0},
			{"b", 0, "127.0.0.1", 8001, "127.0.0.1", 0},
		}, []string{"a", "b"}},
		"unspecified addresses": {[]process{
			{"a", 0, "0.0.0.0", 8001, "10.0.0.1", 0},
			{"b", 0, "0.0.0.0", 8001, "10.0.0.1", 0},
		}, []string{"a", "b"}},
		"no command port": {[]process{
			{"a", 0, "10.0.0.1", 0, "10.0.0.1", 0},
			{"b", 0, "10.0.0.1", 0, "10.0.0.1", 0},
		}, []string{"a", "b"}},

		"all ranks of the old engine are removed": {[]process{
			{"old", 0, "h", 8001, "", 0},
			{"old", 1, "h", 8002, "", 0},
			{"new", 0, "h", 8001, "", time.Hour},
		}, []string{"new"}},
		"a rank that has just restarted is kept": {[]process{
			{"old", 0, "h", 8001, "", 0},
			{"old", 1, "h", 8002, "", time.Hour},
			{"new", 0, "h", 8001, "", time.Second},
		}, []string{"old", "new"}},
		"ranks that change their ports, one at a time": {[]process{
			{"a", 0, "h", 8001, "", 0},
			{"a", 1, "h", 8002, "", 0},
			{"a", 0, "h", 8002, "", time.Hour},
			{"a", 1, "h", 8001, "", 0},
		}, []string{"a", "a"}},
	} {
		t.Run(name, func(t *testing.T) {
			clock := &fakeClock{}
			ts := startServer(t, func(o *Options) { o.Now = clock.now })
			for _, p := range tt.processes {
				clock.advance(p.after)
				reg := ts.server.registration(&lmcache.RegisterMsg{InstanceID: p.instance, WorkerID: p.worker, IP: p.ip,
					Port: p.port}, micros(clock.now()))
				ts.server.removeReplaced(reg, p.sender)
				ts.server.senders.update(reg.WorkerRef, func(x *sender) { x.address = p.sender })
				must(t, ts.server.queue.add(priorityRegistration, 0, func(b *fsm.Batch) int {
					return b.Register(reg)
				}, nil))
				ts.waitApplied()
			}
			var got []string
			for _, w := range ts.log.Registry().Workers("") {
				got = append(got, w.Instance)
			}
			if !slices.Equal(got, tt.want) {
				t.Errorf("remaining workers = %q, want %q", got, tt.want)
			}
		})
	}
}

// TestRegister_RemovesPreviousOwnerBeforeResponding tests that the keys of an address's previous owner are gone by the
// time that the new worker gets its response.
func TestRegister_RemovesPreviousOwnerBeforeResponding(t *testing.T) {
	ts := startServer(t, nil)
	for _, instance := range []string{"old", "new"} {
		m := registerMsg(instance)
		m.IP, m.Port = "127.0.0.1", 8001
		wantType(t, ts.dialReply().call(m), "RegisterRetMsg")
		if held := ts.log.Registry().Held(7); held {
			t.Errorf("after %s registered: Held(7) = true, want false", instance)
		}
		if instance == "old" {
			ts.dialPull().send(admitMsg(instance, registry.CPULocation, 0, 7))
			eventually(t, "the key is known", func() bool { return ts.log.Registry().Held(7) })
		}
	}
}

// TestRegister_HeartbeatAddressIsReachableByTheWorker tests that a server that listens on all interfaces advertises an
// address that the worker can reach. Without heartbeats, a worker is never asked to sync.
func TestRegister_HeartbeatAddressIsReachableByTheWorker(t *testing.T) {
	const noDefaultRoute = "127.0.0.1"
	for _, tt := range []struct {
		name        string
		own, worker string // the addresses that the server and the worker have detected for themselves
		from, local string // the source and destination of the connection
		want        string
	}{
		{"one network", "10.0.0.3", "10.0.0.9", "10.0.0.9", "10.0.0.3", "10.0.0.3"},
		{"no default route", noDefaultRoute, "10.0.0.9", "10.0.0.9", "10.0.0.3", "10.0.0.3"},
		{"no default route on either side", noDefaultRoute, noDefaultRoute, "10.0.0.9", "10.0.0.3", "10.0.0.3"},
		{"workers on a second network", "192.0.2.3", "10.0.0.9", "10.0.0.9", "10.0.0.3", "10.0.0.3"},
		{"proxy on a second network", "192.0.2.3", "192.0.2.9", "10.0.0.5", "10.0.0.3", "192.0.2.3"},
		{"proxy on this machine", "10.0.0.3", "10.0.0.9", "127.0.0.1", "127.0.0.1", "10.0.0.3"},
		{"worker on this machine", "10.0.0.3", "10.0.0.3", "10.0.0.3", "10.0.0.3", "127.0.0.1"},
	} {
		ts := startServer(t, nil, func(s *Server) { s.opts.Host, s.ownIP = "0.0.0.0", tt.own })
		m := registerMsg("i")
		m.IP = tt.worker
		resp := ts.server.register(m, origin{address: tt.from, local: tt.local})(t.Context()).(*lmcache.RegisterRetMsg)
		if got, want := resp.ExtraConfig[0].Value, fmt.Sprint(tt.want, ":", ts.server.Ports().Heartbeat); got != want {
			t.Errorf("%s: got heartbeat_url %s, want %s", tt.name, got, want)
		}
	}
}

// TestHeartbeatURL tests that the heartbeat URL prefers the advertised host, then the bind address, and then the
// server's own address.
func TestHeartbeatURL(t *testing.T) {
	const own = "10.0.0.7"
	for _, tt := range []struct {
		name, advertise, bind, worker, want string
	}{
		{"all interfaces", "", "0.0.0.0", "10.0.0.9", "10.0.0.7:8082"},
		{"all interfaces, star", "", "*", "10.0.0.9", "10.0.0.7:8082"},
		{"all interfaces, empty", "", "", "10.0.0.9", "10.0.0.7:8082"},
		{"all interfaces, worker on this machine", "", "0.0.0.0", own, "127.0.0.1:8082"},
		{"bound to one address", "", "127.0.0.1", "10.0.0.9", "127.0.0.1:8082"},
		{"bound to one address, worker on this machine", "", "10.0.0.7", own, "10.0.0.7:8082"},
		{"bound to a name", "", "controller.local", "10.0.0.9", "controller.local:8082"},
		{"advertised", "kvctrl.svc", "0.0.0.0", own, "kvctrl.svc:8082"},
		{"advertised before a bind address", "kvctrl.svc", "10.0.0.7", own, "kvctrl.svc:8082"},
		{"advertised with a port", "kvctrl.svc:18082", "0.0.0.0", own, "kvctrl.svc:18082"},
		{"advertised with a port, IPv6", "[fd00::1]:18082", "0.0.0.0", own, "[fd00::1]:18082"},
		{"IPv6", "", "fd00::1", "fd00::2", "[fd00::1]:8082"},
		{"IPv6 in brackets", "[fd00::1]", "*", "", "[fd00::1]:8082"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if got := heartbeatURL(tt.advertise, tt.bind, own, tt.worker, 8082); got != tt.want {
				t.Errorf("got %s, want %s", got, tt.want)
			}
		})
	}
}
