package diagnose

import (
	"fmt"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

func TestReportHazards(t *testing.T) {
	for _, tt := range []struct {
		name              string
		kind              registry.MarkKind
		stored, marked    int
		evicts, asksPeers bool
		plugin            bool
		want              string
	}{
		{name: "idle"},
		{name: "P2P lookups", asksPeers: true, want: "async_loading problem"},
		{name: "compressed", kind: registry.MarkCompressed, stored: 4, marked: 1, want: "compressed_prompts problem"},
		{name: "compressed chunks are gone", kind: registry.MarkCompressed, marked: 1},
		{name: "short prompt on a new engine", kind: registry.MarkMoved, stored: 4, marked: 4},
		{name: "compressed, with the plugin", kind: registry.MarkCompressed, stored: 4, marked: 1, plugin: true},
		{name: "moves to a small cache", kind: registry.MarkMoved, stored: 12, marked: 8, evicts: true,
			want: "filled_by_moves problem"},
		{name: "few moves", kind: registry.MarkMoved, stored: 80, marked: 32, evicts: true},
		{name: "many moves", kind: registry.MarkMoved, stored: 80, marked: 48, want: "filled_by_moves notice"},
		{name: "many moves to a full cache", kind: registry.MarkMoved, stored: 80, marked: 48, evicts: true,
			want: "filled_by_moves problem"},
		{name: "few pins", kind: registry.MarkPinned, stored: 80, marked: 32, evicts: true},
		{name: "many pins", kind: registry.MarkPinned, stored: 80, marked: 48, want: "filled_by_pins notice"},
		{name: "many pins in a full cache", kind: registry.MarkPinned, stored: 80, marked: 48, evicts: true,
			want: "filled_by_pins problem"},
		{name: "many pins, with a plugin before 0.15", kind: registry.MarkPinned, stored: 80, marked: 48,
			evicts: true, plugin: true, want: "filled_by_pins problem"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			keys := make([]registry.Key, 80)
			for i := range keys {
				keys[i] = registry.Key(i + 1)
			}
			reg := registry.New(registry.Options{Shards: 1})
			reg.RaiseLevel(registry.NewestLevel)
			reg.CreateEvent(registry.EventCreate{ID: "op"})
			for rank := range int64(2) {
				w := registry.WorkerRef{Instance: "a", Worker: rank}
				stream := registry.StreamRef{WorkerRef: w, Location: registry.CPULocation}
				reg.Register(registry.Registration{WorkerRef: w, Plugin: tt.plugin})
				reg.ApplyOps(registry.Ops{Stream: stream, Keys: keys[:tt.stored]})
				if err := reg.RecordEffects(registry.EventEffects{ID: "op", Marks: []registry.MarkChange{{
					Target: registry.Target{Instance: "a", Location: stream.Location}, Ranks: []int64{rank},
					Kind: tt.kind, Keys: keys[:tt.marked], Evictions: 1,
				}}}); err != nil {
					t.Fatal(err)
				}
				if tt.evicts {
					newest := keys[tt.stored-3 : tt.stored]
					reg.ApplyOps(registry.Ops{Stream: stream, Keys: newest, Evict: registry.Bitmap{7}})
				}
				if tt.asksPeers {
					reg.RecordP2PLookup(w)
				}
			}
			got := ""
			ReportHazards(reg, reg.Instances()[0], "n1", func(f problem.Finding) {
				got += fmt.Sprintf("%s %s", f.Code, problem.SeverityOf(f))
			})
			if got != tt.want {
				t.Errorf("got findings %q, want %q", got, tt.want)
			}
		})
	}
}

func TestReportCacheFailures(t *testing.T) {
	reg := registry.New(registry.Options{Shards: 1})
	register := func(instance string, stored ...registry.Key) registry.WorkerRef {
		w := registry.WorkerRef{Instance: instance}
		reg.Register(registry.Registration{WorkerRef: w})
		cpu := registry.StreamRef{WorkerRef: w, Location: registry.CPULocation}
		reg.ApplyOps(registry.Ops{Stream: cpu, Keys: stored})
		return w
	}
	register("idle")
	reg.SetCachePaused(register("paused", 1), "its store is down")
	reg.SetCacheFailed(register("failed"), true)
	reg.SetCacheFailed(register("started since", 1), true)

	var got []string
	ReportCacheFailures(reg, func(f problem.Finding) { got = append(got, f.Name+": "+f.Detail) })
	want := []string{"failed: LMCache has not started its storage, so nothing is cached", "paused: its store is down"}
	if !slices.Equal(got, want) {
		t.Errorf("got findings %q, want %q", got, want)
	}
}
