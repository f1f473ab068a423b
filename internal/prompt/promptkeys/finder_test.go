package promptkeys

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// everyFamily lists each family with the roots that engines have by default.
func everyFamily() []string {
	return []string{
		"builtin@0", "builtin@seed=0", "builtin@seed=0,py310", "builtin@seed=123", "builtin@seed=123,py310",
		"builtin-none@seed=0", "builtin-none@0", "builtin-pair@0", "builtin-pair@seed=0",
		"sha256_cbor@seed=0", "sha256_cbor@seed=123", "sha256@seed=0", "xxhash_cbor@seed=0", "xxhash@seed=0",
		"sha256_cbor-bytes@seed=0", "sha256-bytes@seed=0", "xxhash_cbor-bytes@seed=0", "xxhash-bytes@seed=0",
		"sha256_cbor-bytes-none@seed=0", "sha256-bytes-none@seed=0", "xxhash_cbor-bytes-none@seed=0",
		"xxhash-bytes-none@seed=0",
		"sha256_cbor_64bit@seed=0", "sha256_cbor_64bit-none@seed=0",
	}
}

// TestFind_EveryProfileAtTheFirstLookup checks that the first lookup of a prompt finds the
// engine that holds it, whatever its hash settings.
func TestFind_EveryProfileAtTheFirstLookup(t *testing.T) {
	profiles := append(everyFamily(), "builtin@seed=4711", "sha256_cbor@seed=4711", "xxhash@seed=fleet")
	for _, size := range []int{256, 16} {
		for _, name := range profiles {
			t.Run(fmt.Sprintf("%s/%d", name, size), func(t *testing.T) {
				reg := newFleet(t)
				f := newFinder(t, Options{Seeds: []string{"4711", "fleet"}, ChunkSizes: []int{256, 16}})
				tokens := promptOf(1, 2*256+10)
				reg.store(cached{instance: "a", profile: name, chunkSize: size, tokens: tokens, chunks: 512 / size})
				r := f.Find(reg.Registry, Prompt{Tokens: tokens})
				if len(r.Hits) != 1 || r.Hits[0].Instance != "a" || r.Hits[0].Tokens != 512 {
					t.Fatalf("got the hits %+v", r.Hits)
				}
				if c := f.instances.candidate("a"); c == nil || c.name != name || c.size != size {
					t.Errorf("got the profile %+v for a, want the one that it stored with", c)
				}
				if got := inUse(f, reg.Registry); !slices.Equal(got, []string{name}) {
					t.Errorf("got the profiles %q in use, want only this one", got)
				}
			})
		}
	}
}

// TestFind_AllCandidates checks that no candidate hides another.
func TestFind_AllCandidates(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{})
	list := lmcache.AutoCandidates(nil)
	for i, p := range list {
		reg.store(cached{instance: p.String(), profile: p.String(), tokens: promptOf(i, 256)})
	}
	for i, p := range list {
		r := f.Find(reg.Registry, Prompt{Tokens: promptOf(i, 300)})
		if len(r.Hits) != 1 || r.Hits[0].Instance != p.String() || r.Hits[0].Tokens != 256 {
			t.Errorf("%s: got the hits %+v", p, r.Hits)
		}
	}
	s := f.Stats(reg.Registry)
	if s.Candidates != len(list) || len(s.Profiles) != len(list) || int(s.Found) != len(list) {
		t.Errorf("%d candidates, %d have hit, %d put in use, want %d each", s.Candidates, len(s.Profiles),
			s.Found, len(list))
	}
	if n := len(inUse(f, reg.Registry)); n != maxInUse {
		t.Errorf("%d in use, want %d at most", n, maxInUse)
	}
}

// TestFind_EnginesOfDifferentProfiles checks that engines with different profiles in one
// fleet are found: each at the first lookup of a prompt that only it holds, and all of them
// for prompts that they share.
func TestFind_EnginesOfDifferentProfiles(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{ChunkSizes: []int{256, 128}})
	shared := promptOf(9, 1024)
	engines := []struct {
		profile string
		size    int
		chunks  int // of the shared prompt
	}{{"builtin@0", 256, 2}, {"sha256_cbor@seed=0", 256, 3}, {"builtin-none@seed=123", 128, 7}}
	for i, e := range engines {
		name := fmt.Sprintf("e%d", i)
		reg.store(cached{instance: name, profile: e.profile, chunkSize: e.size, tokens: promptOf(i, 512)})
	}
	for i := range engines {
		r := f.Find(reg.Registry, Prompt{Tokens: promptOf(i, 512)})
		if len(r.Hits) != 1 || r.Hits[0].Instance != fmt.Sprintf("e%d", i) || r.Hits[0].Tokens != 512 {
			t.Errorf("engine %d: got the hits %+v", i, r.Hits)
		}
	}
	for i, e := range engines {
		reg.store(cached{
			instance: fmt.Sprintf("e%d", i), profile: e.profile, chunkSize: e.size, tokens: shared, chunks: e.chunks,
		})
	}
	r := f.Find(reg.Registry, Prompt{Tokens: shared})
	var got []string
	for _, h := range r.Hits {
		got = append(got, fmt.Sprintf("%s:%d", h.Instance, h.Tokens))
	}
	if want := []string{"e2:896", "e1:768", "e0:512"}; !slices.Equal(got, want) {
		t.Errorf("shared: %q, want %q", got, want)
	}
	if r := f.Find(reg.Registry, Prompt{Tokens: shared, Instance: "e1"}); len(r.Hits) != 1 || r.Hits[0].Tokens != 768 {
		t.Errorf("e1 alone: %+v", r.Hits)
	}
}

// TestFind_FollowsSoManyAtMost checks that a lookup of a prompt that is stored under every
// profile follows a limited number of them, and that none is left out forever.
func TestFind_FollowsSoManyAtMost(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{ChunkSizes: []int{256, 64}})
	tokens := promptOf(1, 512)
	for _, p := range lmcache.AutoCandidates(nil) {
		for _, size := range []int{256, 64} {
			reg.store(cached{instance: fmt.Sprint(p, size), profile: p.String(), chunkSize: size, tokens: tokens})
		}
	}
	followed := func() (n int) {
		for _, p := range f.Stats(reg.Registry).Profiles {
			n += int(p.Hits)
		}
		return n
	}
	maxFollowed := 0
	for range 200 {
		before := followed()
		f.Find(reg.Registry, Prompt{Tokens: tokens})
		maxFollowed = max(maxFollowed, followed()-before)
	}
	if maxFollowed > 2*maxInUse || maxFollowed <= maxInUse {
		t.Errorf("a lookup followed %d profiles, want more than those in use and %d at most", maxFollowed, 2*maxInUse)
	}
}

// TestFind_SharedPromptsAreProbedNowAndThen checks that an engine is found even if another
// profile finds all of its prompts as well.
func TestFind_SharedPromptsAreProbedNowAndThen(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{})
	tokens := promptOf(1, 512)
	reg.store(cached{instance: "a", profile: "builtin@0", tokens: tokens, chunks: 1})
	f.Find(reg.Registry, Prompt{Tokens: tokens})
	reg.store(cached{instance: "b", profile: "xxhash@seed=0", tokens: tokens, chunks: 2})
	lookups := 1
	for len(f.Find(reg.Registry, Prompt{Tokens: tokens}).Hits) < 2 {
		lookups++
		if lookups > 100 {
			t.Fatalf("b is not found by %d lookups", lookups)
		}
	}
	r := f.Find(reg.Registry, Prompt{Tokens: tokens})
	if len(r.Hits) != 2 || r.Hits[0].Instance != "b" || r.Hits[1].Instance != "a" {
		t.Errorf("got the hits %+v", r.Hits)
	}
}

// TestFind_ProbesAreScattered checks that a sixteenth of all lookups, and of those of each
// prompt, try the other candidates, however many prompts are looked up in turn.
func TestFind_ProbesAreScattered(t *testing.T) {
	const lookups = 1 << 16
	for _, prompts := range []int{1, 2, 3, 8, 13, 16, 21, 32, 48, 64} {
		f := newFinder(t, Options{})
		due := make([]int, prompts)
		for i := range lookups {
			if f.probeDue() {
				due[i%prompts]++
			}
		}
		for prompt, n := range due {
			if want := lookups >> probeShift / prompts; n < want/2 || n > 2*want {
				t.Errorf("%d prompts in turn: prompt %d got %d probes, want about %d",
					prompts, prompt, n, want)
			}
		}
	}
}

// TestFind_OneInstanceUnderTwoProfiles checks that the longest match counts, and that the
// instance is named once.
func TestFind_OneInstanceUnderTwoProfiles(t *testing.T) {
	for _, first := range []int{0, 1} {
		reg, f := newFleet(t), newFinder(t, Options{})
		tokens := promptOf(1, 1024)
		profiles := []string{"builtin@0", "builtin@seed=0"}
		reg.store(cached{instance: "a", profile: profiles[first], tokens: tokens, chunks: 1})
		reg.store(cached{instance: "a", profile: profiles[1-first], tokens: tokens, chunks: 3})
		reg.store(cached{instance: "b", profile: profiles[0], tokens: tokens, chunks: 2})
		reg.store(cached{instance: "c", profile: profiles[1], tokens: tokens, chunks: 2})
		r := f.Find(reg.Registry, Prompt{Tokens: tokens})
		// All three are found at once, because nothing was in use. b and c are equal, and
		// are listed in the order of registration.
		if len(r.Hits) != 3 || r.Hits[0].Instance != "a" || r.Hits[0].Tokens != 768 || r.Hits[1].Instance != "b" ||
			r.Hits[2].Instance != "c" {
			t.Errorf("first %d: got the hits %+v", first, r.Hits)
		}
	}
}

// TestFind_SuspectsComeLast checks that a suspect instance is listed last, even after a hit under another profile.
func TestFind_SuspectsComeLast(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{})
	tokens := promptOf(1, 512)
	reg.store(cached{instance: "silent", profile: "builtin@0", tokens: tokens, chunks: 2})
	reg.store(cached{instance: "fresh", profile: "builtin@seed=0", tokens: tokens, chunks: 1})
	beat := []registry.LastSeen{{Instance: "silent", Any: at, Heartbeat: at}}
	reg.ApplyLivenessReport(registry.LivenessReport{At: at + 1_000_000_000, SuspectAfter: 1_000_000, LastSeen: beat})
	r := f.Find(reg.Registry, Prompt{Tokens: tokens})
	if len(r.Hits) != 2 || r.Hits[0].Instance != "fresh" || !r.Hits[1].Suspect {
		t.Errorf("got the hits %+v", r.Hits)
	}
}

func TestFind_LostEventsOnlyBreakTiesAcrossProfiles(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{})
	tokens := promptOf(1, 512)
	reg.store(cached{instance: "lossy", profile: "builtin@0", tokens: tokens, chunks: 2})
	reg.store(cached{instance: "sound", profile: "builtin@seed=0", tokens: tokens, chunks: 1})
	reg.lose("lossy")
	for length, want := range map[int]string{512: "lossy", 256: "sound"} {
		hits := f.Find(reg.Registry, Prompt{Tokens: tokens[:length]}).Hits
		if len(hits) != 2 || hits[0].Instance != want {
			t.Errorf("%d tokens: got %+v, want two hits with %q first", length, hits, want)
		}
	}
}

// Of an instance's matches under two profiles, the longer counts. If they are equal, the one that is not lossy counts.
func TestMerged_OneInstance(t *testing.T) {
	largeChunks, smallChunks := &candidate{size: 256}, &candidate{size: 128}
	type hit struct {
		chunks int
		lossy  bool
	}
	matchOf := func(c *candidate, h hit) match {
		return match{c, []registry.Hit{{Instance: "a", Chunks: h.chunks, Lossy: h.lossy}}}
	}
	for _, tt := range []struct {
		large, small hit
		wantTokens   int
		wantLossy    bool
	}{
		{large: hit{chunks: 1}, small: hit{chunks: 1}, wantTokens: 256},
		{large: hit{chunks: 1}, small: hit{chunks: 3, lossy: true}, wantTokens: 384, wantLossy: true},
		{large: hit{chunks: 1, lossy: true}, small: hit{chunks: 2}, wantTokens: 256},
		{large: hit{chunks: 1}, small: hit{chunks: 2, lossy: true}, wantTokens: 256},
		{large: hit{chunks: 2, lossy: true}, small: hit{chunks: 3}, wantTokens: 512, wantLossy: true},
	} {
		const promptTokens = 1000
		hits := mergeMatches([]match{matchOf(largeChunks, tt.large), matchOf(smallChunks, tt.small)}, promptTokens)
		if len(hits) != 1 || hits[0].Tokens != tt.wantTokens || hits[0].Lossy != tt.wantLossy {
			t.Errorf("%+v: got %+v", tt, hits)
		}
	}
}

func TestFind_FixedNeverTriesAnother(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{Profile: "builtin@0"})
	tokens := promptOf(1, 512)
	reg.store(cached{instance: "a", profile: "builtin@seed=0", tokens: tokens})
	for range 100 {
		if r := f.Find(reg.Registry, Prompt{Tokens: tokens}); len(r.Hits) > 0 {
			t.Fatalf("got the hits %+v", r.Hits)
		}
	}
	reg.store(cached{instance: "b", profile: "builtin@0", tokens: tokens, chunks: 1})
	for range 100 {
		if r := f.Find(reg.Registry, Prompt{Tokens: tokens}); len(r.Hits) != 1 || r.Hits[0].Instance != "b" {
			t.Fatalf("got the hits %+v", r.Hits)
		}
	}
	s := f.Stats(reg.Registry)
	if s.Mode == Auto || s.Candidates != 1 || s.ProbesHit+s.ProbesMiss != 0 || len(s.Profiles) != 1 ||
		s.Profiles[0].Hits != 100 || !s.Profiles[0].InUse {
		t.Errorf("got %+v, want one fixed profile with 100 hits, and no probes", s)
	}
}

// TestFind_ShortPrompts checks that a prompt of less than a chunk is found at once with every
// profile, also after another one was found, and that it says nothing about the chunk size.
func TestFind_ShortPrompts(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{Seeds: []string{"4711"}, ChunkSizes: []int{256, 512, 64}})
	wantHit := func(tokens []int64, instance string, held int) {
		t.Helper()
		r := f.Find(reg.Registry, Prompt{Tokens: tokens})
		if len(r.Hits) != 1 || r.Hits[0].Instance != instance || r.Hits[0].Tokens != held {
			t.Errorf("got the hits %+v, want %d tokens at %s", r.Hits, held, instance)
		}
		if _, ok := f.KeysOf(reg.Registry, instance, tokens); !ok {
			t.Errorf("a command would not find the %d tokens at %s", len(tokens), instance)
		}
	}
	if r := f.Find(reg.Registry, Prompt{}); len(r.Hits) > 0 {
		t.Errorf("empty prompt: got %+v, want no hits", r.Hits)
	}
	for i, profile := range []string{"builtin@0", "builtin@seed=4711", "sha256_cbor@seed=4711"} {
		short := promptOf(i, 12)
		reg.store(cached{instance: profile, profile: profile, tokens: short, chunks: 1})
		wantHit(short, profile, 12)
		if f.HasFoundAt(profile) || len(inUse(f, reg.Registry)) > 0 {
			t.Errorf("%s: a partial chunk put the profile in use", profile)
		}
	}
	// Long enough for one chunk size, but not for the others. At c, the prompt is a partial chunk.
	reg.store(cached{instance: "b", profile: "builtin@seed=0", chunkSize: 64, tokens: promptOf(3, 100), chunks: 1})
	wantHit(promptOf(3, 100), "b", 64)
	reg.store(cached{instance: "c", profile: "sha256_cbor@seed=4711", tokens: promptOf(4, 100), chunks: 1})
	wantHit(promptOf(4, 100), "c", 100)
}

// TestFind_TokensBeyond64Bits checks that only profiles with Python's hash are tried for
// them, however many profiles are in use.
func TestFind_TokensBeyond64Bits(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{})
	tokens := promptOf(1, 256)
	reg.store(cached{instance: "a", profile: "sha256@seed=0", tokens: tokens})
	if r := f.Find(reg.Registry, Prompt{Tokens: tokens, Beyond: true}); len(r.Hits) > 0 {
		t.Errorf("got the hits %+v", r.Hits)
	}
	if r := f.Find(reg.Registry, Prompt{Tokens: tokens}); len(r.Hits) != 1 {
		t.Errorf("got the hits %+v", r.Hits)
	}
	if r := f.Find(reg.Registry, Prompt{Tokens: tokens, Beyond: true}); len(r.Hits) > 0 {
		t.Errorf("got the hits %+v", r.Hits)
	}
}

// TestFind_SaysOnceWhatItFinds checks that there is one log line for each profile, and not
// for each change.
func TestFind_SaysOnceWhatItFinds(t *testing.T) {
	var log strings.Builder
	reg, f := newFleet(t),
		newFinder(t, Options{Logger: hclog.New(&hclog.LoggerOptions{Output: &log, Level: hclog.Info})})
	list := lmcache.AutoCandidates(nil)[:maxInUse+2]
	for round := range 2 {
		for i, p := range list {
			if round == 0 {
				reg.store(cached{instance: fmt.Sprintf("i%d", i), profile: p.String(), tokens: promptOf(i, 256)})
			}
			f.Find(reg.Registry, Prompt{Tokens: promptOf(i, 256)})
		}
	}
	if n := strings.Count(log.String(), "hash profile detected"); n != len(list) {
		t.Errorf("%d lines, want %d:\n%s", n, len(list), log.String())
	}
	if !strings.Contains(log.String(), "profile=builtin@seed=0 chunk_size=256 instance=i1 in_use=2") &&
		!strings.Contains(log.String(), `profile="builtin@seed=0" chunk_size=256 instance=i1 in_use=2`) {
		t.Errorf("got no line about the second profile:\n%s", log.String())
	}
	if s := f.Stats(reg.Registry); int(s.Found) <= len(list) {
		t.Errorf("%d profiles put in use, want more than %d", s.Found, len(list))
	}
}

// TestFind_Concurrent checks that no profile is lost when concurrent lookups find different
// ones.
func TestFind_Concurrent(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{Now: time.Now})
	list := lmcache.AutoCandidates(nil)[:maxInUse]
	for i, p := range list {
		reg.store(cached{instance: fmt.Sprintf("i%d", i), profile: p.String(), tokens: promptOf(i, 256)})
	}
	var wg sync.WaitGroup
	for g := range 4 {
		wg.Go(func() {
			for n := range 4 * len(list) {
				i := (g + n) % len(list)
				if r := f.Find(reg.Registry, Prompt{Tokens: promptOf(i, 256)}); len(r.Hits) != 1 {
					t.Errorf("prompt %d: %+v", i, r.Hits)
				}
			}
		})
	}
	wg.Wait()
	if n := len(inUse(f, reg.Registry)); n != len(list) {
		t.Errorf("%d in use, want %d", n, len(list))
	}
}

func TestNew_Refuses(t *testing.T) {
	for _, c := range []struct {
		o    Options
		want string
	}{
		{Options{Profile: "builtin"}, "no root"},
		{Options{Profile: "md5@0"}, "or use auto"},
		{Options{Profile: "sha256@seed=0", ChunkSizes: []int{20_000}}, "above 13000"},
		{Options{ChunkSizes: []int{256, 0}}, "chunk size 0: want 1 to"},
		{Options{ChunkSizes: []int{256, 16, 256}}, "256 is listed twice"},
		{Options{ChunkSizes: []int{1, 2, 3, 4, 5, 6, 7, 8, 9}}, "9 chunk sizes: want at most 8"},
		{Options{Profile: "builtin@0", ChunkSizes: []int{256, 16}}, "2 chunk sizes with a fixed"},
	} {
		if _, err := New(c.o); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: error %v, want one with %q", c.o, err, c.want)
		}
	}
	f := newFinder(t, Options{ChunkSizes: []int{20_000}}) // beyond the pickle families
	for _, c := range f.candidates {
		if strings.HasPrefix(c.name, "sha256@") {
			t.Errorf("%s cannot hash chunks of 20000 tokens", c.name)
		}
	}
}
