package settings

import (
	"strings"
	"testing"
)

func TestWorkerPorts_CanAllBeClosed(t *testing.T) {
	for _, test := range []struct {
		args      string
		wantPorts bool
		wantAddr  string // of the port for MP servers
	}{
		{wantPorts: true},
		{args: "--monitor-ports {}", wantPorts: true}, // LMCache's controller opens its legacy port.
		{args: "--monitor-ports {} --monitor-port 0"},
		{args: "--in-process=false", wantAddr: "127.0.0.1:9300"},
		{args: "--in-process=no --coordinator-port 9301 --monitor-ports pull:1,reply:2", wantAddr: "127.0.0.1:9301"},
	} {
		c := mustLoad(t, sources{flags: strings.Fields(test.args)})
		hasPorts := len(c.PullPorts) > 0 || c.ReplyPort > 0 || c.HeartbeatPort > 0
		if hasPorts != test.wantPorts || c.Coordinator.Addr != test.wantAddr {
			t.Errorf("%q: got the ports %v, %d and %d, and MP servers at %q; want worker ports: %t, and %q", test.args,
				c.PullPorts, c.ReplyPort, c.HeartbeatPort, c.Coordinator.Addr, test.wantPorts, test.wantAddr)
		}
	}
}
