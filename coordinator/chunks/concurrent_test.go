package chunks

import (
	"fmt"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/internal/osutil/hugemem"
)

// TestTable_ReadersBesideTheWriter makes all reads beside all changes. What is stored before they
// begin, and never touched, must always be there.
func TestTable_ReadersBesideTheWriter(t *testing.T) {
	table := New(Options{Memory: hugemem.New()})
	world := World(Family{Model: "m", Width: 8}, 2)
	families := []Family{world[0].Family}
	run := func(from int) []Run {
		r := Run{Ranks: 3, Size: 5, Times: 1}
		for i := range 2000 {
			r.Hashes = fmt.Appendf(r.Hashes, "%08d", from+i)
		}
		return []Run{r}
	}
	stable := run(0)
	keeper := Holder{Instance: "keeper", Tier: L2}
	table.Store(keeper, families, stable)

	done := make(chan struct{})
	var readers sync.WaitGroup
	read := func(f func() error) {
		readers.Go(func() {
			for {
				if err := f(); err != nil {
					t.Error(err)
					return
				}
				select {
				case <-done:
					return
				default:
				}
			}
		})
	}
	var found Found
	read(func() error {
		table.Lookup(world[0].Family, stable[0].Hashes, &found)
		for i, c := range found.Chunks {
			if len(c.Copies) != 1 || c.Copies[0].Ranks != 3 || c.Copies[0].Instance != "keeper" {
				return fmt.Errorf("chunk %d: %+v", i, c)
			}
		}
		return nil
	})
	read(func() error {
		if p := table.Match(world, stable[0].Hashes, nil); len(p) != 1 || p[0].Chunks != 2000 {
			return fmt.Errorf("match: %+v", p)
		}
		return nil
	})
	read(func() error {
		total, page := table.List(Filter{Instance: "keeper"}, 100, 10)
		if total != 4000 || len(page) != 10 || string(page[0].Hash) != "00000050" {
			return fmt.Errorf("list: %d, %+v", total, page)
		}
		if n := table.Keys(); n < 4000 {
			return fmt.Errorf("%d keys", n)
		}
		table.Usage()
		table.Digest()
		return nil
	})
	read(func() error {
		n := 0
		for e := range oldest(table, "") {
			if n++; e.Placements[0].Instance != "keeper" || n == 4000 {
				break
			}
		}
		if n != 4000 {
			return fmt.Errorf("%d old keys", n)
		}
		return nil
	})
	const began = 29_000_000
	read(func() error {
		w := table.Worth(map[string]bool{"keeper": true}, began, MaxWindow)["keeper"]
		if w[0] != (Share{20_000, 20_000}) || w[L2] != w[0] {
			return fmt.Errorf("worth: %+v", w)
		}
		return nil
	})
	rounds := 30
	if testing.Short() {
		rounds = 10
	}
	for n := range rounds {
		h := Holder{Instance: fmt.Sprint(n % 5), Incarnation: int64(n), Tier: Tier(1 + n%2)}
		snapshot := table.Snapshot()
		var reader sync.WaitGroup
		reader.Go(func() { loaded(t, snapshot) })
		runs := run(2000 + n*500)
		table.SetMinute(began + int64(n)*day)
		table.Store(h, families, runs)
		table.Access(L1, families, runs)
		table.Hide(h.Instance)
		table.Show(h.Instance)
		table.Delete(h, families, run(2000+n*500-700))
		reader.Wait()
		table.Drop(fmt.Sprint((n + 1) % 5))
		table.Sweep(3000)
	}
	close(done)
	readers.Wait()
}
