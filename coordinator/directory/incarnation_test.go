package directory

import (
	"fmt"
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

// TestApplyOrdered_IgnoresClocks runs every scenario with several differences between the server's clock and the
// replicas' clocks.
func TestApplyOrdered_IgnoresClocks(t *testing.T) {
	type step struct {
		register         bool // register the server before the batch
		incarnation, seq int64
		revision         int64 // if not 0, the batch declares a capacity
		want             Verdict
		wantUnheard      bool
	}
	first := step{register: true, incarnation: 100, seq: 1, revision: 1, want: Applied}
	for name, steps := range map[string][]step{
		"a delayed report of an unseen older process is stale": {
			first,
			{register: true, incarnation: 103, seq: 1, revision: 1, want: Applied},
			{incarnation: 102, seq: 1, want: Stale},
			{incarnation: 102, seq: 3, want: Stale},
			{incarnation: 103, seq: 2, want: Applied},
		},
		"a process whose clock was set back starts after a registration": {
			first,
			{incarnation: 50, seq: 1, want: Stale},
			{register: true, incarnation: 50, seq: 1, revision: 1, want: Applied},
			{incarnation: 100, seq: 2, want: Stale},
		},
		"a delayed report of the previous process does not use up the registration": {
			first,
			{register: true, incarnation: 100, seq: 2, want: Applied, wantUnheard: true},
			{incarnation: 50, seq: 1, revision: 1, want: Applied},
		},
		"a new declaration shows that the same process has registered again": {
			first,
			{register: true, incarnation: 99, seq: 7, want: Stale, wantUnheard: true},
			{incarnation: 100, seq: 2, revision: 2, want: Applied},
			{incarnation: 99, seq: 1, want: Stale},
		},
		"a lost declaration is not awaited": {
			first,
			{register: true, incarnation: 100, seq: 3, want: Applied},
		},
		"a server that declares nothing is heard with any batch": {
			{register: true, incarnation: 100, seq: 1, want: Applied},
			{register: true, incarnation: 100, seq: 2, want: Applied},
		},
	} {
		for _, skewSeconds := range []int64{-86400, -31, -10, -3, 0, 3, 31, 86400} {
			d := &Directory{}
			for i, s := range steps {
				now := int64(1_760_000_000 + i)
				if s.register {
					registerAt(d, now)
				}
				b := batch(s.incarnation, s.seq)
				b.Sent = registry.Micros((now + skewSeconds) * 1e6)
				if s.revision != 0 {
					capacity(1000, s.revision)(b)
				}
				about := fmt.Sprintf("%s, skew %d s, step %d", name, skewSeconds, i)
				expect(t, about+": verdict", d.ApplyOrdered(b, now), s.want)
				expect(t, about+": unheard", d.Unheard("i1"), s.wantUnheard)
			}
		}
	}
}

func TestAdopt_NeedsTheStateThatTheLeaderSaw(t *testing.T) {
	for name, c := range map[string]struct {
		meanwhile func(*Directory)
		want      bool
	}{
		"nothing has changed":       {func(*Directory) {}, true},
		"the owner has reported":    {func(d *Directory) { d.ApplyOrdered(batch(200, 2), 0) }, false},
		"the server has registered": {func(d *Directory) { registerAt(d, 2) }, false},
		"the server has left":       {func(d *Directory) { d.Deregister("i1", 0, 0) }, false},
	} {
		d := &Directory{}
		registerAt(d, 1)
		d.ApplyOrdered(batch(100, 1), 0)
		d.ApplyOrdered(batch(200, 1), 0)
		stream, _ := d.StreamState("i1")
		adoption := Adoption{Stream: stream.StreamRef, Incarnation: 100, Next: Place{Seq: 9}}
		c.meanwhile(d)
		expect(t, name, d.Adopt(&adoption), c.want)
		expect(t, name+", repeated", d.Adopt(&adoption), false)
		expect(t, name+", next batch applied", d.ApplyOrdered(batch(100, 9), 0) == Applied, c.want)
	}
}
