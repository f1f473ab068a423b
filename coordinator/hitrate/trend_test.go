package hitrate

import (
	"math"
	"testing"
	"time"

	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// Every ten seconds, ten prompts of two chunks go to one server, and ten more to the same or another.
func TestMeter_NamesTheCauseOfADrop(t *testing.T) {
	for _, tt := range []struct {
		name, second   string
		isNewPrompt    bool
		want           figures.Cause // or "" for no drop
		wantRecomputed float64
	}{
		{name: "steady", second: "a"},
		{name: "another server", second: "b", want: figures.Routing, wantRecomputed: 0.5},
		{name: "a new server", second: "new", want: figures.Restarts, wantRecomputed: 0.5},
		{name: "other prompts", second: "b", isNewPrompt: true, want: figures.NewPrompts},
	} {
		withFixture(t, func(t *testing.T, f *fixture) {
			f.start("a", withoutP2P)
			f.start("b", withoutP2P)
			next := span{count: 20}
			serve := func(server string, isHit bool) {
				f.change(server, func(s *fakeServer) { s.lookups += 10 })
				if isHit {
					f.serve(server, 20*chunkSize, 20*chunkSize)
				} else {
					f.serve(server, 20*chunkSize, 0)
					f.compute(server, next)
				}
			}
			run := func(second string, isNewPrompt bool) {
				for range 36 {
					next.first += next.count
					serve("a", false)
					if isNewPrompt {
						next.first += next.count
					}
					serve(second, second == "a")
					time.Sleep(10 * time.Second)
				}
			}
			run("a", false)
			f.elect(1)
			if tt.second == "new" {
				f.start("new", withoutP2P)
			}
			run(tt.second, tt.isNewPrompt)
			got := f.settle()
			var cause figures.Cause
			if got.Drop != nil {
				cause = got.Drop.Cause
			}
			if cause != tt.want || got.Drop != nil && got.Drop.MayBeRouting ||
				math.Abs(*got.Recomputed-tt.wantRecomputed) > 0.03 {
				t.Errorf("%s: got %+v and the recomputed share %v, want %q and %v", tt.name, got.Drop, *got.Recomputed,
					tt.want, tt.wantRecomputed)
			}
		})
	}
}

// The leader is killed at any moment, and returns as a follower.
func TestMeter_TotalsNeverFallOnARestartedLeader(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.start("a", withoutP2P)
		f.settle()
		for step := range 9 {
			leader := f.meters[step%3]
			f.compute("a", span{first: 10 * step, count: 10})
			for before := leader.Report().Total; leader.Report().Total == before; {
				time.Sleep(10 * time.Millisecond)
			}
			exported := leader.Report().Total.Computed
			f.elect(noLeader)
			f.restartReplica(step % 3)
			f.elect((step + 1) % 3)
			if got := f.settle().Total.Computed; got != exported {
				t.Fatalf("step %d: got %d computed tokens after %d", step, got, exported)
			}
		}
	})
}

// The window of the rates, and the tokens per second of each server, depend on the ledger's clock.
func TestMeter_KeepsTimeWhileAReplicaIsSilent(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.start("a", withoutP2P)
		before := f.settle().Activity.Clock
		f.locked(func() { f.silent = "2" })
		time.Sleep(figures.Window)
		got := time.Duration(f.meters[0].Report().Activity.Clock-before) * time.Millisecond
		if (got - figures.Window).Abs() > minRoundLength {
			t.Errorf("the ledger's clock has advanced by %v in %v", got, figures.Window)
		}
	})
}

// A leader of the previous release records no lookups. If the server's whole past counted as recent requests, a few
// lucky ones would pass for a significant peak.
func TestLedger_CountsNoRequestsSinceAReadingThatLacksThem(t *testing.T) {
	l := (&ledger{Servers: map[string]serverReading{
		"a": {Models: byModel{"m": {Prompt: 1e9}}},
	}}).next()
	l.record("a", reading{models: byModel{"m": {Prompt: 1e9 + 1000}}, lookups: 1e6, followsScrape: true})
	l.record("a", reading{models: byModel{"m": {Prompt: 1e9 + 3000}}, lookups: 1e6 + 2, followsScrape: true})
	if got := l.traffic; got.Requests != 2 || got.Prompt != 3000 {
		t.Errorf("got %+v, want 2 requests and 3000 tokens", got)
	}
}
