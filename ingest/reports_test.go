package ingest

import (
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

func TestServer_PassesOnReports(t *testing.T) {
	runs := make(chan uint64, 10)
	ts := startServer(t, func(o *Options) {
		o.OnReport = func(_ registry.WorkerRef, r pluginwire.Report) { runs <- r.Run }
	})
	beats := ts.dialHeartbeat()
	m := heartbeatMsg("i")
	// The first comes before the worker is registered. An invalid one must not cost the worker its heartbeat.
	for _, m.Report = range []string{`{"run":1}`, `{"run":`, `{"run":2,"uptime_ms":-1}`, `{"run":3,"later":true}`} {
		wantType(t, beats.call(m), "HeartbeatRetMsg")
		ts.waitApplied()
	}
	ts.dialPull().send(
		&lmcache.DeRegisterMsg{InstanceID: "i", WorkerID: m.WorkerID, IP: m.IP, Port: m.Port, Report: `{"run":4}`})
	eventually(t, "two reports have arrived", func() bool { return len(runs) >= 2 })
	for _, want := range []uint64{3, 4} {
		if got := <-runs; got != want {
			t.Errorf("got the report of run %d, want %d", got, want)
		}
	}
	if got := ts.server.EventConnections(); got != 1 {
		t.Errorf("got %d connections for events, want 1", got)
	}
}
