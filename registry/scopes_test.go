package registry

import "testing"

func TestRegister_SeparatesScopes(t *testing.T) {
	current := Registration{WorkerRef: WorkerRef{"a", 0}, Plugin: true, ReleasesPins: true, SeparatesScopes: true}
	older := Registration{WorkerRef: current.WorkerRef, At: second, Plugin: true, ReleasesPins: true}
	other := Registration{WorkerRef: WorkerRef{"b", 0}}
	heartbeat := current
	heartbeat.At, heartbeat.ByHeartbeat = hour, true
	for _, tt := range []struct {
		name          string
		level         int
		then          func(*Registry)
		want, wantAll bool
	}{
		{"level 11", Level11, func(*Registry) {}, true, true},
		{"below level 11", Level10, func(*Registry) {}, false, false},
		{"heartbeat after an upgrade", Level10, func(r *Registry) {
			r.RaiseLevel(Level11)
			r.Register(heartbeat)
		}, true, true},
		{"immediate restart with an older plugin", Level11, func(r *Registry) { r.Register(older) }, false, false},
		{"restored from a backup", Level11, func(r *Registry) { r.MarkAllLossy(hour) }, false, false},
		{"an older engine joins", Level11, func(r *Registry) { r.Register(other) }, true, false},
		{"an older engine leaves", Level11, func(r *Registry) {
			r.Register(other)
			r.Deregister(other.WorkerRef, hour)
		}, true, true},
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
				if all := r.AllSeparateScopes(); w.SeparatesScopes != tt.want || all != tt.wantAll {
					t.Errorf("%s registry: got %t for the worker and %t for all, want %t and %t",
						name, w.SeparatesScopes, all, tt.want, tt.wantAll)
				}
			}
		})
	}
}
