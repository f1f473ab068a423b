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

// Each step takes as many units for a target as the pool allows. A share shrinks as others fill the pool.
func TestPool_Shares(t *testing.T) {
	type step struct {
		target      Target
		wantUnits   int64
		wantRefusal string // a substring of the error that follows them
	}
	member := func(name string) Target { return Target{Member: name} }
	move := func(from, to string) Target { return Target{Member: from, Partner: to} }
	for name, steps := range map[string][]step{
		"each member leaves room": {
			{target: member("a"), wantUnits: 16, wantRefusal: `"a"`},
			{target: member("b"), wantUnits: 12, wantRefusal: `"b"`},
			{target: member("c"), wantUnits: 9, wantRefusal: `"c"`},
		},
		"a pair leaves room for its members": {
			{target: move("a", "hung"), wantUnits: 8, wantRefusal: `between "a" and "hung"`},
			{target: move("hung", "a"), wantUnits: 0, wantRefusal: "between"},
			{target: member("a"), wantUnits: 8, wantRefusal: `for "a"`},
		},
		"moves from all sources count against the destination": {
			{target: move("a", "hung"), wantUnits: 8, wantRefusal: `"hung"`},
			{target: move("b", "hung"), wantUnits: 7, wantRefusal: `"hung"`},
			{target: move("c", "hung"), wantUnits: 1, wantRefusal: `for "hung"`},
		},
		"a move within a member counts once": {
			{target: move("a", "a"), wantUnits: 16, wantRefusal: `for "a"`},
		},
		"no target": {
			{target: Target{}, wantUnits: 64, wantRefusal: "64 commands"},
			{target: member("a"), wantUnits: 0, wantRefusal: `"a"`},
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := NewPool(testLimits)
			for _, s := range steps {
				got, err := fill(p, s.target)
				if got != s.wantUnits || !strings.Contains(err.Error(), s.wantRefusal) {
					t.Fatalf("%v: got %d units and %q, want %d and %q", s.target, got, err, s.wantUnits, s.wantRefusal)
				}
			}
			for _, s := range steps {
				p.Release(s.target, s.wantUnits)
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
	}{
		{member: "a", n: 1, want: true},
		{member: "b", n: 40, want: true}, // A member's first request may exceed its share.
		{member: "b", n: 1, want: false},
		{member: "b", n: 0, want: true},
		{member: "c", n: 40, want: false}, // It would exceed the total.
	} {
		if err := p.Take(Target{Member: step.member}, step.n); (err == nil) != step.want {
			t.Errorf("Take(%q, %d) = %v, want success to be %t", step.member, step.n, err, step.want)
		}
	}
}

func TestSemaphore_WaitersDelayOnlyTheirTarget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := NewSemaphore(Limits{Of: "slots", Total: 4, PerMember: 1})
		hung := Target{Member: "hung"}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		// Three requests for the hung member arrive in order. Each reports its number and its error.
		results := make(chan string, 3)
		for i := range cap(results) {
			go func() { results <- fmt.Sprint(i, " ", s.Acquire(ctx, hung)) }()
			synctest.Wait()
		}
		if err := s.Acquire(ctx, Target{Member: "healthy"}); err != nil || len(results) != 1 {
			t.Errorf("got %v and %d holders for the hung member, want nil and 1", err, len(results))
		}
		s.Release(hung) // The second request gets the slot, and the third times out.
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
