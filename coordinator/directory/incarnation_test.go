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
		wantAwaitsReport bool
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
			{register: true, incarnation: 100, seq: 2, want: Applied, wantAwaitsReport: true},
			{incarnation: 50, seq: 1, revision: 1, want: Applied},
		},
		"a new declaration shows that the same process has registered again": {
			first,
			{register: true, incarnation: 99, seq: 7, want: Stale, wantAwaitsReport: true},
			{incarnation: 100, seq: 2, revision: 2, want: Applied},
			{incarnation: 99, seq: 1, want: Stale},
		},
		"a lost declaration is not awaited": {
			first,
			{register: true, incarnation: 100, seq: 3, want: Applied},
		},
		"any batch confirms the registration of a server that declares nothing": {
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
				b := process(s.incarnation).batch(s.seq)
				b.Sent = registry.Micros((now + skewSeconds) * 1e6)
				if s.revision != 0 {
					declaresCapacity(1000, s.revision)(b)
				}
				subject := fmt.Sprintf("%s, skew %d s, step %d", name, skewSeconds, i)
				expectEqual(t, subject+": verdict", d.ApplyOrdered(b, now), s.want)
				expectEqual(t, subject+": AwaitsReport", d.AwaitsReport("i1"), s.wantAwaitsReport)
			}
		}
	}
}

func TestAdopt_NeedsTheStateThatTheLeaderSaw(t *testing.T) {
	for name, test := range map[string]struct {
		meanwhile func(*Directory)
		want      bool
	}{
		"nothing has changed": {meanwhile: func(*Directory) {}, want: true},
		"the owner has reported": {meanwhile: func(d *Directory) {
			d.ApplyOrdered(process(200).batch(2), timeZero)
		}},
		"the server has registered": {meanwhile: func(d *Directory) { registerAt(d, 2) }},
		"the server has deregistered": {meanwhile: func(d *Directory) {
			d.Deregister("i1", anyRegistration, timeZero)
		}},
	} {
		d := &Directory{}
		registerAt(d, 1)
		d.ApplyOrdered(process(100).batch(1), timeZero)
		d.ApplyOrdered(process(200).batch(1), timeZero)
		stream, _ := d.StreamState("i1")
		adoption := Adoption{Stream: stream.StreamRef, Incarnation: 100, Next: StreamPosition{Seq: 9}}
		test.meanwhile(d)
		expectEqual(t, name, d.Adopt(&adoption), test.want)
		expectEqual(t, name+", repeated", d.Adopt(&adoption), false)
		verdict := d.ApplyOrdered(process(100).batch(9), timeZero)
		expectEqual(t, name+", next batch applied", verdict == Applied, test.want)
	}
}
