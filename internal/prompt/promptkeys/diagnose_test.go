package promptkeys

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

func TestDiagnose(t *testing.T) {
	const (
		sharedProfile  = "sha256_cbor@seed=0" // of a and b
		pairProfile    = "builtin-pair@0"     // of b
		untriedProfile = "builtin@seed=42"    // of c, with a chunk size that lookups do not try
		usedProfile    = "builtin@seed=0"     // of d, which holds another prompt
	)
	reg, f := newFleet(t), newFinder(t, Options{})
	tokens := promptOf(1, 600)
	reg.store(cached{instance: "a", profile: sharedProfile, tokens: tokens, chunks: 1})
	reg.store(cached{instance: "b", profile: pairProfile, tokens: tokens, chunks: 2})
	reg.store(cached{instance: "b", profile: sharedProfile, tokens: tokens, chunks: 2})
	reg.store(cached{instance: "c", profile: untriedProfile, chunkSize: 64, tokens: tokens, chunks: 9})

	first := f.Diagnose(reg.Registry, Prompt{Tokens: tokens})[0]
	if first.InUse || first.Profile != "builtin@0" || len(inUse(f, reg.Registry)) > 0 {
		t.Errorf("before any lookup: got %+v first, want builtin@0, and no profile in use", first)
	}

	reg.store(cached{instance: "d", profile: usedProfile, tokens: promptOf(2, 256)})
	f.Find(reg.Registry, Prompt{Tokens: promptOf(2, 256)})
	findings := f.Diagnose(reg.Registry, Prompt{Tokens: tokens})
	candidates := len(lmcache.AutoCandidates(nil))
	if len(findings) != candidates+1 {
		t.Fatalf("got %d findings, want %d candidates and one more", len(findings), candidates)
	}

	t.Run("lists the profile in use first", func(t *testing.T) {
		if got := findings[0]; got.Profile != usedProfile || !got.InUse || got.HitChunks != 0 || got.FullChunks != 2 {
			t.Errorf("got %+v, want %s in use, with 0 of 2 chunks", got, usedProfile)
		}
	})
	t.Run("lists the hits of every candidate", func(t *testing.T) {
		wantChunks := map[string]int{sharedProfile: 2, pairProfile: 2}
		for _, got := range findings[:candidates] {
			if !got.Tried || got.ChunkSize != 256 || got.HitChunks != wantChunks[got.Profile] {
				t.Errorf("got %+v, want it tried, with %d chunks of 256", got, wantChunks[got.Profile])
			}
			if got.InUse != (got.Profile == usedProfile) {
				t.Errorf("got %+v, want only %s in use", got, usedProfile)
			}
			if got.Profile != sharedProfile {
				continue
			}
			if hits := got.Instances; len(hits) != 2 || hits[0].Instance != "b" || hits[1].Chunks != 1 {
				t.Errorf("got the hits %+v, want b, and then one of a single chunk", hits)
			}
		}
	})
	t.Run("lists a hit that lookups would miss last", func(t *testing.T) {
		got := findings[candidates]
		if got.Tried || got.InUse || got.Profile != untriedProfile || got.ChunkSize != 64 || got.HitChunks != 9 ||
			got.FullChunks != 9 {
			t.Errorf("got %+v, want %s, neither tried nor in use, with all 9 chunks of 64", got, untriedProfile)
		}
	})
	t.Run("counts only the requested instance", func(t *testing.T) {
		wantChunks := map[string]int{sharedProfile: 1}
		for _, got := range f.Diagnose(reg.Registry, Prompt{Tokens: tokens, Instance: "a"}) {
			if got.HitChunks != wantChunks[got.Profile] {
				t.Errorf("got %+v, want %d chunks", got, wantChunks[got.Profile])
			}
		}
	})
	t.Run("lists only the candidates for an empty prompt", func(t *testing.T) {
		if got := f.Diagnose(reg.Registry, Prompt{}); len(got) != candidates || got[0].FullChunks != 0 {
			t.Errorf("got %+v, want %d findings without chunks", got, candidates)
		}
	})
}

// TestDiagnose_FixedSeesWhatItDoesNotTry checks that with a fixed profile, hits under another
// one are reported.
func TestDiagnose_FixedSeesWhatItDoesNotTry(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{Profile: "builtin@0", Seeds: []string{"4711"}})
	tokens := promptOf(1, 300)
	reg.store(cached{instance: "a", profile: "builtin@seed=4711", tokens: tokens})
	list := f.Diagnose(reg.Registry, Prompt{Tokens: tokens})
	if len(list) != 2 || !list[0].Tried || !list[0].InUse || list[0].Profile != "builtin@0" || list[1].Tried ||
		list[1].Profile != "builtin@seed=4711" || list[1].HitChunks != 1 {
		t.Errorf("got %+v, want the fixed profile in use, and an untried one with one chunk", list)
	}
	if len(f.Find(reg.Registry, Prompt{Tokens: tokens}).Hits) > 0 {
		t.Error("got a hit, want the diagnosis not to change what lookups try")
	}
}

// TestDiagnose_FixedListsEachOnce covers a fixed profile that auto would also guess.
func TestDiagnose_FixedListsEachOnce(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{Profile: "builtin@0"})
	tokens := promptOf(1, 300)
	reg.store(cached{instance: "a", profile: "builtin@0", chunkSize: 64, tokens: tokens})
	list := f.Diagnose(reg.Registry, Prompt{Tokens: tokens})
	if len(list) != 2 || list[1].ChunkSize != 64 || list[1].HitChunks != 4 {
		t.Errorf("got %+v, want the fixed profile once for each chunk size", list)
	}
}

// TestDiagnose_Evicted checks that chunks that the last holder has dropped are distinguished
// from those that nobody has stored.
func TestDiagnose_Evicted(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{})
	tokens := promptOf(1, 512)
	const profile = "xxhash@seed=123"
	evicted := func() (names []string) {
		for _, found := range f.Diagnose(reg.Registry, Prompt{Tokens: tokens}) {
			if found.Evicted {
				names = append(names, found.Profile)
			}
		}
		return names
	}
	reg.store(cached{instance: "a", profile: profile, tokens: tokens})
	reg.store(cached{instance: "b", profile: profile, tokens: tokens})
	reg.evict(cached{instance: "a", profile: profile, tokens: tokens})
	if got := evicted(); len(got) > 0 {
		t.Errorf("b holds it, and it counts as evicted under %q", got)
	}
	reg.evict(cached{instance: "b", profile: profile, tokens: tokens})
	if got := evicted(); !slices.Equal(got, []string{profile}) {
		t.Errorf("evicted under %q, want %s alone", got, profile)
	}
	reg.store(cached{instance: "a", profile: profile, tokens: tokens, chunks: 1})
	if got := evicted(); len(got) > 0 {
		t.Errorf("a holds it again, and it counts as evicted under %q", got)
	}
}
