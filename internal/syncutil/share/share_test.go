package share

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

var testLimits = Limits{Of: "commands", Total: 64, PerMember: 16, PerPair: 8}

// fill takes single units until the pool refuses one.
func fill(p *Pool, t Target) (taken int64, refusal error) {
	for ; ; taken++ {
		if err := p.Take(t, 1); err != nil {
			return taken, err
		}
	}
}

func TestPool_Shares(t *testing.T) {
	type step struct {
		target  Target
		want    int64
		refusal string
	}
	for name, steps := range map[string][]step{
		"each member leaves room": {
			{Target{"a", ""}, 16, `"a"`}, {Target{"b", ""}, 12, `"b"`}, {Target{"c", ""}, 9, `"c"`},
		},
		"a pair leaves room for its members": {
			{Target{"a", "hung"}, 8, `between "a" and "hung"`}, {Target{"hung", "a"}, 0, "between"},
			{Target{"a", ""}, 8, `for "a"`},
		},
		"moves from all sources count against the destination": {
			{Target{"a", "hung"}, 8, `"hung"`}, {Target{"b", "hung"}, 7, `"hung"`},
			{Target{"c", "hung"}, 1, `for "hung"`},
		},
		"a move within a member counts once": {{Target{"a", "a"}, 16, `for "a"`}},
		"no target":                          {{Target{}, 64, "64 commands"}, {Target{"a", ""}, 0, `"a"`}},
	} {
		t.Run(name, func(t *testing.T) {
			p := NewPool(testLimits)
			for _, s := range steps {
				if got, err := fill(p, s.target); got != s.want || !strings.Contains(err.Error(), s.refusal) {
					t.Fatalf("%v: got %d units and %q, want %d and %q", s.target, got, err, s.want, s.refusal)
				}
			}
			for _, s := range steps {
				p.Release(s.target, s.want)
			}
			if p.ledger.used != 0 || len(p.ledger.held) != 0 {
				t.Errorf("got %+v after the releases, want an empty ledger", p.ledger)
			}
		})
	}
}

func TestPool_LargeRequests(t *testing.T) {
	p := NewPool(testLimits)
	for _, step := range []struct {
		member string
		n      int64
		want   bool
	}{{"a", 1, true}, {"b", 40, true}, {"b", 1, false}, {"b", 0, true}, {"c", 40, false}} {
		if err := p.Take(Target{Member: step.member}, step.n); (err == nil) != step.want {
			t.Errorf("Take(%q, %d) = %v, want success to be %t", step.member, step.n, err, step.want)
		}
	}
}

func TestSemaphore_WaitersDelayOnlyTheirTarget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, hung := NewSemaphore(Limits{Of: "slots", Total: 4, PerMember: 1}), Target{Member: "hung"}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		results := make(chan string, 3)
		for i := range cap(results) {
			go func() { results <- fmt.Sprint(i, " ", s.Acquire(ctx, hung)) }()
			synctest.Wait()
		}
		if err := s.Acquire(ctx, Target{Member: "healthy"}); err != nil || len(results) != 1 {
			t.Errorf("got %v and %d holders for the hung member, want nil and 1", err, len(results))
		}
		s.Release(hung)
		for _, want := range []string{"0 <nil>", "1 <nil>", `2 the share of slots for "hung"`} {
			if got := <-results; !strings.HasPrefix(got, want) {
				t.Errorf("got %q, want %q", got, want)
			}
		}
		if s.ledger.used != 2 || s.waiters.Len() != 0 {
			t.Errorf("got %d used slots and %d waiters, want 2 and 0", s.ledger.used, s.waiters.Len())
		}
	})
}
