package chunks

import "testing"

// Minute stamps wrap around after eleven days. Unless Sweep clears its stamp, a chunk that old looks recently used.
func TestSweep_KeepsOldChunksOutOfWindowWhenMinuteStampsWrap(t *testing.T) {
	const chunkBytes = 10
	table := New(Options{})
	families := []Family{{Model: "m", Ranks: KVRank(1, 0), Width: 2}}
	storeAt := func(minute int64, hashes string) {
		table.SetMinute(minute)
		runs := []Run{{Ranks: 1, Size: chunkBytes, Hashes: []byte(hashes)}}
		table.Store(Holder{Instance: "a", Tier: L1}, families, runs)
		table.Sweep(allRows)
	}
	checkChunksInWindow := func(now, window, wantChunks int64) {
		t.Helper()
		got := table.Footprints(map[string]bool{"a": true}, now, window)["a"][L1]
		if want := (TierFootprint{Used: wantChunks * chunkBytes, Only: wantChunks * chunkBytes}); got != want {
			t.Errorf("minute %d, window of %d minutes: got footprint %+v, want %+v", now-startMinute, window, got, want)
		}
	}

	storeAt(startMinute, "aabbcc")
	checkChunksInWindow(startMinute, 0, 3)
	checkChunksInWindow(startMinute-5, 0, 3) // The reader's clock is behind the writer's.

	for now := int64(startMinute); now < startMinute+21*minutesPerDay; now += minutesPerDay / 2 {
		storeAt(now, "xx")
		for _, window := range []int64{60, MaxWindow} {
			wantChunks := int64(1) // "xx"
			if now-startMinute <= window {
				wantChunks += 3
			}
			checkChunksInWindow(now, window, wantChunks)
		}
	}
}
