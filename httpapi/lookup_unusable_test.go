package httpapi

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/prompt/prompthash"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// markPrompt marks a prompt in the CPU cache of an instance's rank 1, as the executor does. 0 evictions unmark it.
func (r *rig) markPrompt(instance string, kind registry.MarkKind, tokens []int64, evictions int64) {
	r.t.Helper()
	change := registry.MarkChange{
		Target: registry.Target{Instance: instance, Location: registry.CPULocation}, Ranks: []int64{1}, Kind: kind,
		Head: prompthash.Head(lmcache.TokensOf(tokens...)), Evictions: evictions,
	}
	for _, key := range chain(r.t, "builtin@0", tokens) {
		change.Keys = append(change.Keys, registry.Key(key))
	}
	if kind == registry.MarkCompressedPrompt {
		change.Keys = []registry.Key{1}
	}
	reg, id := r.state.Registry(), fmt.Sprint(instance, evictions)
	reg.RaiseLevel(registry.Level8)
	reg.CreateEvent(registry.EventCreate{ID: id})
	if err := reg.RecordEffects(registry.EventEffects{ID: id, Marks: []registry.MarkChange{change}}); err != nil {
		r.t.Fatal(err)
	}
}

// Engine a holds the whole prompt on two ranks, and engine b its first chunk.
func TestLookups_AvoidEnginesThatCannotServe(t *testing.T) {
	prompt, other := counting(0, 1024), counting(5000, 512)
	sibling := slices.Concat(prompt[:256], other)
	mark := func(kind registry.MarkKind, tokens []int64, evictions ...int64) func(*rig) {
		return func(r *rig) {
			for _, n := range evictions {
				r.markPrompt("a", kind, tokens, n)
			}
		}
	}
	for _, tt := range []struct {
		name           string
		change         func(*rig)
		plugin, onDisk bool
		wantReason     string // "" if a can serve
	}{
		{name: "suspect", change: func(r *rig) { r.state.Registry().SetPeerRefuses("a", "", true) },
			wantReason: "no heartbeat"},
		{name: "compressed", change: mark(registry.MarkCompressed, prompt, 2), wantReason: "crashes vLLM"},
		{name: "compressed with the plugin", change: mark(registry.MarkCompressed, prompt, 2), plugin: true,
			wantReason: "as a miss"},
		{name: "shared prefix is compressed", change: mark(registry.MarkCompressed, sibling, 2),
			wantReason: "crashes vLLM"},
		{name: "compressed with unknown keys", change: mark(registry.MarkCompressedPrompt, sibling, 2),
			wantReason: "crashes vLLM"},
		{name: "another prompt is compressed", change: mark(registry.MarkCompressed, other, 2)},
		{name: "another prompt with unknown keys", change: mark(registry.MarkCompressedPrompt, other, 2)},
		{name: "decompressed", change: mark(registry.MarkCompressed, prompt, 2, 0)},
		{name: "only the disk's copy is left", change: mark(registry.MarkCompressed, prompt, 1), onDisk: true},
		{name: "moved", change: mark(registry.MarkMoved, prompt, 1)},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r, keys, location := newRig(t), chain(t, "builtin@0", prompt), registry.CPULocation
			if tt.onDisk {
				location = diskLocation
			}
			r.state.Registry().RaiseLevel(registry.Level9)
			for rank := range int64(2) {
				r.state.Registry().Register(registry.Registration{
					WorkerRef: registry.WorkerRef{Instance: "a", Worker: rank}, Plugin: tt.plugin,
				})
				r.admit("a", rank, location, keys...)
			}
			r.register("b", 0)
			r.admit("b", 0, registry.CPULocation, keys[0])
			tt.change(r)

			a, b := `"a":["`+location+`",1024]`, `"b":["LocalCPUBackend",256]`
			wantLayout, wantOffered := a+","+b, []string{"a", "b"}
			if tt.wantReason != "" {
				wantLayout, wantOffered = b+","+a, []string{"b"}
			}
			wouldCrash := tt.wantReason == "crashes vLLM"
			wantLayout += "}"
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
			if approved != (tt.wantReason == "") || !strings.Contains(reasons, tt.wantReason) || warnsNeedlessly {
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
