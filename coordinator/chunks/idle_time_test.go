package chunks

import "testing"

// Short stamps wrap around after eleven days, which must not make an old chunk look recently used.
func TestFootprints_KeepOldChunksOutOfWindow(t *testing.T) {
	const chunkBytes = 10
	table := New(Options{})
	families := []Family{{Model: "m", Ranks: KVRank(1, 0), Width: 2}}
	storeAt := func(minute int64, hashes string) {
		table.SetMinute(minute)
		runs := []Run{{Ranks: 1, Size: chunkBytes, Hashes: []byte(hashes)}}
		table.Store(Holder{Instance: "a", Tier: L1}, families, runs)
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

// stampFormat is the kind of stamps that a snapshot stores.
type stampFormat int

const (
	shortStamps stampFormat = iota // up to format level 4
	longStamps
)

// reload restores a table from a snapshot that has only the given kind of stamps.
func reload(t *testing.T, table *Table, format stampFormat) *Table {
	snapshot := table.Snapshot()
	defer snapshot.Release()
	loader := NewLoader(Options{})
	for page := range snapshot.Pages() {
		for i := range page.Rows {
			if format == longStamps {
				page.Rows[i].Minute = 0
			} else {
				page.Rows[i].Stamp, page.Reference, page.Latest = 0, 0, 0
			}
		}
		if err := loader.Load(page); err != nil {
			t.Fatal(err)
		}
	}
	return loader.Table()
}

func TestLastUseMinute_IsNeverEarlyAndSurvivesSnapshots(t *testing.T) {
	const day, unknownTime = minutesPerDay, 0
	table := New(Options{})
	store := func(minute int64, hash string) {
		table.SetMinute(minute)
		table.Store(Holder{Instance: "a", Tier: L2}, []Family{{Model: "m", Ranks: KVRank(1, 0), Width: 2}},
			[]Run{{Ranks: 1, Size: 1, Hashes: []byte(hash)}})
	}
	// check compares the last use of each chunk in want. now and the values of want are minutes since startMinute.
	check := func(when string, now int64, want map[string]int64) {
		t.Helper()
		for hash, minute := range want {
			key := Key{Hash: []byte(hash), Model: "m", Rank: KVRank(1, 0)}
			if got := table.LastUseMinute(key, startMinute+now) - startMinute; got != minute {
				t.Errorf("%s: chunk %s was last used in minute %d, want %d", when, hash, got, minute)
			}
		}
	}

	// A chunk is imported before the table knows the time, so it may have been used just now.
	store(unknownTime, "im")
	check("without a time", 5*day, map[string]int64{"im": 5 * day})

	// The imported chunk now dates from the first known minute. A repair has no time either: it gives the new chunk
	// "rp" the latest known minute, and does not change the known chunk "aa".
	store(startMinute, "aa")
	store(startMinute+40*day, "bb")
	store(unknownTime, "rp")
	store(unknownTime, "aa")
	exact := map[string]int64{"im": 0, "aa": 0, "bb": 40 * day, "rp": 40 * day}
	check("after a quiet year", 400*day, exact)
	table = reload(t, table, longStamps)
	check("after a restart", 400*day, exact)

	// Short stamps hold neither the old time of "aa" nor the estimate of "rp". Both count as used in the first minute
	// that the table learns afterward.
	table = reload(t, table, shortStamps)
	store(startMinute+41*day, "cc")
	upgraded := map[string]int64{"aa": 41 * day, "rp": 41 * day, "bb": 40 * day, "cc": 41 * day}
	check("after an upgrade", 90*day, upgraded)
	store(startMinute+90*day, "dd")
	table = reload(t, table, longStamps)
	check("after an upgrade and a restart", 100*day, upgraded)
}

func TestSnapshot_KeepsShortStampsAfterAWrongClock(t *testing.T) {
	table := New(Options{})
	table.SetMinute(startMinute + 100*minutesPerDay)
	table.SetMinute(startMinute)
	storeNumberedChunks(table, "", 1)
	key := Key{Hash: []byte("00000000"), Model: "m", Rank: KVRank(1, 0)}
	if got := reload(t, table, shortStamps).LastUseMinute(key, startMinute+5); got != startMinute {
		t.Errorf("got a last use in minute %d, want 0", got-startMinute)
	}
}
