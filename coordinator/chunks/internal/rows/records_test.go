package rows

import (
	"math/rand/v2"
	"slices"
	"testing"
)

func TestRecords_MatchModelFromInlineToLargerThanSegment(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	table := New(nil)
	// Fill three rows, the last with more records than a segment holds.
	rows, want := make([]Row, 3), make([][]Record, 3)
	for i, count := range []int{5, 300, 40_000} {
		for n := range count {
			table.Add(&rows[i], Record(n))
			want[i] = append(want[i], Record(n))
		}
	}
	// Empty them again. Each round removes up to half of one row's records, at random positions.
	for len(want[0])+len(want[1])+len(want[2]) > 0 {
		i := r.IntN(3)
		numRemoved := min(len(want[i]), 1+r.IntN(1+len(want[i])/2))
		for range numRemoved {
			at := r.IntN(len(want[i]))
			table.Remove(&rows[i], at)
			last := len(want[i]) - 1
			want[i][at] = want[i][last]
			want[i] = want[i][:last]
		}
		for i := range rows {
			if !slices.Equal(table.Records(&rows[i]), want[i]) {
				t.Fatalf("row %d: got %d records that differ from the model, want its %d",
					i, len(table.Records(&rows[i])), len(want[i]))
			}
		}
	}
}
