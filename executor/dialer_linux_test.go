package executor

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// A command for a lost machine does not wait for its deadline, whether its address is a name or a literal.
func TestDo_LostMachine(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Options{Deadline: time.Hour})
	var commands []Command
	for _, host := range []string{"127.0.0.1", "localhost"} {
		port := freePort(t)
		testutil.BlackHole(t, int(port))
		f.registerAt(host, host, port)
		commands = append(commands, f.detach(clearOf(host)))
	}
	for _, c := range commands {
		f.wantFailure(c, registry.EventFailed, CauseUnreachable, "nothing was sent")
	}
}
