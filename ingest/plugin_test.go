package ingest

import (
	"testing"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// An engine that starts during an upgrade is recorded as having the plugin at its first heartbeat at level 9.
func TestServer_RecordsPlugin(t *testing.T) {
	ts := startServer(t, nil)
	m := heartbeatMsg("i")
	m.Plugin = 1
	if ts.server.registration((*lmcache.RegisterMsg)(m), 1).Plugin {
		t.Error("got the plugin flag below level 9, want a record that older replicas can read")
	}
	ts.dialReply().call((*lmcache.RegisterMsg)(m))
	ts.waitApplied()

	ts.log.Commit(t, fsm.EncodeRaiseLevel(registry.Level9))
	ts.dialHeartbeat().call(m)
	eventually(t, "the worker has the plugin", func() bool { return ts.worker("i").Plugin })
}
