package httpapi

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/prompt"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/registry"
)

// markPrompt marks a prompt as compressed or moved in the CPU cache of an instance's rank 1, as the executor does. The
// mark ends after the given number of evictions, and 0 removes it.
func (r *rig) markPrompt(instance string, kind registry.MarkKind, tokens []int64, evictions int64) {
	r.t.Helper()
	change := registry.MarkChange{
		Target: registry.Target{Instance: instance, Location: registry.CPULocation}, Ranks: []int64{1}, Kind: kind,
		Head: prompt.HeadHash(lmcache.TokensOf(tokens...)), Evictions: evictions,
	}
	for _, key := range chain(r.t, "builtin@0", tokens) {
		change.Keys = append(change.Keys, registry.Key(key))
	}
	if kind == registry.MarkCompressedPrompt {
		change.Keys = []registry.Key{1}
	}
	reg, id := r.state.Registry(), fmt.Sprint(instance, evictions)
	reg.CreateEvent(registry.EventCreate{ID: id})
	if err := reg.RecordEffects(registry.EventEffects{ID: id, Marks: []registry.MarkChange{change}}); err != nil {
		r.t.Fatal(err)
	}
}

// TestLookups_AvoidEnginesThatCannotServe tests how each route reports an engine that holds a prompt but cannot serve
// it. Engine a holds the whole prompt on two ranks, and engine b holds its first chunk.
func TestLookups_AvoidEnginesThatCannotServe(t *testing.T) {
	prompt := counting(0, 1024)
	other := counting(5000, 512)
	sibling := slices.Concat(prompt[:256], other) // shares its first chunk with prompt
	compress := func(tokens []int64) func(*rig) {
		return func(r *rig) { r.markPrompt("a", registry.MarkCompressed, tokens, registry.EvictionsPerCompression) }
	}
	compressWithUnknownKeys := func(tokens []int64) func(*rig) {
		return func(r *rig) {
			r.markPrompt("a", registry.MarkCompressedPrompt, tokens, registry.EvictionsPerCompression)
		}
	}
	for _, tt := range []struct {
		name       string
		change     func(*rig)
		plugin     bool   // a has the engine plugin
		onDisk     bool   // a holds the prompt on disk, and not in its CPU cache
		wantReason string // a part of the diagnosis, or "" if a can serve
	}{
		{
			name:       "suspect",
			change:     func(r *rig) { r.state.Registry().SetPeerRefuses("a", "", true) },
			wantReason: "no heartbeat",
		},
		{name: "compressed", change: compress(prompt), wantReason: "crashes vLLM"},
		{name: "compressed with the plugin", change: compress(prompt), plugin: true, wantReason: "as a miss"},
		{name: "shared prefix is compressed", change: compress(sibling), wantReason: "crashes vLLM"},
		{name: "compressed with unknown keys", change: compressWithUnknownKeys(sibling), wantReason: "crashes vLLM"},
		{name: "another prompt is compressed", change: compress(other)},
		{name: "another prompt with unknown keys", change: compressWithUnknownKeys(other)},
		{
			name: "decompressed",
			change: func(r *rig) {
				compress(prompt)(r)
				r.markPrompt("a", registry.MarkCompressed, prompt, 0)
			},
		},
		{
			name:   "only the disk's copy is left",
			change: func(r *rig) { r.markPrompt("a", registry.MarkCompressed, prompt, 1) },
			onDisk: true,
		},
		{name: "moved", change: func(r *rig) { r.markPrompt("a", registry.MarkMoved, prompt, 1) }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := newRig(t)
			keys := chain(t, "builtin@0", prompt)
			location := registry.CPULocation
			if tt.onDisk {
				location = diskLocation
			}
			for rank := range int64(2) {
				r.state.Registry().Register(registry.Registration{
					Instance: "a", Worker: rank, Plugin: tt.plugin,
				})
				r.admit("a", rank, location, keys...)
			}
			r.register("b", 0)
			r.admit("b", 0, registry.CPULocation, keys[0])
			tt.change(r)

			canServe := tt.wantReason == ""
			wouldCrash := tt.wantReason == "crashes vLLM"

			// /lookup lists a last if it cannot serve, and /query omits it.
			hitOfA := `"a":["` + location + `",1024]`
			hitOfB := `"b":["LocalCPUBackend",256]`
			wantLayout := hitOfA + "," + hitOfB + "}"
			wantOffered := []string{"a", "b"}
			if !canServe {
				wantLayout = hitOfB + "," + hitOfA + "}"
				wantOffered = []string{"b"}
			}
			if wouldCrash || tt.name == "suspect" {
				wantLayout += `,"unavailable":["a"]`
			}
			wantLayout += "}"
			body := lookupBody(prompt, "")
			if got := r.post("/lookup", body).Body.String(); !strings.Contains(got, wantLayout) {
				t.Errorf("/lookup: got %s, want %s", got, wantLayout)
			}
			fast, _, _ := r.s.quickLookup("application/json", []byte(body), nil)
			if !strings.Contains(string(fast), wantLayout) {
				t.Errorf("fast path: got %s, want %s", fast, wantLayout)
			}

			var offered struct{ Instances map[string]any }
			w := r.post("/query", strings.Replace(body, `"tokens"`, `"model_name":"m","token_ids"`, 1))
			if err := json.Unmarshal(w.Body.Bytes(), &offered); err != nil {
				t.Fatal(err)
			}
			if !slices.Equal(slices.Sorted(maps.Keys(offered.Instances)), wantOffered) {
				t.Errorf("/query: got %s, want only %q", w.Body, wantOffered)
			}
			if strings.Contains(w.Body.String(), `"unavailable":["a"]`) != wouldCrash {
				t.Errorf("/query: got %s, want a to be unavailable: %t", w.Body, wouldCrash)
			}

			reasons := fmt.Sprint(r.diagnose(prompt, "").Reasons)
			approved := strings.Contains(reasons, "No action needed")
			warnsNeedlessly := tt.plugin && strings.Contains(reasons, "crash")
			if approved != canServe || !strings.Contains(reasons, tt.wantReason) || warnsNeedlessly {
				t.Errorf("/diagnose: got %s, want the objection %q and no other", reasons, tt.wantReason)
			}
		})
	}
}

// BenchmarkFindWithMarks measures what marks add to the search for a prompt that 16 engines hold.
func BenchmarkFindWithMarks(b *testing.B) {
	for _, bb := range []struct {
		name, instance string
		kind           registry.MarkKind
	}{
		{name: "none"},
		{"moved", "0", registry.MarkMoved},
		{"compressed-elsewhere", "other", registry.MarkCompressed},
		{"compressed", "0", registry.MarkCompressed},
	} {
		b.Run(bb.name, func(b *testing.B) {
			r, prompt := newRig(b), promptkeys.Prompt{Tokens: counting(0, 2048)}
			r.register("other", 1)
			for i := range 16 {
				r.register(fmt.Sprint(i), 1)
				r.admit(fmt.Sprint(i), 1, registry.CPULocation, chain(b, "builtin@0", prompt.Tokens)...)
			}
			if bb.kind != "" {
				r.markPrompt(bb.instance, bb.kind, prompt.Tokens, 1)
			}
			b.ReportAllocs()
			for b.Loop() {
				if hits := r.s.opts.Finder.Find(r.state.Registry(), prompt).Hits; len(hits) != 16 {
					b.Fatalf("got %d hits, want 16", len(hits))
				}
			}
		})
	}
}
