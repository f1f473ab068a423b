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
		{"", true, ""},
		{"--monitor-ports {}", true, ""}, // LMCache's controller opens its legacy port.
		{"--monitor-ports {} --monitor-port 0", false, ""},
		{"--in-process=false", false, "0.0.0.0:9300"},
		{"--in-process=no --coordinator-port 9301 --monitor-ports pull:1,reply:2", false, "0.0.0.0:9301"},
	} {
		c := mustLoad(t, sources{flags: strings.Fields(test.args)})
		if hasPorts := len(c.PullPorts)+c.ReplyPort+c.HeartbeatPort > 0; hasPorts != test.wantPorts ||
			c.Coordinator.Addr != test.wantAddr {
			t.Errorf("%q: got the ports %v, %d and %d, and MP servers at %q; want worker ports: %t, and %q", test.args,
				c.PullPorts, c.ReplyPort, c.HeartbeatPort, c.Coordinator.Addr, test.wantPorts, test.wantAddr)
		}
	}
}
