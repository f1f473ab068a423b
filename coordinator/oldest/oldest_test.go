package oldest

import (
	"math/rand/v2"
	"slices"
	"testing"
)

func TestQuery_EqualsSorting(t *testing.T) {
	for seed := range uint64(300) {
		r := rand.New(rand.NewPCG(seed, 0))
		spread := 1 + r.Int64N(1000)
		q := Query{After: Candidate{Used: r.Int64N(spread) / 4}, Until: r.Int64N(2 * spread), Limit: 1 + r.IntN(100)}
		var want []Candidate
		for row := range r.Uint32N(1000) {
			// Depending on the seed, the rows are offered in random, ascending or descending order of use.
			orders := [...]int64{r.Int64N(spread), int64(row), int64(1000 - row)}
			c := Candidate{Used: orders[seed%3], Row: row + 1}
			q.Offer(c)
			if c.Used >= q.After.Used && c.Used <= q.Until {
				want = append(want, c)
			}
		}
		slices.SortFunc(want, Candidate.Compare)
		got, complete := q.Result()
		if !slices.Equal(got, want[:min(len(want), q.Limit)]) || complete != (len(want) <= q.Limit) {
			t.Fatalf("seed %d: got %v (complete: %v), want the first %d of %v", seed, got, complete, q.Limit, want)
		}
	}
}
