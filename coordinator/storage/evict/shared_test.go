package evict_test

import (
	"fmt"
	"testing"
	"time"
)

// Something else has removed all files that the idle servers wrote, and only the last server still writes.
func TestSharedPool_EvictsAlthoughAllFilesOfAServerAreGone(t *testing.T) {
	const missing, written, room = 300, 200, 150
	for _, adapter := range []string{"fs", "fs_native"} {
		for name, bound := range bounds {
			for _, idle := range []int{1, 10} {
				t.Run(fmt.Sprint(adapter, "/", name, "/", idle), func(t *testing.T) {
					f := newFleet(t)
					servers := f.addSharedPool(adapter, idle+1)
					for n := range missing {
						servers[n%idle].storeEach(n, n+1)
					}
					f.Run(reportTime)
					writer := servers[idle]
					writer.removeFiles(0, missing)
					writer.storeEach(missing, missing+written)
					bound(f, room)
					f.Run(5 * time.Minute)
					if files := writer.disk.Len(); f.indexed() > room || files > f.indexed() || files < room*7/10 {
						t.Errorf("got %d keys and %d files, want both a little below %d", f.indexed(), files, room)
					}

					// A probe that met a missing file stays in the index until eviction reaches it.
					for n := missing + written; n < missing+written+room; n++ {
						writer.storeEach(n, n+1)
						f.Run(2 * time.Second)
					}
					f.Run(time.Minute)
					if f.indexed() != writer.disk.Len() {
						t.Errorf("got %d keys for %d files after further writes", f.indexed(), writer.disk.Len())
					}
				})
			}
		}
	}
}

func TestSharedPool_KeepsTheIndexWhileNoServerMayDelete(t *testing.T) {
	for _, adapter := range []string{"fs", "fs_native"} {
		for name, bound := range bounds {
			f := newFleet(t)
			for i, s := range f.addSharedPool(adapter, 3) {
				s.storeEach(100*i, 100*i+100)
				s.denyDeletes(true)
			}
			bound(f, 50)
			f.Run(10 * time.Minute)
			if f.indexed() != 300 {
				t.Errorf("%s, %s: got %d keys, want all 300", adapter, name, f.indexed())
			}
			if name == "quota" && f.deleted > 450 {
				t.Errorf("%s: got deletes for %d keys, want at most 450, with pauses between the rounds", adapter,
					f.deleted)
			}
		}
	}
}
