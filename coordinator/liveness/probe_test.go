package liveness

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// probeByName succeeds for servers whose ID starts with "healthy", and hangs for those that start with "frozen".
func probeByName(ctx context.Context, server directory.Server) bool {
	if strings.HasPrefix(server.ID, "frozen") {
		<-ctx.Done()
	}
	return strings.HasPrefix(server.ID, "healthy")
}

func TestProbe_LostNodeExpiresOnlyDeadServers(t *testing.T) {
	for outage := 30 * time.Second; outage <= 80*time.Second; outage += 7 * time.Second {
		for _, leaderIsLost := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				f := newProbingFleet(t, probeByName)
				f.elect(f.nodes[0])
				healthy := f.register("healthy")
				f.sendHeartbeats(f.nodes[1], "healthy", healthy, time.Minute)
				f.register("crashed")
				f.register("frozen")
				if leaderIsLost {
					f.elect(f.nodes[2])
				}
				time.Sleep(outage)
				if outage > maxExpiryDelay+check+probeTimeout {
					f.wantServers(fmt.Sprint("after ", outage), "healthy")
				}
				f.sendHeartbeats(f.nodes[2], "healthy", healthy, 10*time.Minute)
				f.wantServers(fmt.Sprint("after an outage of ", outage), "healthy")
			})
		}
	}
}

func TestProbe_DoesNotKeepASilentServerForever(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newProbingFleet(t, probeByName)
		f.register("healthy")
		f.elect(f.nodes[0])
		time.Sleep(maxSilenceFactor * timeout)
		f.wantServers("at the limit", "healthy")
		if !f.nodes[1].directory.SuspectOrDraining("healthy") {
			t.Error("the silent server is not suspect")
		}
		time.Sleep(maxExpiryDelay - timeout)
		f.wantServers("after the limit")
	})
}

func TestProbe_HeartbeatDuringAFailedProbeKeepsTheServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var f *fleet
		f = newProbingFleet(t, func(ctx context.Context, server directory.Server) bool {
			f.nodes[1].RecordHeartbeat(server.ID, server.RegistrationID)
			return probeByName(ctx, server)
		})
		f.register("frozen")
		f.elect(f.nodes[0])
		time.Sleep(10 * time.Minute)
		f.wantServers("after several probes", "frozen")
	})
}

func TestProbe_ManyFrozenServersDoNotExpireAHealthyOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var inFlight atomic.Int32
		f := newProbingFleet(t, func(ctx context.Context, server directory.Server) bool {
			if inFlight.Add(1) > maxProbesInFlight {
				t.Error("too many concurrent probes")
			}
			defer inFlight.Add(-1)
			return probeByName(ctx, server)
		})
		for i := range 3 * maxProbesInFlight {
			f.register(fmt.Sprint("frozen-", i))
		}
		f.register("healthy")
		f.elect(f.nodes[0])
		time.Sleep(maxSilenceFactor*timeout - check)
		f.wantServers("before the limit", "healthy")
	})
}
