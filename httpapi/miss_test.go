package httpapi

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/registry"
)

func TestMiss_HitHasNoMissHeader(t *testing.T) {
	r := newRig(t)
	r.register("a", 0)
	r.admit("a", 0, "L", chain(t, "builtin@0", counting(0, 300))...)
	w := r.post("/lookup", lookupBody(counting(0, 300), ""))
	wantEqual(t, "layout", layout(t, w), `{"a":["L",300]}`)
	wantEqual(t, "miss headers", len(w.Header()[rest.HeaderMiss]), 0)
}

// TestMiss_FleetSummaryIsCached tests that miss codes use a summary of the fleet that is up to a second old, but the
// current state of a requested instance.
func TestMiss_FleetSummaryIsCached(t *testing.T) {
	now := time.Unix(1_700_000_000, 0)
	r := newRig(t, func(o *Options) { o.Now = func() time.Time { return now } })
	r.register("a", 0)
	prompt := counting(0, 256)
	check := func(when, wantFleet, wantInstance string) {
		t.Helper()
		wantEqual(t, "fleet's miss code "+when, r.miss(prompt, ""), wantFleet)
		wantEqual(t, "instance's miss code "+when, r.miss(prompt, "a"), wantInstance)
	}
	check("before the sync", "not_stored", "not_stored")
	stream := registry.StreamRef{Instance: "a", Location: "LocalCPUBackend"}
	r.state.Registry().SyncStart(registry.SyncStart{Stream: stream, SyncID: "s", BatchCount: 1, At: registeredAt})
	check("at the start of the sync", "not_stored", "syncing")
	now = now.Add(time.Second - time.Nanosecond)
	check("after almost a second", "not_stored", "syncing")
	now = now.Add(time.Nanosecond)
	check("after a second", "syncing", "syncing")
}

// BenchmarkMiss measures what finding the reason adds to a miss, including a summary of a
// fleet with a thousand workers once per second.
func BenchmarkMiss(b *testing.B) {
	r := newRig(b)
	for i := range 1000 {
		r.register(string(rune('a'+i%26))+string(rune('a'+i/26)), 0)
	}
	reg := r.state.Registry()
	p := promptkeys.Prompt{Tokens: counting(0, 2048)}
	found := r.s.opts.Finder.Find(reg, p)
	if len(found.Hits) > 0 {
		b.Fatalf("got %+v, want a miss", found)
	}
	b.Run("code", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			if r.s.misses.Why(reg, p, found.First, r.s.opts.Now()) == "" {
				b.Fatal("got no miss code, want one")
			}
		}
	})
	b.Run("summary", func(b *testing.B) {
		for now := r.s.opts.Now(); b.Loop(); now = now.Add(time.Second) {
			if why := r.s.misses.Why(reg, p, found.First, now); why != "not_stored" {
				b.Fatalf("got miss code %q, want not_stored", why)
			}
		}
	})
}
