package registry

import (
	"slices"
	"testing"
)

func TestRemovedWorker_ReturnsWithALossyDisk(t *testing.T) {
	const diskLocation = "LocalDiskBackend"
	w := WorkerRef{Instance: "a"}
	heartbeat := func(r *Registry) { r.Register(Registration{WorkerRef: w, ByHeartbeat: true, At: hour}) }
	for _, tt := range []struct {
		name   string
		level  int
		after  func(*Registry)
		wanted bool
	}{
		{"by a heartbeat", Level10, heartbeat, true},
		{"by a cache event", Level10, func(r *Registry) {
			r.ApplyOps(Ops{Stream: StreamRef{w, CPULocation}, Keys: keyRange(0, 1), At: hour})
		}, true},
		{"for the second time", Level10, func(r *Registry) { heartbeat(r); r.Deregister(w, hour); heartbeat(r) }, true},
		{"as a new process", Level10, func(r *Registry) { r.Register(Registration{WorkerRef: w, At: hour}) }, false},
		{"below level 10", Level9, heartbeat, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := New(Options{Shards: 1})
			r.RaiseLevel(tt.level)
			r.Register(Registration{WorkerRef: w, At: 1})
			admit(r, w, diskLocation, keyRange(0, 4))
			r.ApplyLivenessReport(LivenessReport{At: hour, Expired: []WorkerRef{w}})
			r = reload(t, r, Options{Shards: 1})
			tt.after(r)

			info, _ := r.Worker(w)
			got := slices.Contains(info.Locations, LocationInfo{Location: diskLocation, Lossy: true})
			if got != tt.wanted || len(r.Marks(w)) > 0 {
				t.Errorf("got %+v and the marks %+v, want a lossy disk = %t and no marks",
					info.Locations, r.Marks(w), tt.wanted)
			}
		})
	}
}
