package ingest

import (
	"testing"

	"github.com/kvctrl/kvctrl/lmcache"
)

// In a rollout, an engine's successor can register under the same name before the engine stops.
func TestDeregister_LeavesSuccessorRegistered(t *testing.T) {
	ts := startServer(t, nil)
	for _, m := range []*lmcache.RegisterMsg{
		{InstanceID: "replaced", IP: "127.0.0.1", Port: 1},
		{InstanceID: "replaced", IP: "127.0.0.2", Port: 1},
		{InstanceID: "stopped", IP: "127.0.0.3", Port: 1},
	} {
		ts.dialReply().call(m)
	}
	events := ts.dialPull()
	events.send(&lmcache.DeRegisterMsg{InstanceID: "replaced", IP: "127.0.0.1", Port: 1})
	events.send(&lmcache.DeRegisterMsg{InstanceID: "stopped", IP: "127.0.0.3", Port: 1})
	eventually(t, "the stopped engine is removed", func() bool { return len(ts.log.Registry().Workers("stopped")) == 0 })
	if workers := ts.log.Registry().Workers("replaced"); len(workers) != 1 {
		t.Errorf("got %v, want the successor", workers)
	}
}
