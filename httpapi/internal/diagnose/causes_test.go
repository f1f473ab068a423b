package diagnose

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/registry"
)

// The engine "gone" has restarted, and no lookup has had a hit on this replica.
func TestExplain_ListsOnlyOpenCauses(t *testing.T) {
	evict := func(f *reportingFleet, w *reportingWorker, key registry.Key) {
		f.reg.Load().ApplyOps(registry.Ops{Stream: registry.StreamRef{WorkerRef: w.ref, Location: registry.CPULocation},
			Keys: []registry.Key{key}, Evict: registry.Bitmap{1}, First: w.sent, Numbered: true, At: virtualMicros()})
		w.sent++
	}
	for _, tt := range []struct {
		name string
		// setUp gets an engine that holds another prompt.
		setUp             func(f *reportingFleet, other *reportingWorker)
		want              []string
		wantMiss          string
		wantText, notText string
	}{
		{name: "the probe proves the profile", setUp: func(*reportingFleet, *reportingWorker) {},
			want: []string{"not_stored", "worker_deregistered"}, wantMiss: "not_stored", notText: "evicted"},
		{name: "no probe", setUp: func(_ *reportingFleet, other *reportingWorker) { other.hasOldPlugin = true },
			want: []string{"unknown_profile", "not_stored", "worker_deregistered"}, wantMiss: "unknown_profile"},
		{name: "the probe disproves it", setUp: func(_ *reportingFleet, other *reportingWorker) { other.probe++ },
			want: []string{"keys_unknown", "not_stored", "worker_deregistered"}, wantMiss: "unknown_profile"},
		{name: "an empty engine has another profile",
			setUp: func(f *reportingFleet, _ *reportingWorker) { f.start("empty", 0, "builtin@0", 48) },
			want:  []string{"not_stored", "worker_deregistered"}, wantMiss: "not_stored",
			wantText: "controller_pull_url"},
		{name: "an engine has had no request", setUp: func(f *reportingFleet, _ *reportingWorker) {
			f.start("idle", 0, "builtin@0", 256).usage = &pluginwire.Usage{}
		}, want: []string{"not_stored", "worker_deregistered"}, wantMiss: "not_stored", notText: "controller_pull_url"},
		{name: "another prompt was evicted",
			setUp: func(f *reportingFleet, other *reportingWorker) { evict(f, other, 7) },
			want:  []string{"not_stored", "worker_deregistered"}, wantMiss: "not_stored",
			wantText: "evicted too long ago"},
		{name: "the prompt was evicted", setUp: func(f *reportingFleet, other *reportingWorker) {
			f.serve(other, []registry.Key{registry.Key(other.probe)})
			evict(f, other, registry.Key(other.probe))
		}, want: []string{"all_evicted"}, wantMiss: "all_evicted"},
	} {
		withReportingFleet(t, 1, func(t *testing.T, f *reportingFleet) {
			other, gone := f.start("other", 0, "builtin@0", 256), f.start("gone", 0, "builtin@0", 256)
			other.usage, gone.usage = &pluginwire.Usage{}, &pluginwire.Usage{}
			f.serve(other, []registry.Key{6, 7})
			f.serve(gone, []registry.Key{8})
			reg := f.reg.Load()
			reg.Deregister(gone.ref, virtualMicros())
			delete(f.workers, gone.ref)
			first := registry.Key(other.probe)
			tt.setUp(f, other)
			f.run(10*time.Second, noTraffic)

			prompt := promptkeys.Prompt{}
			for token := range int64(256) {
				prompt.Tokens = append(prompt.Tokens, token)
			}
			var codes []string
			var text string
			for _, r := range Explain(f.finder, reg, f.collector, prompt, 0, time.Now()).Reasons {
				codes, text = append(codes, r.Code), text+r.Detail+r.Advice
			}
			if !slices.Equal(codes, tt.want) || !strings.Contains(text, tt.wantText) ||
				tt.notText != "" && strings.Contains(text, tt.notText) {
				t.Errorf("%s: got %q, want %q: %s", tt.name, codes, tt.want, text)
			}
			misses := Misses{Finder: f.finder, Reports: f.collector}
			if got := misses.Why(reg, prompt, first, time.Now()); got != tt.wantMiss {
				t.Errorf("%s: got the miss code %s, want %s", tt.name, got, tt.wantMiss)
			}
		})
	}
}
