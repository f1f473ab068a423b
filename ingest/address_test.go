package ingest

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// process is a worker process that registers.
type process struct {
	instance string
	worker   int64
	ip       string // the address that it reports
	port     int64
	sender   string        // the source address of its connection, or otherReplica
	after    time.Duration // the time since the previous registration
}

// otherReplica is the sender of a process that has registered with another replica.
const otherReplica = ""

// addressCase is a sequence of registrations and its outcome.
type addressCase struct {
	processes []process
	want      []string // the instances of the remaining workers
}

// hostAddressCases have workers with the address of a host, a container or a pod.
var hostAddressCases = map[string]addressCase{
	"a new name after a restart": {processes: []process{
		{instance: "old", ip: "10.0.0.1", port: 8001, sender: "10.0.0.1"},
		{instance: "new", ip: "10.0.0.1", port: 8001, sender: "10.0.0.1"},
	}, want: []string{"new"}},
	"another port": {processes: []process{
		{instance: "a", ip: "10.0.0.1", port: 8001, sender: "10.0.0.1"},
		{instance: "b", ip: "10.0.0.1", port: 8002, sender: "10.0.0.1"},
	}, want: []string{"a", "b"}},
	"another host": {processes: []process{
		{instance: "a", ip: "10.0.0.1", port: 8001, sender: "10.0.0.1"},
		{instance: "b", ip: "10.0.0.2", port: 8001, sender: "10.0.0.2"},
	}, want: []string{"a", "b"}},
	"through a proxy": {processes: []process{
		{instance: "old", ip: "10.0.0.1", port: 8001, sender: "10.0.0.9"},
		{instance: "new", ip: "10.0.0.1", port: 8001, sender: "10.0.0.9"},
	}, want: []string{"new"}},
	"the old one used another replica": {processes: []process{
		{instance: "old", ip: "10.0.0.1", port: 8001, sender: otherReplica},
		{instance: "new", ip: "10.0.0.1", port: 8001, sender: "10.0.0.1"},
	}, want: []string{"new"}},
	"containers of two hosts": {processes: []process{
		{instance: "a", ip: "172.17.0.2", port: 8001, sender: "10.0.0.1"},
		{instance: "b", ip: "172.17.0.2", port: 8001, sender: "10.0.0.2"},
	}, want: []string{"a", "b"}},
	"containers behind one proxy": {processes: []process{
		{instance: "a", ip: "172.17.0.2", port: 8001, sender: "10.0.0.9"},
		{instance: "b", ip: "172.17.0.2", port: 8001, sender: "10.0.0.9"},
	}, want: []string{"a", "b"}},
	"containers, each with its replica": {processes: []process{
		{instance: "a", ip: "172.17.0.2", port: 8001, sender: otherReplica},
		{instance: "b", ip: "172.17.0.2", port: 8001, sender: "172.17.0.2"},
	}, want: []string{"a", "b"}},
	"containers of Podman": {processes: []process{
		{instance: "a", ip: "10.88.0.2", port: 8001, sender: otherReplica},
		{instance: "b", ip: "10.88.0.2", port: 8001, sender: "10.0.0.2"},
	}, want: []string{"a", "b"}},
	"a container on this replica's host": {processes: []process{
		{instance: "old", ip: "172.17.0.2", port: 8001, sender: "172.17.0.2"},
		{instance: "new", ip: "172.17.0.2", port: 8001, sender: "172.17.0.2"},
	}, want: []string{"new"}},
	"the default network of AWS": {processes: []process{
		{instance: "old", ip: "172.31.0.2", port: 8001, sender: "172.31.0.9"},
		{instance: "new", ip: "172.31.0.2", port: 8001, sender: "172.31.0.9"},
	}, want: []string{"new"}},
	"a pod behind a Service": {processes: []process{
		{instance: "old", ip: "10.244.1.7", port: 8001, sender: "10.0.0.4"},
		{instance: "new", ip: "10.244.1.7", port: 8001, sender: "10.0.0.4"},
	}, want: []string{"new"}},
	"IPv6": {processes: []process{
		{instance: "old", ip: "fd00::1", port: 8001, sender: "fd00::1"},
		{instance: "new", ip: "fd00::1", port: 8001, sender: "fd00::1"},
	}, want: []string{"new"}},
	"IPv6 with brackets": {processes: []process{
		{instance: "old", ip: "fd00::1", port: 8001, sender: "fd00::1"},
		{instance: "new", ip: "[fd00::1]", port: 8001, sender: "fd00::1"},
	}, want: []string{"new"}},
	"IPv6 loopback with brackets": {processes: []process{
		{instance: "a", ip: "[::1]", port: 8001, sender: otherReplica},
		{instance: "b", ip: "[::1]", port: 8001, sender: "::1"},
	}, want: []string{"a", "b"}},
	"a pod with the address of a dead one": {processes: []process{
		{instance: "old", ip: "10.0.0.1", port: 8001, sender: otherReplica},
		{instance: "new", ip: "10.0.0.1", port: 8001, sender: otherReplica, after: time.Hour},
	}, want: []string{"new"}},
}

// localAddressCases have workers with a loopback or incomplete address.
var localAddressCases = map[string]addressCase{
	"this machine, without a route": {processes: []process{
		{instance: "old", ip: "127.0.0.1", port: 8001, sender: "127.0.0.1"},
		{instance: "new", ip: "127.0.0.1", port: 8001, sender: "127.0.0.1"},
	}, want: []string{"new"}},
	"two hosts without a route": {processes: []process{
		{instance: "a", ip: "127.0.0.1", port: 8001, sender: "10.0.0.1"},
		{instance: "b", ip: "127.0.0.1", port: 8001, sender: "10.0.0.2"},
	}, want: []string{"a", "b"}},
	"two hosts without a route, behind a proxy": {processes: []process{
		{instance: "a", ip: "127.0.0.1", port: 8001, sender: "10.0.0.9"},
		{instance: "b", ip: "127.0.0.1", port: 8001, sender: "10.0.0.9"},
	}, want: []string{"a", "b"}},
	"loopback, on the hosts of two replicas": {processes: []process{
		{instance: "a", ip: "127.0.0.1", port: 8001, sender: otherReplica},
		{instance: "b", ip: "127.0.0.1", port: 8001, sender: "127.0.0.1"},
	}, want: []string{"a", "b"}},
	"unspecified addresses": {processes: []process{
		{instance: "a", ip: "0.0.0.0", port: 8001, sender: "10.0.0.1"},
		{instance: "b", ip: "0.0.0.0", port: 8001, sender: "10.0.0.1"},
	}, want: []string{"a", "b"}},
	"no command port": {processes: []process{
		{instance: "a", ip: "10.0.0.1", port: 0, sender: "10.0.0.1"},
		{instance: "b", ip: "10.0.0.1", port: 0, sender: "10.0.0.1"},
	}, want: []string{"a", "b"}},
}

// multiRankCases have engines with two ranks.
var multiRankCases = map[string]addressCase{
	"all ranks of the old engine are removed": {processes: []process{
		{instance: "old", worker: 0, ip: "h", port: 8001, sender: otherReplica},
		{instance: "old", worker: 1, ip: "h", port: 8002, sender: otherReplica},
		{instance: "new", worker: 0, ip: "h", port: 8001, sender: otherReplica, after: time.Hour},
	}, want: []string{"new"}},
	"a rank that has just restarted is kept": {processes: []process{
		{instance: "old", worker: 0, ip: "h", port: 8001, sender: otherReplica},
		{instance: "old", worker: 1, ip: "h", port: 8002, sender: otherReplica, after: time.Hour},
		{instance: "new", worker: 0, ip: "h", port: 8001, sender: otherReplica, after: time.Second},
	}, want: []string{"old", "new"}},
	"ranks that change their ports, one at a time": {processes: []process{
		{instance: "a", worker: 0, ip: "h", port: 8001, sender: otherReplica},
		{instance: "a", worker: 1, ip: "h", port: 8002, sender: otherReplica},
		{instance: "a", worker: 0, ip: "h", port: 8002, sender: otherReplica, after: time.Hour},
		{instance: "a", worker: 1, ip: "h", port: 8001, sender: otherReplica},
	}, want: []string{"a", "a"}},
}

// TestRegister_RemovesPreviousOwnerOfAddress tests that a registration removes the worker that had the same address.
// Loopback and container addresses exist on many machines, so they count as the same only if both workers connected
// from that address to this replica.
func TestRegister_RemovesPreviousOwnerOfAddress(t *testing.T) {
	cases := maps.Clone(hostAddressCases)
	maps.Copy(cases, localAddressCases)
	maps.Copy(cases, multiRankCases)
	for name, tt := range cases {
		t.Run(name, func(t *testing.T) {
			clock := &fakeClock{}
			ts := startServer(t, func(o *Options) { o.Now = clock.now })
			for _, p := range tt.processes {
				clock.advance(p.after)
				reg := ts.server.registration(&lmcache.RegisterMsg{InstanceID: p.instance, WorkerID: p.worker, IP: p.ip,
					Port: p.port}, micros(clock.now()))
				ts.server.removeReplaced(reg, p.sender)
				ts.server.senders.update(reg.WorkerRef, func(x *sender) { x.address = p.sender })
				testutil.Must(t, ts.server.queue.add(priorityRegistration, 0, func(b *fsm.Batch) int {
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
	const key = 7
	ts := startServer(t, nil)
	for _, instance := range []string{"old", "new"} {
		m := registerMsg(instance)
		m.IP = "127.0.0.1"
		m.Port = 8001
		wantType(t, ts.dialReply().call(m), "RegisterRetMsg")
		if held := ts.log.Registry().Held(key); held {
			t.Errorf("after %s registered: Held(%d) = true, want false", instance, key)
		}
		if instance == "old" {
			ts.dialPull().send(admitMsg(instance, registry.CPULocation, 0, key))
			eventually(t, "the key is known", func() bool { return ts.log.Registry().Held(key) })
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
		{
			name: "one network",
			own:  "10.0.0.3", worker: "10.0.0.9", from: "10.0.0.9", local: "10.0.0.3",
			want: "10.0.0.3",
		},
		{
			name: "no default route",
			own:  noDefaultRoute, worker: "10.0.0.9", from: "10.0.0.9", local: "10.0.0.3",
			want: "10.0.0.3",
		},
		{
			name: "no default route on either side",
			own:  noDefaultRoute, worker: noDefaultRoute, from: "10.0.0.9", local: "10.0.0.3",
			want: "10.0.0.3",
		},
		{
			name: "workers on a second network",
			own:  "192.0.2.3", worker: "10.0.0.9", from: "10.0.0.9", local: "10.0.0.3",
			want: "10.0.0.3",
		},
		{
			name: "proxy on a second network",
			own:  "192.0.2.3", worker: "192.0.2.9", from: "10.0.0.5", local: "10.0.0.3",
			want: "192.0.2.3",
		},
		{
			name: "proxy on this machine",
			own:  "10.0.0.3", worker: "10.0.0.9", from: "127.0.0.1", local: "127.0.0.1",
			want: "10.0.0.3",
		},
		{
			name: "worker on this machine",
			own:  "10.0.0.3", worker: "10.0.0.3", from: "10.0.0.3", local: "10.0.0.3",
			want: "127.0.0.1",
		},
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
		{name: "all interfaces", bind: "0.0.0.0", worker: "10.0.0.9", want: "10.0.0.7:8082"},
		{name: "all interfaces, star", bind: "*", worker: "10.0.0.9", want: "10.0.0.7:8082"},
		{name: "all interfaces, empty", worker: "10.0.0.9", want: "10.0.0.7:8082"},
		{name: "all interfaces, worker on this machine", bind: "0.0.0.0", worker: own, want: "127.0.0.1:8082"},
		{name: "bound to one address", bind: "127.0.0.1", worker: "10.0.0.9", want: "127.0.0.1:8082"},
		{name: "bound to one address, worker on this machine", bind: "10.0.0.7", worker: own, want: "10.0.0.7:8082"},
		{name: "bound to a name", bind: "controller.local", worker: "10.0.0.9", want: "controller.local:8082"},
		{name: "advertised", advertise: "kvctrl.svc", bind: "0.0.0.0", worker: own, want: "kvctrl.svc:8082"},
		{name: "advertised before a bind address",
			advertise: "kvctrl.svc", bind: "10.0.0.7", worker: own, want: "kvctrl.svc:8082"},
		{name: "advertised with a port",
			advertise: "kvctrl.svc:18082", bind: "0.0.0.0", worker: own, want: "kvctrl.svc:18082"},
		{name: "advertised with a port, IPv6",
			advertise: "[fd00::1]:18082", bind: "0.0.0.0", worker: own, want: "[fd00::1]:18082"},
		{name: "IPv6", bind: "fd00::1", worker: "fd00::2", want: "[fd00::1]:8082"},
		{name: "IPv6 in brackets", advertise: "[fd00::1]", bind: "*", want: "[fd00::1]:8082"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if got := heartbeatURL(tt.advertise, tt.bind, own, tt.worker, 8082); got != tt.want {
				t.Errorf("got %s, want %s", got, tt.want)
			}
		})
	}
}
