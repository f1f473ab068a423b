package promptkeys

import (
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

func TestKeysOf(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{ChunkSizes: []int{256, 64}})
	tokens := promptOf(1, 600)
	reg.store(cached{instance: "a", profile: "builtin@0", tokens: tokens, chunks: 1})
	f.Find(reg.Registry, Prompt{Tokens: tokens}) // The profile of a is now in use, but not that of b.
	reg.store(cached{instance: "b", profile: "xxhash_cbor@seed=123", chunkSize: 64, tokens: tokens, chunks: 1})
	reg.store(cached{instance: "c", profile: "builtin@0", tokens: promptOf(2, 256)})

	for _, tt := range []struct {
		name, instance string
		tokens         []int64
	}{
		{name: "an instance with another prompt", instance: "c", tokens: tokens},
		{name: "an unknown instance", instance: "nobody", tokens: tokens},
		{name: "no instance", instance: "", tokens: tokens},
		{name: "no tokens", instance: "a", tokens: nil},
		{name: "less than a chunk", instance: "b", tokens: tokens[:63]},
	} {
		t.Run("finds nothing for "+tt.name, func(t *testing.T) {
			if keys, ok := f.KeysOf(reg.Registry, tt.instance, tt.tokens); ok {
				t.Errorf("got keys under %s, want none", keys.candidate.name)
			}
		})
	}

	for _, tt := range []struct {
		instance, wantProfile string
		wantChunkSize         int
	}{
		{instance: "a", wantProfile: "builtin@0", wantChunkSize: 256},
		{instance: "b", wantProfile: "xxhash_cbor@seed=123", wantChunkSize: 64},
	} {
		t.Run("finds "+tt.wantProfile, func(t *testing.T) {
			keys, ok := f.KeysOf(reg.Registry, tt.instance, tokens)
			if !ok || keys.candidate.name != tt.wantProfile || keys.candidate.size != tt.wantChunkSize {
				t.Fatalf("got %+v, %t, want %s with chunks of %d", keys.candidate, ok, tt.wantProfile, tt.wantChunkSize)
			}
			// The keys stay valid after the instance has dropped its chunks.
			reg.Deregister(registry.WorkerRef{Instance: tt.instance}, at+1)
			checkLastKeys(t, keys, tokens)
			if _, ok := f.KeysOf(reg.Registry, tt.instance, tokens); ok {
				t.Error("got keys after the deregistration, want none")
			}
		})
	}

	t.Run("prefers the profile of the instance's last hit", func(t *testing.T) {
		const lastHit = "builtin@seed=0"
		otherPrompt := promptOf(4, 256)
		reg.store(cached{instance: "d", profile: lastHit, tokens: tokens, chunks: 1})
		reg.store(cached{instance: "d", profile: "builtin@0", tokens: tokens, chunks: 1})
		reg.store(cached{instance: "d", profile: lastHit, tokens: otherPrompt, chunks: 1})
		f.Find(reg.Registry, Prompt{Tokens: otherPrompt})
		if keys, ok := f.KeysOf(reg.Registry, "d", tokens); !ok || keys.candidate.name != lastHit {
			t.Errorf("got %+v, %t, want %s", keys.candidate, ok, lastHit)
		}
	})

	t.Run("the zero value has no last key", func(t *testing.T) {
		if key, ok := (Keys{}).Last(256); ok {
			t.Errorf("got the key %d, want none", key)
		}
	})
}

// checkLastKeys compares Keys.Last with the prompt's chain of keys, for prefixes that end around chunk boundaries.
func checkLastKeys(t *testing.T, keys Keys, tokens []int64) {
	t.Helper()
	profile, err := lmcache.ParseProfile(keys.candidate.name)
	if err != nil {
		t.Fatal(err)
	}
	const withPartialChunk = true
	chain := profile.Chain(tokens, keys.candidate.size, withPartialChunk)
	for _, length := range []int{0, 1, 63, 64, 255, 256, 300, 512, 599, 600, 1000} {
		chunks := length / keys.candidate.size
		if length >= len(tokens) { // A partial chunk counts only at the end of the prompt.
			chunks = len(chain)
		}
		key, ok := keys.Last(length)
		if ok != (chunks > 0) || ok && key != registry.Key(chain[chunks-1]) {
			t.Errorf("Last(%d) = %d, %t, want the last key of the first %d chunks", length, key, ok, chunks)
		}
	}
}
