package turns

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestQueues_GoInOrderOfArrival(t *testing.T) {
	type request struct {
		keys          []string
		gives, begins time.Duration // It gives up after the former, and begins at the latter, or never if that is -1.
	}
	const s, never = time.Second, -1
	// All requests arrive at once, in this order, and a turn lasts for 10 s.
	for name, requests := range map[string][]request{
		"only shared keys wait": {
			{[]string{"a", "b"}, time.Hour, 0},
			{[]string{"c"}, time.Hour, 0},
			{nil, time.Hour, 0},
			{[]string{"d", "b"}, time.Hour, 10 * s},
		},
		"a later request does not overtake": {
			{[]string{"a"}, time.Hour, 0},
			{[]string{"a", "b"}, time.Hour, 10 * s},
			{[]string{"b"}, time.Hour, 20 * s},
			{[]string{"b", "a"}, time.Hour, 30 * s},
		},
		"a request gives up": {
			{[]string{"a"}, time.Hour, 0},
			{[]string{"a", "b"}, s, never},
			{[]string{"b"}, time.Hour, s},
			{[]string{"a"}, time.Hour, 10 * s},
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var q Queues[string, int]
				var all sync.WaitGroup
				arrived := time.Now()
				for i, r := range requests {
					all.Go(func() {
						place := q.Join(i, r.keys...)
						defer q.Leave(place)
						began := time.Duration(never)
						select {
						case <-place.Turn():
							began = time.Since(arrived)
							time.Sleep(10 * s)
						case <-time.After(r.gives):
						}
						if began != r.begins {
							t.Errorf("request %d began after %v, want %v", i, began, r.begins)
						}
					})
					synctest.Wait()
				}
				all.Wait()
				if len(q.byKey) > 0 {
					t.Errorf("got %d queues at the end, want none", len(q.byKey))
				}
			})
		})
	}
}

func TestQueues_ShowTheirCallers(t *testing.T) {
	var q Queues[int, string]
	is := func(want string) func(string) bool { return func(got string) bool { return got == want } }
	a, b, c := q.Join("a", 1), q.Join("b", 1, 2), q.Join("c", 2)
	for claim, holds := range map[string]bool{
		"a is first in 1":           q.First(1) == "a",
		"b is first in 2":           q.First(2) == "b",
		"nobody is first in 3":      q.First(3) == "",
		"c is in 2":                 q.Contains(2, is("c")),
		"c is not in 1":             !q.Contains(1, is("c")),
		"c is a neighbor of b":      q.HasNeighbor(b, is("c")),
		"c is not a neighbor of a":  !q.HasNeighbor(a, is("c")),
		"c is not its own neighbor": !q.HasNeighbor(c, is("c")),
	} {
		if !holds {
			t.Errorf("want that %s", claim)
		}
	}

	q.Leave(a)
	q.Leave(a)
	if got := q.First(1); got != "b" {
		t.Errorf("got %q first after a has left twice, want b", got)
	}
}
