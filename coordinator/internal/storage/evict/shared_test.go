package evict

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/l2policy"
)

// addSharedPool adds servers that mount the same pool.
func (f *fleet) addSharedPool(backend string, serverCount int) (servers []*server) {
	files := map[uint64]int64{}
	for i := range serverCount {
		s := &server{fleet: f, files: files}
		s.Holder = chunks.Holder{Instance: fmt.Sprint("mp-", i), Tier: chunks.L2, Backend: backend, Shared: true}
		f.servers[s.Instance] = s
		s.restart()
		servers = append(servers, s)
	}
	return servers
}

// newFleetWithRoomFor returns a fleet that evicts above a number of chunks, because of a quota or of a limit.
func newFleetWithRoomFor(t *testing.T, why reason, chunkCount int64) *fleet {
	if why == overLimit {
		return newFleet(t, limitOf(chunkCount))
	}
	f := newFleet(t, l2policy.Policy{})
	f.dir.SetDefaultQuota(chunkCount * chunkBytes)
	return f
}

// Something else has removed all files that the idle servers wrote, and only the last server still writes.
func TestSharedPool_EvictsAlthoughAllFilesOfAServerAreGone(t *testing.T) {
	const missing, written, room = 300, 200, 150
	for _, backend := range []string{"fs", "fs_native"} {
		for name, why := range map[string]reason{"quota": overQuota, "limit": overLimit} {
			for _, idle := range []int{1, 10} {
				t.Run(fmt.Sprint(backend, "/", name, "/", idle), func(t *testing.T) {
					f := newFleetWithRoomFor(t, why, room)
					servers := f.addSharedPool(backend, idle+1)
					for chunk := range uint64(missing) {
						servers[int(chunk)%idle].store(chunk)
					}
					writer := servers[idle]
					clear(writer.files)
					writer.storeEach(missing, missing+written)
					f.elect(0)
					f.runFor(5 * time.Minute)
					files, indexed := len(writer.files), f.dir.Chunks().Keys()
					if indexed != int64(files) || files > room || files < room*7/10 {
						t.Errorf("got %d keys and %d files, want both a little below %d", indexed, files, room)
					}
				})
			}
		}
	}
}

func TestSharedPool_KeepsTheIndexWhileNoServerMayDelete(t *testing.T) {
	for _, backend := range []string{"fs", "fs_native"} {
		for _, why := range []reason{overQuota, overLimit} {
			f := newFleetWithRoomFor(t, why, 50)
			for i, s := range f.addSharedPool(backend, 3) {
				s.storeEach(uint64(100*i), uint64(100*i+100))
				s.denied = true
			}
			f.elect(0)
			f.runFor(10 * time.Minute)
			if indexed := f.dir.Chunks().Keys(); indexed != 300 {
				t.Errorf("%s, reason %d: got %d keys, want all 300", backend, why, indexed)
			}
			if why == overQuota && f.deleted > 400 {
				t.Errorf("%s: got deletes for %d keys, want at most 400, with pauses between the rounds", backend,
					f.deleted)
			}
		}
	}
}
