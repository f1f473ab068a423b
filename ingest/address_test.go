package ingest

import (
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// TestAddress_BelongsToOneProcess registers workers one after the other, and checks who is
// left.
func TestAddress_BelongsToOneProcess(t *testing.T) {
	type process struct {
		instance string
		worker   int64
		ip       string
		port     int64
		sender   string        // where its messages come from; "" if this replica has not heard from it itself
		after    time.Duration // since the one before it
	}
	for name, c := range map[string]struct {
		processes []process
		left      []string
	}{
		"a new name after a restart": {[]process{{"old", 0, "10.0.0.1", 8001, "10.0.0.1", 0},
			{"new", 0, "10.0.0.1", 8001, "10.0.0.1", 0}}, []string{"new"}},
		"another port": {[]process{{"a", 0, "10.0.0.1", 8001, "10.0.0.1", 0},
			{"b", 0, "10.0.0.1", 8002, "10.0.0.1", 0}}, []string{"a", "b"}},
		"another host": {[]process{{"a", 0, "10.0.0.1", 8001, "10.0.0.1", 0},
			{"b", 0, "10.0.0.2", 8001, "10.0.0.2", 0}}, []string{"a", "b"}},
		"through a proxy": {[]process{{"old", 0, "10.0.0.1", 8001, "10.0.0.9", 0},
			{"new", 0, "10.0.0.1", 8001, "10.0.0.9", 0}}, []string{"new"}},
		"the old one used another replica": {[]process{{"old", 0, "10.0.0.1", 8001, "", 0},
			{"new", 0, "10.0.0.1", 8001, "10.0.0.1", 0}}, []string{"new"}},
		"containers of two hosts": {[]process{{"a", 0, "172.17.0.2", 8001, "10.0.0.1", 0},
			{"b", 0, "172.17.0.2", 8001, "10.0.0.2", 0}}, []string{"a", "b"}},
		"containers behind one proxy": {[]process{{"a", 0, "172.17.0.2", 8001, "10.0.0.9", 0},
			{"b", 0, "172.17.0.2", 8001, "10.0.0.9", 0}}, []string{"a", "b"}},
		"containers, each with its replica": {[]process{{"a", 0, "172.17.0.2", 8001, "", 0},
			{"b", 0, "172.17.0.2", 8001, "172.17.0.2", 0}}, []string{"a", "b"}},
		"containers of Podman": {[]process{{"a", 0, "10.88.0.2", 8001, "", 0},
			{"b", 0, "10.88.0.2", 8001, "10.0.0.2", 0}}, []string{"a", "b"}},
		"a container beside this replica": {[]process{{"old", 0, "172.17.0.2", 8001, "172.17.0.2", 0},
			{"new", 0, "172.17.0.2", 8001, "172.17.0.2", 0}}, []string{"new"}},
		"the default network of AWS": {[]process{{"old", 0, "172.31.0.2", 8001, "172.31.0.9", 0},
			{"new", 0, "172.31.0.2", 8001, "172.31.0.9", 0}}, []string{"new"}},
		"a pod behind a Service": {[]process{{"old", 0, "10.244.1.7", 8001, "10.0.0.4", 0},
			{"new", 0, "10.244.1.7", 8001, "10.0.0.4", 0}}, []string{"new"}},
		"IPv6": {[]process{{"old", 0, "fd00::1", 8001, "fd00::1", 0},
			{"new", 0, "fd00::1", 8001, "fd00::1", 0}}, []string{"new"}},
		"IPv6 with brackets": {[]process{{"old", 0, "fd00::1", 8001, "fd00::1", 0},
			{"new", 0, "[fd00::1]", 8001, "fd00::1", 0}}, []string{"new"}},
		"IPv6 of every host, with brackets": {[]process{{"a", 0, "[::1]", 8001, "", 0},
			{"b", 0, "[::1]", 8001, "::1", 0}}, []string{"a", "b"}},
		"a pod with the address of a dead one": {[]process{{"old", 0, "10.0.0.1", 8001, "", 0},
			{"new", 0, "10.0.0.1", 8001, "", time.Hour}}, []string{"new"}},

		"this machine, without a route": {[]process{{"old", 0, "127.0.0.1", 8001, "127.0.0.1", 0},
			{"new", 0, "127.0.0.1", 8001, "127.0.0.1", 0}}, []string{"new"}},
		"two hosts without a route": {[]process{{"a", 0, "127.0.0.1", 8001, "10.0.0.1", 0},
			{"b", 0, "127.0.0.1", 8001, "10.0.0.2", 0}}, []string{"a", "b"}},
		"two hosts without a route, behind a proxy": {[]process{{"a", 0, "127.0.0.1", 8001, "10.0.0.9", 0},
			{"b", 0, "127.0.0.1", 8001, "10.0.0.9", 0}}, []string{"a", "b"}},
		"each beside its own replica": {[]process{{"a", 0, "127.0.0.1", 8001, "", 0},
			{"b", 0, "127.0.0.1", 8001, "127.0.0.1", 0}}, []string{"a", "b"}},
		"unspecified addresses": {[]process{{"a", 0, "0.0.0.0", 8001, "10.0.0.1", 0},
			{"b", 0, "0.0.0.0", 8001, "10.0.0.1", 0}}, []string{"a", "b"}},
		"no command port": {[]process{{"a", 0, "10.0.0.1", 0, "10.0.0.1", 0},
			{"b", 0, "10.0.0.1", 0, "10.0.0.1", 0}}, []string{"a", "b"}},

		"the engine with all its ranks": {[]process{{"old", 0, "h", 8001, "", 0},
			{"old", 1, "h", 8002, "", 0}, {"new", 0, "h", 8001, "", time.Hour}}, []string{"new"}},
		"but not a rank that has started anew": {[]process{{"old", 0, "h", 8001, "", 0},
			{"old", 1, "h", 8002, "", time.Hour}, {"new", 0, "h", 8001, "", time.Second}}, []string{"old", "new"}},
		"ranks that change their ports, one at a time": {[]process{{"a", 0, "h", 8001, "", 0},
			{"a", 1, "h", 8002, "", 0}, {"a", 0, "h", 8002, "", time.Hour}, {"a", 1, "h", 8001, "", 0}},
			[]string{"a", "a"}},
	} {
		t.Run(name, func(t *testing.T) {
			clock := &turned{}
			r := start(t, func(o *Options) { o.Now = clock.now })
			for _, p := range c.processes {
				clock.turn(p.after)
				reg := registration(&lmcache.RegisterMsg{InstanceID: p.instance, WorkerID: p.worker, IP: p.ip,
					Port: p.port}, micros(clock.now()))
				r.s.removeReplaced(reg, p.sender)
				r.s.senders.update(reg.WorkerRef, func(x *sender) { x.address = p.sender })
				must(t, r.s.queue.add(priorityRegistration, 0, func(b *fsm.Batch) int { return b.Register(reg) }, nil))
				r.settled()
			}
			var left []string
			for _, w := range r.log.Registry().Workers("") {
				left = append(left, w.Instance)
			}
			if !slices.Equal(left, c.left) {
				t.Errorf("%q are left, want %q", left, c.left)
			}
		})
	}
}

// TestAddress_TakenOver is the same over sockets: what the former process held is not found
// any more when its successor's registration is answered.
func TestAddress_TakenOver(t *testing.T) {
	r := start(t, nil)
	for _, instance := range []string{"old", "new"} {
		m := registerMsg(instance)
		m.IP, m.Port = "127.0.0.1", 8001
		if ret := r.dealer().ask(m); ret.Type() != "RegisterRetMsg" {
			t.Fatal(ret)
		}
		if held := r.log.Registry().Held(7); held {
			t.Errorf("%s is registered, and the key of its predecessor is held", instance)
		}
		if instance == "old" {
			r.push().parts(opsMsg(instance, registry.CPULocation, 0, 7))
			eventually(t, "the key is known", func() bool { return r.log.Registry().Held(7) })
		}
	}
}
