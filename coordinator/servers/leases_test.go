package servers

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// TestLeases: what is leased stays, although its tenant is over its quota, until its time is over. Each use begins that
// anew if it is to be renewed. A lease neither ends early nor outlives its end by a second, whoever leads.
func TestLeases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, eachSecond, "a")
		fs := chunks.Holder{Instance: "a", Backend: "fs"}
		f.store(fs, "t", 0, "010203")
		began := time.Now()
		for hash, renew := range map[string]int64{"01": 0, "02": 60} {
			keys := []chunks.Key{{Hash: []byte(hash), Model: "m", Salt: "t", Rank: 1<<24 | 1<<8}}
			f.commit(coordinator.EncodeLease(uint64(60+renew), keys,
				directory.Lease{Until: began.Unix() + 60, Renew: renew}, directory.NoQuota))
		}
		f.commit(coordinator.EncodeQuota("t", 100))
		leased := func(when time.Duration, want int) {
			t.Helper()
			time.Sleep(time.Until(began.Add(when)))
			synctest.Wait()
			if n, _ := f.dir.Pins("", "", 0, 0); n != want {
				t.Errorf("after %s, %d keys are leased, want %d", when, n, want)
			}
		}
		end := f.lead()
		f.after(10*time.Second, "what is not leased", "a: 03/0")
		f.report(fs, directory.Access, []chunks.Run{{Ranks: 1, Times: 1, Hashes: []byte("0102")}},
			chunks.Family{Salt: "t"})
		leased(59900*time.Millisecond, 2)
		end()
		defer f.lead()()
		leased(61*time.Second, 1)
		leased(69900*time.Millisecond, 1)
		leased(71*time.Second, 0)
		f.after(10*time.Second, "after both leases and the new leader's wait", "a: 01/0; a: 02/0")
	})
}
