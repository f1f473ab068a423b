package ingest

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/clustertime"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestServe_WaitsForClusterTime tests that a replica whose own clock is wrong does not timestamp messages until it has
// cluster time.
func TestServe_WaitsForClusterTime(t *testing.T) {
	clock := clustertime.New(func() time.Time { return time.Now().Add(24 * time.Hour) })
	ts := startServer(t, func(o *Options) { o.Clock = clock })
	ts.dialPull().send(registerMsg("pull"))
	ts.dialReply().sendRequest(registerMsg("reply"))
	registered := func(instance string) bool {
		_, ok := ts.log.Registry().Worker(workerRef(instance))
		return ok
	}
	eventually(t, "both messages have arrived", func() bool {
		return (len(ts.server.pullers[0].sock.Messages()) > 0 || registered("pull")) &&
			(len(ts.server.routers[0].sock.Messages()) > 0 || registered("reply"))
	})

	now := time.Now()
	clock.Adjust([]clustertime.Sample{{At: now, Wall: now, Cluster: now}}, 2, time.Time{})
	for _, instance := range []string{"pull", "reply"} {
		eventually(t, "the worker is registered", func() bool { return registered(instance) })
		w := ts.worker(instance)
		if offset := time.UnixMicro(int64(w.Registered)).Sub(now); offset.Abs() > time.Hour {
			t.Errorf("%s socket: got a timestamp %v from cluster time, want about 0", instance, offset)
		}
	}
}

// TestServe_CommitsWaitingEventsWhenClosedWithoutClusterTime tests that messages that are waiting for cluster time are
// not lost at shutdown.
func TestServe_CommitsWaitingEventsWhenClosedWithoutClusterTime(t *testing.T) {
	ts := startServer(t, func(o *Options) { o.Clock = clustertime.New(time.Now) })
	ts.dialPull().send(registerMsg("i"))
	eventually(t, "the message has arrived", func() bool {
		return len(ts.server.pullers[0].sock.Messages()) > 0 || ts.server.Stats().Pull.Messages > 0
	})
	testutil.Must(t, ts.server.Close())
	if _, ok := ts.log.Registry().Worker(workerRef("i")); !ok {
		t.Error("the worker is unknown after Close, want it registered")
	}
}
