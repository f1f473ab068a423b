package ingest

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// TestProbes_NoticeEveryDeadEngine tests that 1,000 engines without heartbeats all rank behind a live one within two
// minutes of their death, and that they delay neither the detection of a further death nor a recovery.
//
//test:tier gate
func TestProbes_NoticeEveryDeadEngine(t *testing.T) {
	for name, tt := range map[string]struct {
		dead     probeFunc
		p2pRanks int
	}{
		"closed ports":           {dead: probeRefused},
		"lost machines":          {dead: probeHangs},
		"lost machines with P2P": {dead: probeHangs, p2pRanks: 4},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newProbeFixture(t)
				setAlive := func(prefix string) {
					f.setProbe(func(ctx context.Context, addr string) error {
						if strings.HasPrefix(addr, prefix) {
							return nil
						}
						return tt.dead(ctx, addr)
					})
				}
				setAlive("live")
				f.addEngine("live", tt.p2pRanks, 1)
				for i := range 1000 {
					f.addEngine(fmt.Sprint("dead-", i), tt.p2pRanks, 1, 2)
				}
				f.sendMessagesFor(2*time.Minute, "live")
				f.wantFirstHit("after 1,000 deaths", "live")

				f.addEngine("late", tt.p2pRanks, 1, 2)
				f.wantFirstHit("before a further death", "late")
				f.sendMessagesFor(80*time.Second, "live")
				f.wantFirstHit("after a further death", "live")

				setAlive("late")
				f.sendMessagesFor(3*reprobeInterval, "late")
				f.wantFirstHit("after a recovery", "late")
			})
		})
	}
}

// TestProbes_FirewallDoesNotDemoteActiveEngines tests that an engine that sends messages keeps its rank if a firewall
// refuses all probes.
func TestProbes_FirewallDoesNotDemoteActiveEngines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newProbeFixture(t)
		f.setProbe(probeRefused)
		f.addEngine("active", 1, 1)
		f.addEngine("silent", 1, 1, 2)
		f.sendMessagesFor(2*time.Minute, "active")
		f.wantFirstHit("after two minutes", "active")
	})
}

// addEngine registers an engine whose host name is its ID. If p2pRanks is 0, it has one rank and no P2P port.
func (f *probeFixture) addEngine(instance string, p2pRanks int, keys ...registry.Key) {
	reg, now := f.server.opts.State.Registry(), micros(time.Now())
	for rank := range int64(max(p2pRanks, 1)) {
		w := registry.WorkerRef{Instance: instance, Worker: rank}
		r := registry.Registration{WorkerRef: w, IP: instance, Port: 1 + rank, At: now}
		if p2pRanks > 0 {
			r.PeerInitURL = new(fmt.Sprint(instance, ":", 100+rank))
		}
		reg.Register(r)
		stream := registry.StreamRef{WorkerRef: w, Location: registry.CPULocation}
		reg.ApplyOps(registry.Ops{Stream: stream, Keys: keys, At: now})
	}
}

// sendMessagesFor lets time pass while only one engine sends messages.
func (f *probeFixture) sendMessagesFor(d time.Duration, instance string) {
	reg := f.server.opts.State.Registry()
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(reprobeInterval) {
		report := registry.LivenessReport{At: micros(time.Now())}
		for _, w := range reg.Workers(instance) {
			report.LastSeen = append(report.LastSeen, registry.LastSeen{WorkerRef: w.WorkerRef, Any: report.At})
		}
		reg.ApplyLivenessReport(report)
	}
}

func (f *probeFixture) wantFirstHit(when, want string) {
	f.Helper()
	search := f.server.opts.State.Registry().NewSearch("")
	defer search.Close()
	search.Next(1)
	search.Next(2)
	if got := search.Hits()[0].Instance; got != want {
		f.Errorf("%s: first hit = %q, want %q", when, got, want)
	}
}
