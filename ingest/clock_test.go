package ingest

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/clustertime"
)

// clockedReplica is a Leader that has a cluster clock, as *cluster.Node does.
type clockedReplica struct {
	onlyReplica
	clock *clustertime.Clock
}

func (r clockedReplica) Clock() *clustertime.Clock { return r.clock }

func TestServe_WaitsForClusterTime(t *testing.T) {
	clock := clustertime.New(func() time.Time { return time.Now().Add(24 * time.Hour) })
	r := start(t, func(o *Options) { o.Leader = clockedReplica{clock: clock} })
	r.push().parts(registerMsg("pull"))
	r.dealer().request(registerMsg("reply"))
	registered := func(instance string) bool {
		_, ok := r.log.Registry().Worker(ref(instance))
		return ok
	}
	eventually(t, "both messages have arrived", func() bool {
		return (len(r.s.pullers[0].sock.Messages()) > 0 || registered("pull")) &&
			(len(r.s.routers[0].sock.Messages()) > 0 || registered("reply"))
	})

	now := time.Now()
	clock.Adjust([]clustertime.Sample{{At: now, Wall: now, Cluster: now}}, 2, time.Time{})
	for _, instance := range []string{"pull", "reply"} {
		eventually(t, "the worker is registered", func() bool { return registered(instance) })
		w, _ := r.log.Registry().Worker(ref(instance))
		if offset := time.UnixMicro(int64(w.Registered)).Sub(now); offset.Abs() > time.Hour {
			t.Errorf("%s socket: the registration is %v ahead of cluster time", instance, offset)
		}
	}
}

func TestServe_CommitsWaitingEventsWhenClosedWithoutClusterTime(t *testing.T) {
	r := start(t, func(o *Options) { o.Leader = clockedReplica{clock: clustertime.New(time.Now)} })
	r.push().parts(registerMsg("i"))
	eventually(t, "the message has arrived", func() bool {
		return len(r.s.pullers[0].sock.Messages()) > 0 || r.s.Stats().Pull.Messages > 0
	})
	must(t, r.s.Close())
	if _, ok := r.log.Registry().Worker(ref("i")); !ok {
		t.Error("the registration was lost")
	}
}
