package httpapi

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/registry"
)

// TestMiss_OnEmptyAnswersOnly: a hit has no reason.
func TestMiss_OnEmptyAnswersOnly(t *testing.T) {
	r := newRig(t)
	r.register("a", 0)
	r.admit("a", 0, "L", chain(t, "builtin@0", counting(0, 300))...)
	w := r.post("/lookup", lookupBody(counting(0, 300), ""))
	if v, there := w.Header()[rest.HeaderMiss]; there || layout(t, w) == "{}" {
		t.Errorf("%q with %s", v, w.Body)
	}
}

// TestMiss_LooksOnceASecond: the state of the whole fleet is summarized once per second,
// and that of a single instance for every miss.
func TestMiss_LooksOnceASecond(t *testing.T) {
	now := time.Unix(1_700_000_000, 0)
	r := newRig(t, func(o *Options) { o.Now = func() time.Time { return now } })
	r.register("a", 0)
	prompt := counting(0, 256)
	sync := func(instance string) {
		r.state.Registry().SyncStart(
			registry.SyncStart{Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: instance},
				Location: "LocalCPUBackend"}, SyncID: "s", BatchCount: 1, At: day})
	}
	for _, c := range []struct {
		after      time.Duration
		sync       bool
		fleet, one string
	}{{0, false, "not_stored", "not_stored"}, {0, true, "not_stored", "syncing"},
		{time.Second - 1, false, "not_stored", "syncing"}, {1, false, "syncing", "syncing"}} {
		now = now.Add(c.after)
		if c.sync {
			sync("a")
		}
		if got := r.miss(prompt, ""); got != c.fleet {
			t.Errorf("fleet %s, want %s", got, c.fleet)
		}
		if got := r.miss(prompt, "a"); got != c.one {
			t.Errorf("instance %s, want %s", got, c.one)
		}
	}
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
		b.Fatalf("%+v", found)
	}
	b.Run("code", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			if r.s.misses.Why(reg, p, found.First, r.s.opts.Now()) == "" {
				b.Fatal("no reason")
			}
		}
	})
	b.Run("look", func(b *testing.B) {
		for now := r.s.opts.Now(); b.Loop(); now = now.Add(time.Second) {
			if why := r.s.misses.Why(reg, p, found.First, now); why != "not_stored" {
				b.Fatal(why)
			}
		}
	})
}
