package chunks

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

// stored is one rank's part of a chunk, as a naive model has it.
type stored struct {
	holder      Holder
	salt        string
	world       int
	group       int64
	rank, chunk int
}

// naiveUsable says from a plain list of what is stored how many chunks an engine with so many ranks can load from
// an owner's tiers.
func naiveUsable(all map[stored]bool, salt string, world, chunks int, from func(Holder) bool) int {
	ranks, first := map[int64]map[int]bool{}, false
	for s := range all {
		if s.world == world {
			if ranks[s.group] == nil {
				ranks[s.group] = map[int]bool{}
			}
			ranks[s.group][s.rank] = true
			first = first || s.rank == 0
		}
	}
	whole := func(group int64, chunk int) bool {
		for rank := range ranks[group] {
			there := false
			for s := range all {
				there = there || from(s.holder) && s.salt == salt && s.world == world &&
					s.group == group && s.rank == rank && s.chunk == chunk
			}
			if !there {
				return false
			}
		}
		return true
	}
	for n := chunks; n > 0 && first; n-- {
		ends, begins := true, false
		for group := range ranks {
			ends = ends && whole(group, n-1)
			from := true
			for i := range n {
				from = from && whole(group, i)
			}
			begins = begins || from
		}
		if ends && begins {
			return n
		}
	}
	return 0
}

// TestUsable_Property: what can be used of a prompt is what a naive model says, whatever was stored, deleted and
// dropped, and also after a snapshot.
func TestUsable_Property(t *testing.T) {
	const length = 5
	hashes := []byte("0a1b2c3d4e")
	worlds := []int{1, 2, 20}
	holders := []Holder{
		{Instance: "a", Tier: L1, Backend: "dram"}, {Instance: "a", Tier: L2, Backend: "fs"},
		{Instance: "b", Tier: L1, Backend: "dram"}, {Instance: "b", Tier: L2, Backend: "s3", Shared: true},
	}
	rapid.Check(t, func(t *rapid.T) {
		table, all := New(Options{}), map[stored]bool{}
		for range rapid.IntRange(1, 20).Draw(t, "steps") {
			if rapid.IntRange(0, 15).Draw(t, "restart") == 0 {
				table.Drop("a")
				maps.DeleteFunc(all, func(s stored, _ bool) bool { return s.holder == holders[0] })
				continue
			}
			one := stored{
				holder: rapid.SampledFrom(holders).Draw(t, "holder"),
				salt:   rapid.SampledFrom([]string{"", "", "t"}).Draw(t, "salt"),
				world:  rapid.SampledFrom(worlds).Draw(t, "world"),
				group:  rapid.Int64Range(0, 2).Draw(t, "group"),
			}
			from := rapid.IntRange(0, length-1).Draw(t, "from")
			to := rapid.IntRange(from+1, length).Draw(t, "to")
			deletes := rapid.IntRange(0, 3).Draw(t, "deletes") == 0
			for one.rank = range one.world {
				if one.rank > 0 && one.rank%rapid.SampledFrom([]int{1, 4, 32}).Draw(t, "every") != 0 {
					continue
				}
				first, place := SplitRank(KVRank(one.world, one.rank))
				family := []Family{{Model: "m", Salt: one.salt, Group: one.group, Ranks: first, Width: 2}}
				runs := []Run{{Ranks: 1 << place, Size: 1, Hashes: hashes[2*from : 2*to]}}
				if deletes {
					table.Delete(one.holder, family, runs)
				} else {
					table.Store(one.holder, family, runs)
				}
				for one.chunk = from; one.chunk < to; one.chunk++ {
					if all[one] = true; deletes {
						delete(all, one)
					}
				}
				one.chunk = 0
			}
		}
		restored := loaded(t, table.Snapshot())
		for _, salt := range []string{"", "t"} {
			for _, world := range append(worlds, 0) {
				var want []Prefix
				for _, owner := range []Prefix{{Instance: "a"}, {Instance: "b"}, {Backend: "s3"}} {
					for _, w := range worlds {
						if world != 0 && w != world {
							continue
						}
						of := func(tiers ...Tier) int {
							return naiveUsable(all, salt, w, length, func(h Holder) bool {
								theirs := h.Shared && h.Backend == owner.Backend ||
									!h.Shared && h.Instance == owner.Instance
								return theirs && slices.Contains(tiers, h.Tier)
							})
						}
						owner.Chunks = max(owner.Chunks, of(L1, L2))
						owner.L1, owner.L2 = max(owner.L1, of(L1)), max(owner.L2, of(L2))
					}
					if owner.Chunks > 0 {
						want = append(want, owner)
					}
				}
				slices.SortFunc(want, func(a, b Prefix) int {
					return cmp.Or(cmp.Compare(b.Chunks, a.Chunks), cmp.Compare(a.Instance, b.Instance),
						cmp.Compare(a.Backend, b.Backend))
				})
				for i, of := range []*Table{table, restored} {
					got := of.Usable(Prompt{Space: Space{Model: "m", Salt: salt}, World: world, Width: 2,
						Hashes: hashes}, nil)
					if fmt.Sprint(got) != fmt.Sprint(want) {
						t.Fatalf("table %d, tenant %q, %d ranks: %+v, want %+v", i, salt, world, got, want)
					}
				}
			}
		}
	})
}
