package servers

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
)

// A leased chunk stays although its tenant is over its quota, and each use extends a renewable lease. A lease neither
// ends early nor outlives its end by a second, also across a leader change.
func TestLeases(t *testing.T) {
	withStorageFleet(t, eachSecond, []string{"t"}, func(f *storageFleet) {
		f.storeChunks(0, 1, 3)
		began := time.Now()
		const ttl = 60                                          // in seconds
		for chunk, renew := range map[int]int64{1: 0, 2: ttl} { // Only the lease of chunk 2 is renewable.
			idempotencyKey := uint64(ttl + renew)
			f.state.Commit(t, mpfsm.EncodeLease(idempotencyKey, []chunks.Key{f.key(0, chunk)},
				directory.Lease{Until: began.Unix() + ttl, Renew: renew}, directory.NoQuota))
		}
		f.state.Commit(t, mpfsm.EncodeQuota("t", chunkBytes))
		wantLeasedAt := func(when time.Duration, want int) {
			t.Helper()
			time.Sleep(time.Until(began.Add(when)))
			synctest.Wait()
			if n, _ := f.dir.Pins("", "", 0, 0); n != want {
				t.Errorf("after %s, %d keys are leased, want %d", when, n, want)
			}
		}
		f.wantDeletes(10*time.Second, "the chunk without a lease", "mp-0: 3")
		// After this use at 10 s, the lease of chunk 1 still ends at 60 s, and that of chunk 2 at 70 s.
		f.use(0, 1)
		f.use(0, 2)
		wantLeasedAt(59900*time.Millisecond, 2)
		f.elect()
		wantLeasedAt(61*time.Second, 1)
		wantLeasedAt(69900*time.Millisecond, 1)
		wantLeasedAt(71*time.Second, 0)
		f.wantDeletes(10*time.Second, "after both leases and the new leader's wait", "mp-0: 1; mp-0: 2")
	})
}
