package registry

import "testing"

// TestRegister_SeparatesScopes tests when a worker, and the whole fleet, are known to separate scopes, both in the live
// registry and in one that is loaded from its state.
func TestRegister_SeparatesScopes(t *testing.T) {
	current := Registration{WorkerRef: WorkerRef{"a", 0}, Plugin: true, ReleasesPins: true, SeparatesScopes: true}
	older := Registration{WorkerRef: current.WorkerRef, At: second, Plugin: true, ReleasesPins: true}
	other := Registration{WorkerRef: WorkerRef{"b", 0}}
	heartbeat := current
	heartbeat.At, heartbeat.ByHeartbeat = hour, true
	for _, tt := range []struct {
		name       string
		level      int
		then       func(*Registry) // runs after current has registered
		wantWorker bool            // WorkerInfo.SeparatesScopes of current
		wantAll    bool            // AllSeparateScopes
	}{
		{name: "level 11", level: Level11, then: func(*Registry) {}, wantWorker: true, wantAll: true},
		{name: "below level 11", level: Level10, then: func(*Registry) {}},
		{
			name:  "heartbeat after an upgrade",
			level: Level10,
			then: func(r *Registry) {
				r.RaiseLevel(Level11)
				r.Register(heartbeat)
			},
			wantWorker: true,
			wantAll:    true,
		},
		{name: "immediate restart with an older plugin", level: Level11, then: func(r *Registry) { r.Register(older) }},
		{name: "restored from a backup", level: Level11, then: func(r *Registry) { r.MarkAllLossy(hour) }},
		{
			name:       "an older engine joins",
			level:      Level11,
			then:       func(r *Registry) { r.Register(other) },
			wantWorker: true,
		},
		{
			name:  "an older engine leaves",
			level: Level11,
			then: func(r *Registry) {
				r.Register(other)
				r.Deregister(other.WorkerRef, hour)
			},
			wantWorker: true,
			wantAll:    true,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := New(Options{Shards: 1})
			r.RaiseLevel(tt.level)
			r.Register(current)
			tt.then(r)
			loader, err := NewLoader(r.State(), Options{Shards: 1})
			if err != nil {
				t.Fatal(err)
			}
			for name, r := range map[string]*Registry{"live": r, "loaded": loader.reg} {
				w, _ := r.Worker(current.WorkerRef)
				if all := r.AllSeparateScopes(); w.SeparatesScopes != tt.wantWorker || all != tt.wantAll {
					t.Errorf("%s registry: got %t for the worker and %t for all, want %t and %t",
						name, w.SeparatesScopes, all, tt.wantWorker, tt.wantAll)
				}
			}
		})
	}
}
