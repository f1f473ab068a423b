package purge

import (
	"fmt"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

func TestInventory_ListsOrCountsEveryInspection(t *testing.T) {
	for count, wantAll := range map[int]bool{0: true, 1: true, 500: true, 6000: false} {
		var want []Inspection
		for n := range count {
			id := fmt.Sprint("mp-", n)
			want = append(want, Inspection{id, id + "/fs", ByScan, "/\"é\"\n", "local:1", 1<<60 + 1})
		}
		pages := NewInventory(want, MaxFindings)
		tooLong := func(page string) bool { return len(page) > codec.MaxText }
		if len(pages) > MaxFindings || slices.ContainsFunc(pages, tooLong) {
			t.Errorf("%d inspections: the %d pages do not fit into a record", count, len(pages))
		}
		got, omitted := pages.List()
		if !slices.Equal(got, want[:count-omitted]) || (omitted == 0) != wantAll {
			t.Errorf("%d inspections: got %d and %d omitted, want all listed: %t", count, len(got), omitted, wantAll)
		}
	}
}
