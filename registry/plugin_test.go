package registry

import "testing"

// A worker has the plugin only as long as the process that announced it is known to run.
func TestRegister_Plugin(t *testing.T) {
	ref := WorkerRef{"a", 0}
	register := func(g Registration) func(*Registry) {
		g.WorkerRef = ref
		return func(r *Registry) { r.Register(g) }
	}
	for _, tt := range []struct {
		name  string
		level int
		then  func(*Registry)
		want  bool
	}{
		{"heartbeat", Level9, register(Registration{At: hour, ByHeartbeat: true, Plugin: true}), true},
		{"below level 9", Level8, func(*Registry) {}, false},
		{"restart without it", Level9, register(Registration{At: hour}), false},
		{"immediate restart without it", Level9, register(Registration{At: second}), false},
		{"heartbeat without it", Level9, register(Registration{At: hour, ByHeartbeat: true}), false},
		{"restored from a backup", Level9, func(r *Registry) { r.MarkAllLossy(hour) }, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := New(Options{Shards: 1})
			r.RaiseLevel(tt.level)
			r.Register(Registration{WorkerRef: ref, Plugin: true})
			tt.then(r)
			if w, _ := r.Worker(ref); w.Plugin != tt.want {
				t.Errorf("got Plugin = %t, want %t", w.Plugin, tt.want)
			}
		})
	}
}

func TestRegister_ReleasesPins(t *testing.T) {
	current := Registration{WorkerRef: WorkerRef{"a", 0}, Plugin: true, ReleasesPins: true}
	older := Registration{WorkerRef: current.WorkerRef, At: second, Plugin: true}
	for _, tt := range []struct {
		name  string
		level int
		then  func(*Registry)
		want  bool
	}{
		{"level 10", Level10, func(*Registry) {}, true},
		{"below level 10", Level9, func(*Registry) {}, false},
		{"immediate restart with an older plugin", Level10, func(r *Registry) { r.Register(older) }, false},
		{"restored from a backup", Level10, func(r *Registry) { r.MarkAllLossy(hour) }, false},
	} {
		r := New(Options{Shards: 1})
		r.RaiseLevel(tt.level)
		r.Register(current)
		tt.then(r)
		if w, _ := r.Worker(current.WorkerRef); w.ReleasesPins != tt.want {
			t.Errorf("%s: got ReleasesPins = %t, want %t", tt.name, w.ReleasesPins, tt.want)
		}
	}
}
