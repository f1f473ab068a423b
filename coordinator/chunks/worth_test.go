package chunks

import (
	"fmt"
	"strings"
	"testing"
)

// TestWorth_NumbersOfMinutesComeAgain: what was stored eleven days ago has the number of this minute, unless Sweep has
// been there.
func TestWorth_NumbersOfMinutesComeAgain(t *testing.T) {
	const began = 29_000_000
	table, servers := New(Options{}), map[string]bool{"a": true}
	families, l1 := []Family{{Model: "m", Ranks: KVRank(1, 0), Width: 2}}, Holder{Instance: "a", Tier: L1}
	store := func(minute int64, hash string) {
		table.SetMinute(minute)
		table.Store(l1, families, []Run{{Ranks: 1, Size: 10, Hashes: []byte(hash)}})
		table.Sweep(256)
	}
	check := func(now, window, want int64) {
		t.Helper()
		if got := table.Worth(servers, now, window)["a"][L1]; got != (Share{want, want}) {
			t.Errorf("%d minutes after the begin, within %d: %+v, want %d bytes", now-began, window, got, want)
		}
	}
	store(began, "oldest")
	check(began, 0, 30)
	check(began-5, 0, 30) // by a clock that is behind
	for at := int64(began); at < began+3*day*7; at += day / 2 {
		store(at, "xx")
		check(at, 60, 10+30*min(1, max(0, began+61-at)))
		check(at, MaxWindow, 10+30*min(1, max(0, began+MaxWindow+1-at)))
	}
}

// TestWanted: what only one server has is to be copied elsewhere, and what a server lacks to it, the most used first.
func TestWanted(t *testing.T) {
	const now = 29_000_000
	table, servers := New(Options{}), map[string]bool{"a": true, "b": true}
	families := []Family{{Model: "m", Ranks: KVRank(2, 0), Width: 2}, {Model: "m", Ranks: KVRank(2, 0), Width: 40}}
	memory, disk, pool := Holder{Instance: "a", Tier: L1}, Holder{Instance: "a", Tier: L2, Backend: "fs"},
		Holder{Tier: L2, Backend: "s3", Shared: true}
	store := func(h Holder, ranks uint16, hashes string) {
		table.SetMinute(now)
		table.Store(h, families, []Run{{Ranks: ranks, Size: 10, Hashes: []byte(hashes)}})
	}
	long := strings.Repeat("long", 10)
	store(memory, 3, "aabbccddee")
	table.Store(memory, families, []Run{{Family: 1, Ranks: 3, Size: 10, Hashes: []byte(long)}})
	store(Holder{Instance: "b", Tier: L1}, 3, "aazz")
	store(Holder{Instance: "b", Tier: L1}, 1, "bb") // half of it
	store(pool, 3, "cc")
	store(disk, 3, "ddff")
	store(Holder{Instance: "gone", Tier: L2, Backend: "fs"}, 3, "ee")
	table.Access(L1, families, []Run{{Ranks: 3, Times: 3, Hashes: []byte("ffeeff")}})

	show := func(s Shortage) string {
		var all []string
		for _, w := range s.Wanted {
			text := fmt.Sprintf("%.4s %d", w.Hash, w.Bytes)
			if w.OnDisk {
				text += " disk"
			}
			all = append(all, text)
		}
		return fmt.Sprintf("%d keys, %d bytes: %s", s.Keys, s.Bytes, strings.Join(all, ", "))
	}
	first := table.Wanted("a", true, Look{servers, now, 60, Rank{}, 2})
	for what, c := range map[string]struct{ got, want string }{
		"the next ones": {show(table.Wanted("a", true, Look{servers, now, 60, first.Next, 2})),
			"9 keys, 90 bytes: bb 10, dd 20"},
		"only at a": {show(table.Wanted("a", true, Look{servers, now, 60, Rank{}, 100})),
			"9 keys, 90 bytes: ff 20 disk, ee 20, bb 10, dd 20, long 20"},
		"the most used": {show(table.Wanted("a", true, Look{servers, now, 60, Rank{}, 2})),
			"9 keys, 90 bytes: ff 20 disk, ee 20"},
		"only at b": {show(table.Wanted("b", true, Look{servers, now, 60, Rank{}, 100})),
			"2 keys, 20 bytes: zz 20"},
		"only at nobody": {show(table.Wanted("c", true, Look{servers, now, 60, Rank{}, 100})), "0 keys, 0 bytes: "},
		"long ago": {show(table.Wanted("a", true, Look{servers, now + 61, 60, Rank{}, 100})),
			"0 keys, 0 bytes: "},
		"not in b": {show(table.Wanted("b", false, Look{servers, now, 60, Rank{}, 100})),
			"5 keys, 100 bytes: ff 20, ee 20, cc 20, dd 20, long 20"},
		"not in a new c": {show(table.Wanted("c", false, Look{servers, now, 60, Rank{}, 1})),
			"8 keys, 160 bytes: ff 20"},
	} {
		if c.got != c.want {
			t.Errorf("%s:\n%s, want\n%s", what, c.got, c.want)
		}
	}
}
