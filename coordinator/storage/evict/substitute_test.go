package evict_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
)

// addDisconnectedPool adds a shared pool in which only the last server can delete. The first has stored 100 chunks.
func (f *fleet) addDisconnectedPool(adapter string, disconnected int) (writer, healthy server) {
	servers := f.addSharedPool(adapter, disconnected+1)
	servers[0].storeEach(0, 100)
	f.Run(reportTime)
	for _, s := range servers[:disconnected] {
		s.IgnoreDeletes(true)
	}
	return servers[0], servers[disconnected]
}

func (s server) wantFiles(t *testing.T, least, most int) {
	t.Helper()
	if files, keys := s.disk.Len(), s.f.indexed(); files < least || files > most || keys != files {
		t.Errorf("got %d files and %d keys, want equal numbers from %d to %d", files, keys, least, most)
	}
}

func TestDisconnectedServer_DoesNotStallALimitOrAQuota(t *testing.T) {
	for _, adapter := range []string{"s3", "valkey", "fs", "fs_native"} {
		for name, bound := range bounds {
			for _, disconnected := range []int{1, 5} {
				t.Run(fmt.Sprint(adapter, "/", name, "/", disconnected), func(t *testing.T) {
					f := newFleet(t)
					_, healthy := f.addDisconnectedPool(adapter, disconnected)
					healthy.storeEach(100, 140)
					bound(f, 120)
					f.Run(2 * time.Minute)
					healthy.wantFiles(t, 90, 120)
					if newer := healthy.countFiles(100, 140); newer < 38 {
						t.Errorf("got %d of the 40 newest files, want all but the probes", newer)
					}
				})
			}
		}
	}
}

func TestDisconnectedServer_DoesNotStallExpiry(t *testing.T) {
	for _, adapter := range []string{"s3", "valkey", "fs"} {
		t.Run(adapter, func(t *testing.T) {
			f := newFleet(t)
			_, healthy := f.addDisconnectedPool(adapter, 2)
			f.enforce(l2policy.Policy{MaxIdle: 2 * time.Minute})
			f.Run(5 * time.Minute)
			healthy.wantFiles(t, 0, 0)
		})
	}
}

func TestDisconnectedServer_OnlyDelaysALimitUnderSteadyWrites(t *testing.T) {
	const locationWaitSeconds = 30 // These servers never report their location, for which a limit waits.
	for adapter, delaySeconds := range map[string]int{"s3": 20, "valkey": 40} {
		t.Run(adapter, func(t *testing.T) {
			f := newFleet(t)
			_, healthy := f.addDisconnectedPool(adapter, 1)
			f.enforce(limitOf(100))
			peak, ceiling := 0, 100+locationWaitSeconds+delaySeconds
			for n := 100; n < 300; n++ {
				healthy.storeEach(n, n+1)
				f.Run(time.Second)
				peak = max(peak, healthy.disk.Len())
			}
			if old := healthy.countFiles(0, 100); peak > ceiling || old > 0 {
				t.Errorf("got a peak of %d files and %d old ones, want at most %d and 0", peak, old, ceiling)
			}
		})
	}
}

func TestDisconnectedServer_AnyServerThatRecoversTakesOver(t *testing.T) {
	f := newFleet(t)
	_, last := f.addDisconnectedPool("s3", 2)
	last.IgnoreDeletes(true)
	f.enforce(limitOf(50))
	f.Run(3 * time.Minute)
	last.wantFiles(t, 100, 100)

	last.IgnoreDeletes(false)
	f.Run(2 * time.Minute)
	last.wantFiles(t, 40, 50)
}

func TestDisconnectedServer_StillGetsEachOfItsDeletesFirst(t *testing.T) {
	f := newFleet(t)
	writer, healthy := f.addDisconnectedPool("s3", 1)
	first := map[int]string{} // by chunk number
	f.OnDelete(func(server string, keys []chunks.Key) {
		for _, key := range keys {
			if n := f.numbers[string(key.Hash)]; first[n] == "" {
				first[n] = server
			}
		}
	})
	f.enforce(limitOf(100))
	for n := 100; n < 250; n++ {
		healthy.storeEach(n, n+1)
		f.Run(time.Second)
	}
	for n := range 100 {
		if first[n] != writer.ID() {
			t.Fatalf("the first delete of chunk %d went to %q, want %q", n, first[n], writer.ID())
		}
	}
}
