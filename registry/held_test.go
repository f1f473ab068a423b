package registry

import "testing"

// TestHeld tests that Held, HeldBy and Registered follow admits, evicts and registrations, that Registered and
// TryWorkers never wait for the writer, and that Held does not allocate.
func TestHeld(t *testing.T) {
	const (
		keyOfA Key = iota + 1
		sharedKey
		evictedKey
		unknownKey
	)
	a, b := WorkerRef{Instance: "a", Worker: 0}, WorkerRef{Instance: "b", Worker: 1}
	// setUp returns a registry in which a and b hold the keys above.
	setUp := func(t *testing.T) *Registry {
		t.Helper()
		r := New(Options{Shards: 4})
		for _, w := range []WorkerRef{a, b} {
			if r.Registered(w.Instance) {
				t.Errorf("Registered(%s) = true before its registration, want false", w.Instance)
			}
			r.Register(Registration{WorkerRef: w, IP: "127.0.0.1", Port: 1, At: 1})
		}
		if !r.Registered("a") || !r.Registered("b") {
			t.Errorf("Registered(a), Registered(b) = %t, %t, want both true", r.Registered("a"), r.Registered("b"))
		}
		for _, ops := range []Ops{
			{Stream: StreamRef{a, "L"}, Keys: []Key{keyOfA, sharedKey}, At: 2},
			{Stream: StreamRef{b, "L"}, Keys: []Key{sharedKey, evictedKey}, At: 2},
			{Stream: StreamRef{b, "L"}, Keys: []Key{evictedKey}, Evict: Bitmap{1}, At: 2},
		} {
			if res := r.ApplyOps(ops); res.Unknown || res.Rejected != "" {
				t.Fatalf("ApplyOps() = %+v, want it applied", res)
			}
		}
		return r
	}

	t.Run("follows admits and evicts", func(t *testing.T) {
		r := setUp(t)
		type holders struct{ anyone, a, b bool }
		for key, want := range map[Key]holders{
			keyOfA:     {anyone: true, a: true},
			sharedKey:  {anyone: true, a: true, b: true},
			evictedKey: {},
			unknownKey: {},
		} {
			if got := (holders{anyone: r.Held(key), a: r.HeldBy(key, "a"), b: r.HeldBy(key, "b")}); got != want {
				t.Errorf("key %d: got holders %+v, want %+v", key, got, want)
			}
		}
	})
	t.Run("follows a deregistration", func(t *testing.T) {
		r := setUp(t)
		r.Deregister(a, 3)
		if r.Registered("a") {
			t.Error("Registered(a) = true, want false")
		}
		if r.Held(keyOfA) {
			t.Error("Held() = true for the key that only a held, want false")
		}
		if byA, byB := r.HeldBy(sharedKey, "a"), r.HeldBy(sharedKey, "b"); byA || !byB {
			t.Errorf("shared key: HeldBy(a) = %t, HeldBy(b) = %t, want false and true", byA, byB)
		}
	})
	t.Run("does not wait for the writer", func(t *testing.T) {
		r := setUp(t)
		r.mu.Lock() // as the writer does during a change
		if _, ok := r.TryWorkers("a"); ok || !r.Registered("a") {
			t.Errorf("during a write: TryWorkers ok = %t, Registered = %t, want false and true", ok, r.Registered("a"))
		}
		r.mu.Unlock()
		if ws, ok := r.TryWorkers("a"); !ok || len(ws) != 1 || ws[0].WorkerRef != a {
			t.Errorf("TryWorkers(a) = %+v, %t, want a's worker, true", ws, ok)
		}
	})
	t.Run("does not allocate", func(t *testing.T) {
		r := setUp(t)
		r.Deregister(a, 3) // Held has to skip its entries.
		hitAndMiss := func() {
			r.Held(sharedKey)
			r.Held(unknownKey)
		}
		if n := testing.AllocsPerRun(100, hitAndMiss); n != 0 {
			t.Errorf("Held: got %v allocations, want 0", n)
		}
	})
}
