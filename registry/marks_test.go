package registry

import "testing"

// The executor's tests cover how commands and evictions change marks. These cover the rest of their life.
func TestMarks_Lifetime(t *testing.T) {
	ref := StreamRef{WorkerRef{"a", 0}, CPULocation}
	passDay := func(r *Registry) {
		for at := second; at < markRetention+hour; at += MaxTick {
			r.ApplyLivenessReport(LivenessReport{At: at})
		}
	}
	for _, tt := range []struct {
		name string
		then func(r *Registry)
		want int
	}{
		{"the operation expires", passDay, 2},
		{"the engine restarts", func(r *Registry) { r.Register(Registration{WorkerRef: ref.WorkerRef, At: hour}) }, 0},
		{"a forgotten engine returns", func(r *Registry) {
			r.Deregister(ref.WorkerRef, second)
			r.Register(Registration{WorkerRef: ref.WorkerRef, At: hour, ByHeartbeat: true})
		}, 2},
		{"the engine stays away", func(r *Registry) {
			r.Deregister(ref.WorkerRef, second)
			passDay(r)
		}, 0},
		{"a full sync lists one chunk", func(r *Registry) {
			r.SyncStart(SyncStart{Stream: ref, SyncID: "s", TotalKeys: 1, BatchCount: 1})
			r.SyncBatch(SyncBatch{Stream: ref, SyncID: "s", Keys: []Key{1}})
			r.SyncEnd(SyncEnd{Stream: ref, SyncID: "s", TotalKeys: 1})
		}, 1},
		{"the disk evicts its copies", func(r *Registry) {
			r.ApplyOps(Ops{Stream: StreamRef{ref.WorkerRef, "LocalDiskBackend"}, Keys: []Key{1, 2}, Evict: Bitmap{3}})
		}, 2},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := New(Options{Shards: 1})
			r.RaiseLevel(Level8)
			r.Register(Registration{WorkerRef: ref.WorkerRef})
			r.ApplyOps(Ops{Stream: ref, Keys: []Key{1, 2}})
			r.CreateEvent(EventCreate{ID: "c", Kind: CommandCompress})
			change := MarkChange{
				Target: Target{"a", CPULocation}, Ranks: []int64{0}, Kind: MarkCompressed, Keys: []Key{1, 2},
				Evictions: 1,
			}
			if err := r.RecordEffects(EventEffects{ID: "c", Marks: []MarkChange{change}}); err != nil {
				t.Fatal(err)
			}
			change.Keys = make([]Key, maxMarks)
			if err := r.RecordEffects(EventEffects{ID: "c", Marks: []MarkChange{change}}); err == nil {
				t.Error("got no error beyond the limit, want one")
			}
			if err := r.FinishEvent(EventFinish{ID: "c", State: EventDone}); err != nil {
				t.Fatal(err)
			}
			tt.then(r)

			loader, err := NewLoader(r.State(), Options{Shards: 1})
			if err != nil {
				t.Fatal(err)
			}
			got, _ := r.markUsage(MarkCompressed)
			restored, _ := loader.reg.markUsage(MarkCompressed)
			if got != tt.want || restored != tt.want {
				t.Errorf("got %d marks, and %d from a snapshot, want %d", got, restored, tt.want)
			}
		})
	}
}
