package reports

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

// served returns ten requests of 100 tokens, with these percentages. The caches are full, so they always evict.
func served(hit, evicted, cleared uint64) pluginwire.Usage {
	return pluginwire.Usage{Requests: 10, LMCache: 10 * hit, Computed: 10 * (100 - hit), Evicted: 10 * evicted,
		Cleared: 10 * cleared, Evictions: 10, EvictionAgeMs: 100_000}
}

func TestDrop_NamesTheLikelyCause(t *testing.T) {
	normal, low := served(75, 2, 0), served(35, 2, 0)
	for _, tt := range []struct {
		name string
		// change runs after ten normal minutes of both engines.
		change func(c *testCluster, a, b *testEngine)
		want   *hitrate.Drop
	}{
		{name: "steady", change: func(c *testCluster, a, b *testEngine) { c.run(time.Hour, normal, a, b) }},
		{name: "idle", change: func(c *testCluster, a, b *testEngine) {
			c.run(10*time.Minute, pluginwire.Usage{}, a, b)
		}},
		{name: "small fall", change: func(c *testCluster, a, b *testEngine) {
			c.run(10*time.Minute, served(67, 10, 0), a, b)
		}},
		{name: "recovered", change: func(c *testCluster, a, b *testEngine) {
			c.run(10*time.Minute, low, a, b)
			c.run(5*time.Minute, normal, a, b)
		}},
		{name: "low for over an hour", change: func(c *testCluster, a, b *testEngine) {
			c.run(70*time.Minute, low, a, b)
		}},
		{
			name: "evictions",
			change: func(c *testCluster, a, b *testEngine) {
				c.run(time.Minute, served(35, 40, 0), a, b)
				c.run(2*time.Minute, served(35, 40, 0), b)
			},
			want: &hitrate.Drop{Cause: hitrate.Evictions, Caches: []string{"b", "a"}},
		},
		{
			name:   "clears",
			change: func(c *testCluster, a, _ *testEngine) { c.run(5*time.Minute, served(35, 2, 35), a) },
			want:   &hitrate.Drop{Cause: hitrate.Clears, Caches: []string{"a"}},
		},
		{
			name:   "new prompts",
			change: func(c *testCluster, a, b *testEngine) { c.run(5*time.Minute, low, a, b) },
			want:   &hitrate.Drop{Cause: hitrate.NewPrompts},
		},
		{
			name: "restart",
			change: func(c *testCluster, _, b *testEngine) {
				c.run(4*time.Minute, low, c.startEngine("a"), b)
			},
			want: &hitrate.Drop{Cause: hitrate.Restarts, Caches: []string{"a"}},
		},
		{
			name: "scale-in",
			change: func(c *testCluster, a, b *testEngine) {
				c.reg.Deregister(a.ref, registry.Micros(time.Now().UnixMicro()))
				c.run(4*time.Minute, low, b)
			},
			want: &hitrate.Drop{Cause: hitrate.Restarts, Caches: []string{"a"}},
		},
		{
			name: "new prompts long after a restart",
			change: func(c *testCluster, _, b *testEngine) {
				a := c.startEngine("a")
				c.run(20*time.Minute, served(74, 2, 0), a, b)
				c.run(5*time.Minute, low, a, b)
			},
			want: &hitrate.Drop{Cause: hitrate.NewPrompts},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			withCluster(t, func(t *testing.T, c *testCluster) {
				a, b := c.startEngine("a"), c.startEngine("b")
				c.run(10*time.Minute, normal, a, b)
				tt.change(c, a, b)
				settle()
				switch got := c.replica("n2").Drop(c.reg.Instances()); {
				case got == nil && tt.want == nil:
				case got == nil || tt.want == nil:
					t.Errorf("got %+v, want %+v", got, tt.want)
				case got.Cause != tt.want.Cause || !slices.Equal(got.Caches, tt.want.Caches) || got.From < 0.73:
					t.Errorf("got %+v, want %+v from 75%%", got, tt.want)
				}
			})
		})
	}
}

// The engines of a new fleet have had no cache to lose.
func TestDrop_DoesNotBlameTheFirstStart(t *testing.T) {
	withCluster(t, func(t *testing.T, c *testCluster) {
		a := c.startEngine("a")
		c.run(time.Minute, served(75, 0, 0), a)
		c.run(2*time.Minute, served(5, 0, 0), a)
		if got := c.replica("n1").Drop(c.reg.Instances()); got == nil || got.Cause != hitrate.NewPrompts {
			t.Errorf("got %+v, want a drop because of new prompts", got)
		}
	})
}

// A few requests that each hit wholly or not at all make the rate swing by tens of points.
func TestDrop_IgnoresTheNoiseOfLightTraffic(t *testing.T) {
	for _, requests := range []int{1, 5, 25} { // per minute
		rng := rand.New(rand.NewPCG(1, 0))
		l := newLedger()
		var usage pluginwire.Usage
		const minutes = 24 * 60
		drops := 0
		for minute := range time.Duration(minutes) {
			for range requests {
				hit := 1000 * rng.Uint64N(2)
				usage = usage.Plus(pluginwire.Usage{Requests: 1, LMCache: hit, Computed: 1000 - hit})
			}
			l.advance(minute * time.Minute)
			l.enter(reading{Uptime: l.Now, Usage: countsOf(usage)})
			if l.findDrop(func(string) bool { return true }) != nil {
				drops++
			}
		}
		if drops > minutes/20 {
			t.Errorf("%d requests a minute: got a drop in %d of %d minutes, want under 5%%", requests, drops, minutes)
		}
	}
}
