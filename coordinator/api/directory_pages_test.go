package api

import (
	"crypto/sha256"
	"encoding/binary"
	"reflect"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// changeChunks calls a table's Store or Delete for the chunks with numbers in [from, to).
func changeChunks(change func(chunks.Holder, []chunks.Family, []chunks.Run), from, to int) {
	part := chunks.SingleNodeLayout(chunks.Family{Model: "m", Width: sha256.Size}, 1)[0]
	var hashes []byte
	for i := from; i < to; i++ {
		hash := sha256.Sum256(binary.AppendVarint(nil, int64(i)))
		hashes = append(hashes, hash[:]...)
	}
	change(chunks.Holder{Instance: "mp-0", Incarnation: 1, Tier: chunks.L1, Backend: "dram"},
		[]chunks.Family{part.Family}, []chunks.Run{{Ranks: part.All, Size: 1, Hashes: hashes}})
}

func TestKeyPager(t *testing.T) {
	const keys, limit = minOrderedKeys + 5000, 7000
	table, pager := chunks.New(chunks.Options{}), &keyPager{}
	changeChunks(table.Store, 0, keys)
	wantExactPages := func(end int) {
		t.Helper()
		for offset := 0; offset < end; offset += limit {
			gotTotal, got := pager.page(table, chunks.Filter{}, offset, limit)
			wantTotal, want := table.List(chunks.Filter{}, offset, limit)
			if gotTotal != wantTotal || !reflect.DeepEqual(got, want) {
				t.Fatalf("offset %d: got %d of %d keys, want the table's %d of %d",
					offset, len(got), gotTotal, len(want), wantTotal)
			}
		}
	}
	wantExactPages(keys)
	if len(pager.listings) != 0 {
		t.Error("got a listing after the last page, want its memory released")
	}

	// A new listing does not continue an abandoned one.
	wantExactPages(3 * limit)
	changeChunks(table.Store, keys, keys+100)
	wantExactPages(3 * limit)

	// When keys are replaced during a listing, its pages stay full, and contain no removed key.
	changeChunks(table.Delete, 0, 1000)
	changeChunks(table.Store, -1000, 0)
	_, current := table.List(chunks.Filter{}, 0, 2*keys)
	exists := map[string]bool{}
	for _, entry := range current {
		exists[string(entry.Hash)] = true
	}
	_, page := pager.page(table, chunks.Filter{}, 3*limit, limit)
	if len(page) != limit || len(pager.listings) != 1 {
		t.Errorf("got %d keys and %d listings, want a full page from one listing", len(page), len(pager.listings))
	}
	for _, entry := range page {
		if !exists[string(entry.Hash)] {
			t.Fatalf("got the removed key %x", entry.Hash)
		}
	}
}

// BenchmarkListKeys lists all keys in pages of the default size, with the pager and with a scan for each page.
func BenchmarkListKeys(b *testing.B) {
	for _, size := range []struct {
		name string
		keys int
	}{{"250k", 250_000}, {"1M", 1_000_000}} {
		table := chunks.New(chunks.Options{})
		changeChunks(table.Store, 0, size.keys)
		run := func(name string, list func(*chunks.Table, chunks.Filter, int, int) (int, []chunks.Entry)) {
			b.Run(size.name+"/"+name, func(b *testing.B) {
				began := testutil.CPUTime()
				for b.Loop() {
					for offset := 0; offset < size.keys; offset += defaultPageSize {
						list(table, chunks.Filter{}, offset, defaultPageSize)
					}
				}
				b.ReportMetric((testutil.CPUTime()-began).Seconds()/float64(b.N), "cpu-s/listing")
			})
		}
		run("pager", new(keyPager).page)
		run("scans", (*chunks.Table).List)
	}
}
