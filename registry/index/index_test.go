package index

import "testing"

// TestIndex_AdmitEvictDrop tests that the index tracks a key's holders through admits and evicts, and as a holder is
// hidden, dropped and swept.
func TestIndex_AdmitEvictDrop(t *testing.T) {
	idx := New[string](Options{Shards: 2})
	a, b := idx.NewHolder("a"), idx.NewHolder("b")
	if byB, byA, again := idx.Admit(b, 7), idx.Admit(a, 7), idx.Admit(a, 7); !byB || !byA || again {
		t.Fatalf("Admit by b, a and a again = %t, %t, %t, want true, true, false", byB, byA, again)
	}
	got := idx.Holders(7)
	if len(got) != 2 || got[0] != a || got[1] != b {
		t.Fatalf("holders of 7: got %d, want a and b in order of NewHolder", len(got))
	}
	if idx.Holders(8) != nil {
		t.Fatalf("Holders(8) = %v, want nil", idx.Holders(8))
	}
	if a.Count() != 1 || a.Sum() != KeySum(7) || idx.Len() != 1 {
		t.Fatalf("got count %d, sum %x and len %d, want 1, %x and 1", a.Count(), a.Sum(), idx.Len(), KeySum(7))
	}

	idx.Hide(a)
	if a.Visible() || a.State() != Hidden {
		t.Fatalf("hidden holder: got visible %t and state %d, want false and Hidden", a.Visible(), a.State())
	}

	idx.Show(a)
	idx.Drop(a)
	idx.Drop(a) // Drop is idempotent.
	if a.Visible() || a.State() != Dead || a.Count() != 0 || a.Sum() != 0 || idx.DeadEntries() != 1 {
		t.Fatalf("dropped holder: got state %d, count %d, sum %x and %d dead entries, want Dead, 0, 0 and 1",
			a.State(), a.Count(), a.Sum(), idx.DeadEntries())
	}
	if idx.Admit(a, 9) || idx.Evict(a, 7) || idx.Put(9, []*Holder[string]{a}) != 0 {
		t.Fatal("a dropped holder changed the index, want Admit, Evict and Put to ignore it")
	}

	idx.Sweep(1 << 20)
	if got := idx.Holders(7); idx.DeadEntries() != 0 || len(got) != 1 || got[0] != b {
		t.Fatalf("after the sweep: got %d dead entries, %d holders, want 0 and b", idx.DeadEntries(), len(got))
	}
	if byA, byB, again := idx.Evict(a, 7), idx.Evict(b, 7), idx.Evict(b, 7); byA || !byB || again {
		t.Fatalf("Evict by a, b and b again = %t, %t, %t, want false, true, false", byA, byB, again)
	}
	if idx.Len() != 0 || idx.Holders(7) != nil {
		t.Fatalf("Len() = %d, Holders(7) = %v, want 0 and nil", idx.Len(), idx.Holders(7))
	}
}

// TestOptions_Validate tests that Shards must be a power of two up to 65 536, and that Keys must not be negative.
func TestOptions_Validate(t *testing.T) {
	for _, o := range []Options{{Shards: -1}, {Shards: 3}, {Shards: 1 << 17}, {Keys: -1}} {
		if o.Validate() == nil {
			t.Errorf("%+v: Validate() = nil, want an error", o)
		}
	}
	for _, o := range []Options{{}, {Shards: 1}, {Shards: 1 << 16, Keys: 5}} {
		if err := o.Validate(); err != nil {
			t.Errorf("%+v: Validate() = %v, want nil", o, err)
		}
	}
}
