package ingest

import (
	"slices"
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

// An invalid sample must not cost the worker its events.
func TestServer_PassesOnSamples(t *testing.T) {
	samples := make(chan []pluginwire.SampledChunk, 10)
	ts := startServer(t, func(o *Options) {
		o.OnSample = func(_ string, sample []pluginwire.SampledChunk) { samples <- slices.Clone(sample) }
	})
	want, pull := pluginwire.SampledChunk{Key: 7, Tokens: 256}, ts.dialPull()
	for i, sample := range []string{"invalid", want.String()} {
		m := admitMsg("i", "L", int64(i), lmcache.Key(i))
		m.Sample = sample
		pull.send(m)
	}
	eventually(t, "both events have arrived", func() bool { return ts.server.Stats().Admits == 2 })
	if got := <-samples; len(got) != 1 || got[0] != want {
		t.Errorf("got the sample %v, want %v", got, want)
	}
}
