package ingest

import (
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// In a rollout, an engine's successor can register under the same name before the engine stops. Without the plugin, the
// address in a deregistration is ignored, as in LMCache.
func TestDeregister_LeavesSuccessorRegistered(t *testing.T) {
	ts := startServer(t, nil)
	for _, m := range []*lmcache.RegisterMsg{
		{InstanceID: "replaced", IP: "127.0.0.1", Port: 1, Plugin: 1},
		{InstanceID: "replaced", IP: "127.0.0.2", Port: 1, Plugin: 1},
		{InstanceID: "stopped", IP: "127.0.0.3", Port: 1, Plugin: 1},
		{InstanceID: "unmodified", IP: "127.0.0.4", Port: 1},
	} {
		ts.dialReply().call(m)
	}
	events := ts.dialPull()
	events.send(&lmcache.DeRegisterMsg{InstanceID: "replaced", IP: "127.0.0.1", Port: 1})
	events.send(&lmcache.DeRegisterMsg{InstanceID: "stopped", IP: "127.0.0.3", Port: 1})
	events.send(&lmcache.DeRegisterMsg{InstanceID: "unmodified", IP: "x", Port: 1})
	eventually(t, "the last is removed", func() bool { return len(ts.log.Registry().Workers("unmodified")) == 0 })
	if workers := ts.log.Registry().Workers(""); len(workers) != 1 || workers[0].IP != "127.0.0.2" {
		t.Errorf("got %v, want only the successor", workers)
	}
}
