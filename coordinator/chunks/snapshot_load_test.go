package chunks

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"
)

// Each attempt corrupts one field of a valid page. Load must either reject the page or build a table that can be read
// without a panic.
func TestLoader_RejectsOrSafelyLoadsCorruptPages(t *testing.T) {
	table := New(Options{})
	families := []Family{SingleNodeLayout(Family{Model: "m", Width: 8}, 8)[0].Family, {Width: 40}}
	runs := []Run{
		{Family: 0, Ranks: 0b11, Times: 7, Hashes: []byte("aaaaaaaabbbbbbbb")},
		{Family: 1, Ranks: 1, Hashes: bytes.Repeat([]byte("c"), 80)},
	}
	for _, h := range []Holder{{Instance: "a", Tier: L1}, {Instance: "a", Tier: L2}, {Instance: "b", Tier: L2}} {
		table.Store(h, families, runs)
	}
	table.Access(L2, families, runs[:1])
	snapshot := table.Snapshot()
	defer snapshot.Release()
	var valid Page
	for page := range snapshot.Pages() { // There is only one page.
		valid = *page
	}

	const numAttempts, minRejected = 800, 200
	r := rand.New(rand.NewPCG(1, 2))
	numRejected := 0
	for range numAttempts {
		loader := NewLoader(Options{})
		if err := loader.Load(corruptedCopy(r, valid)); err != nil {
			numRejected++
			continue
		}
		loader.Table().List(Filter{}, 0, 100)
		loader.Table().Digest()
	}
	if numRejected < minRejected || numRejected == numAttempts {
		t.Errorf("got %d of %d pages rejected, want at least %d but not all", numRejected, numAttempts, minRejected)
	}
}

// corruptedCopy returns a copy of a page in which one random number has a boundary value, or one column is truncated.
func corruptedCopy(r *rand.Rand, page Page) *Page {
	page.Families = slices.Clone(page.Families)
	page.Rows = slices.Clone(page.Rows)
	page.Held = slices.Clone(page.Held)
	row := &page.Rows[r.IntN(len(page.Rows))]
	record := &page.Held[r.IntN(len(page.Held))]
	value := pickOne(r, []int{0, 1, 2, 3, 16, 64, 65, 0xffff, 1 << 31, -1})
	switch r.IntN(10) {
	case 0:
		row.Family = uint32(value)
	case 1:
		row.Held = uint32(value)
	case 2:
		row.Counted = uint16(value)
	case 3:
		row.Used = uint64(value)
	case 4:
		record.Holder = uint32(value)
	case 5:
		record.Ranks = uint16(value)
	case 6:
		page.Families[r.IntN(len(page.Families))].Width = value
	case 7:
		page.Hashes = page.Hashes[:r.IntN(len(page.Hashes))]
	case 8:
		page.Accesses = page.Accesses[:r.IntN(len(page.Accesses))]
	case 9:
		page.Clock = uint64(value)
	}
	return &page
}
