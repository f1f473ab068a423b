package chunks

import (
	"fmt"
	"strings"
	"testing"
)

func TestPageCandidates_ReturnsUniqueOrMissingChunksMostReadFirst(t *testing.T) {
	const rankZero, bothRanks, windowMinutes = 0b01, 0b11, 60
	table := New(Options{})
	table.SetMinute(startMinute)
	families := []Family{{Model: "m", Ranks: KVRank(2, 0), Width: 2}, {Model: "m", Ranks: KVRank(2, 0), Width: 40}}
	store := func(h Holder, ranks uint16, hashes string) {
		table.Store(h, families, []Run{{Ranks: ranks, Size: 10, Hashes: []byte(hashes)}})
	}
	memoryOfA := Holder{Instance: "a", Tier: L1}
	memoryOfB := Holder{Instance: "b", Tier: L1}
	longHash := []byte(strings.Repeat("long", 10))

	// A chunk has a hash of two letters, except for the long one, and two ranks of 10 bytes each. Server a holds:
	//
	//	aa    in L1, and so does b
	//	bb    in L1, of which b has only rank 0
	//	cc    in L1, and the shared pool has it too
	//	dd    in L1 and on its disk
	//	ee    in L1, with another copy only on a server that no longer exists; it is read 3 times
	//	ff    only on its disk; it is read 6 times
	//	long  only in L1
	//
	// Server b alone holds zz.
	store(memoryOfA, bothRanks, "aabbccddee")
	table.Store(memoryOfA, families, []Run{{Family: 1, Ranks: bothRanks, Size: 10, Hashes: longHash}})
	store(memoryOfB, bothRanks, "aazz")
	store(memoryOfB, rankZero, "bb")
	store(Holder{Tier: L2, Backend: "s3", Shared: true}, bothRanks, "cc")
	store(Holder{Instance: "a", Tier: L2, Backend: "fs"}, bothRanks, "ddff")
	store(Holder{Instance: "removed", Tier: L2, Backend: "fs"}, bothRanks, "ee")
	table.Access(L1, families, []Run{{Ranks: bothRanks, Times: 3, Hashes: []byte("ffeeff")}})

	for _, test := range []struct {
		name         string
		server       string
		draining     bool
		pageSize     int
		pagesToSkip  int
		minutesLater int64
		want         string // "totals of all pages: chunk bytes, ...", with "disk" after a chunk that is only in L2
	}{
		{
			name: "drain of a", server: "a", draining: true, pageSize: 100,
			want: "9 keys, 90 bytes: ff 20 disk, ee 20, bb 10, dd 20, long 20",
		},
		{
			name: "drain of a, first page", server: "a", draining: true, pageSize: 2,
			want: "9 keys, 90 bytes: ff 20 disk, ee 20",
		},
		{
			name: "drain of a, second page", server: "a", draining: true, pageSize: 2, pagesToSkip: 1,
			want: "9 keys, 90 bytes: bb 10, dd 20",
		},
		{
			name: "drain of a after the window", server: "a", draining: true, pageSize: 100,
			minutesLater: windowMinutes + 1, want: "0 keys, 0 bytes: ",
		},
		{name: "drain of b", server: "b", draining: true, pageSize: 100, want: "2 keys, 20 bytes: zz 20"},
		{name: "drain of an empty server", server: "c", draining: true, pageSize: 100, want: "0 keys, 0 bytes: "},
		{
			name: "warm-up of b", server: "b", pageSize: 100,
			want: "5 keys, 100 bytes: ff 20, ee 20, cc 20, dd 20, long 20",
		},
		{name: "warm-up of an empty server", server: "c", pageSize: 1, want: "8 keys, 160 bytes: ff 20"},
	} {
		query := CandidateQuery{
			Servers: map[string]bool{"a": true, "b": true},
			Now:     startMinute + test.minutesLater,
			Window:  windowMinutes,
			Most:    test.pageSize,
		}
		for range test.pagesToSkip {
			query.From = table.PageCandidates(test.server, test.draining, query).Next
		}
		if got := formatCandidatePage(table.PageCandidates(test.server, test.draining, query)); got != test.want {
			t.Errorf("%s:\ngot  %s\nwant %s", test.name, got, test.want)
		}
	}
}

// formatCandidatePage returns a page's totals, followed by each candidate's abbreviated hash, bytes and OnDisk flag.
func formatCandidatePage(page CandidatePage) string {
	var candidates []string
	for _, c := range page.Wanted {
		text := fmt.Sprintf("%.4s %d", c.Hash, c.Bytes)
		if c.OnDisk {
			text += " disk"
		}
		candidates = append(candidates, text)
	}
	return fmt.Sprintf("%d keys, %d bytes: %s", page.Keys, page.Bytes, strings.Join(candidates, ", "))
}

func TestCandidates_LimitOfZeroReturnsOnlyTotals(t *testing.T) {
	table := New(Options{})
	families := []Family{{Model: "m", Ranks: KVRank(1, 0), Width: 2}}
	table.Store(Holder{Instance: "a", Tier: L1}, families, []Run{{Ranks: 1, Size: 10, Hashes: []byte("aabbcc")}})
	servers := map[string]bool{"a": true}
	for _, limit := range []int{0, -1} {
		page := table.PageCandidates("a", true, CandidateQuery{Servers: servers, Most: limit})
		if len(page.Wanted) != 0 || page.More || page.Bytes != 30 {
			t.Errorf("limit %d: got the page %+v, want 30 bytes and no candidates", limit, page)
		}
		found, omitted := table.Candidates("a", PresentInL1, fullyTrustedScope(servers, 0, 0), limit)
		if len(found) != 0 || omitted != 30 {
			t.Errorf("limit %d: got %d candidates and %d omitted bytes, want 0 and 30", limit, len(found), omitted)
		}
	}
}
