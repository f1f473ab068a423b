package registry

import "testing"

// TestHeld tests that Held, HeldBy and Registered follow admits, evicts and registrations, that Registered and
// TryWorkers never wait for the writer, and that Held does not allocate.
func TestHeld(t *testing.T) {
	r := New(Options{Shards: 4})
	a, b := WorkerRef{"a", 0}, WorkerRef{"b", 1}
	apply := func(w WorkerRef, evicts Bitmap, keys ...Key) {
		t.Helper()
		o := Ops{Stream: StreamRef{WorkerRef: w, Location: "L"}, Keys: keys, Evict: evicts, At: 2}
		if res := r.ApplyOps(o); res.Unknown || res.Refused != "" {
			t.Fatalf("ApplyOps() = %+v, want it applied", res)
		}
	}
	for _, w := range []WorkerRef{a, b} {
		if r.Registered(w.Instance) {
			t.Errorf("Registered(%s) = true before its registration, want false", w.Instance)
		}
		r.Register(Registration{WorkerRef: w, IP: "127.0.0.1", Port: 1, At: 1})
	}
	if !r.Registered("a") || !r.Registered("b") {
		t.Errorf("Registered(a), Registered(b) = %t, %t, want both true", r.Registered("a"), r.Registered("b"))
	}
	r.mu.Lock() // as the writer does during a change
	if _, ok := r.TryWorkers("a"); ok || !r.Registered("a") {
		t.Errorf("during a write: TryWorkers ok = %t, Registered = %t, want false and true", ok, r.Registered("a"))
	}
	r.mu.Unlock()
	if ws, ok := r.TryWorkers("a"); !ok || len(ws) != 1 || ws[0].WorkerRef != a {
		t.Errorf("TryWorkers(a) = %+v, %t, want a's worker, true", ws, ok)
	}
	apply(a, nil, 1, 2)
	apply(b, nil, 2, 3)
	apply(b, Bitmap{1}, 3) // an evict
	for _, tt := range []struct {
		key            Key
		held, byA, byB bool
	}{{1, true, true, false}, {2, true, true, true}, {3, false, false, false}, {4, false, false, false}} {
		held, byA, byB := r.Held(tt.key), r.HeldBy(tt.key, "a"), r.HeldBy(tt.key, "b")
		if held != tt.held || byA != tt.byA || byB != tt.byB {
			t.Errorf("key %d: got held %t, by a %t, by b %t; want %t, %t, %t",
				tt.key, held, byA, byB, tt.held, tt.byA, tt.byB)
		}
	}
	r.Deregister(a, 3)
	if r.Held(1) || r.HeldBy(2, "a") || !r.HeldBy(2, "b") || r.Registered("a") {
		t.Errorf("after a deregistered: Held(1), HeldBy(2, a), HeldBy(2, b), Registered(a) = %v, want only the third",
			[]bool{r.Held(1), r.HeldBy(2, "a"), r.HeldBy(2, "b"), r.Registered("a")})
	}
	if n := testing.AllocsPerRun(100, func() { r.Held(2); r.Held(9) }); n != 0 {
		t.Errorf("Held: got %v allocations, want 0", n)
	}
}
