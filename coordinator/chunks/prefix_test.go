package chunks

import (
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

// The prompt of the property test, and the engines and holders that store its chunks.
const (
	testPromptHashes = "0a1b2c3d4e"
	testPromptWidth  = 2
	testPromptChunks = len(testPromptHashes) / testPromptWidth
)

var (
	testPromptWorldSizes = []int{1, 2, 20}
	testPromptHolders    = []Holder{
		{Instance: "a", Tier: L1, Backend: "dram"},
		{Instance: "a", Tier: L2, Backend: "fs"},
		{Instance: "b", Tier: L1, Backend: "dram"},
		{Instance: "b", Tier: L2, Backend: "s3", Shared: true},
	}
)

// After any sequence of stores, deletes and drops, Usable must agree with a direct implementation of its definition,
// both on the table itself and on a table that is restored from its snapshot.
func TestUsable_MatchesReferenceUnderRandomWrites(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		table := New(Options{})
		reference := promptPlacements{}
		for range rapid.IntRange(1, 20).Draw(t, "steps") {
			applyRandomPromptWrite(t, table, reference)
		}
		restored := restore(t, table.Snapshot())
		for _, salt := range []string{"", "t"} {
			for _, world := range append(testPromptWorldSizes, 0) {
				prompt := Prompt{
					Model: "m", Salt: salt,
					World:  world,
					Width:  testPromptWidth,
					Hashes: []byte(testPromptHashes),
				}
				want := reference.usable(salt, world)
				if got := table.Usable(prompt, nil); !slices.Equal(got, want) {
					t.Fatalf("tenant %q, world size %d: got %+v, want %+v", salt, world, got, want)
				}
				if got := restored.Usable(prompt, nil); !slices.Equal(got, want) {
					t.Fatalf("tenant %q, world size %d: got %+v after a restore, want %+v", salt, world, got, want)
				}
			}
		}
	})
}

// applyRandomPromptWrite applies one random write to both a table and its reference. The write stores or deletes some
// ranks of a range of the test prompt's chunks, or occasionally drops the L1 of server "a".
func applyRandomPromptWrite(t *rapid.T, table *Table, reference promptPlacements) {
	if rapid.IntRange(0, 15).Draw(t, "drop") == 0 {
		table.Drop("a")
		maps.DeleteFunc(reference, func(p promptPlacement, _ bool) bool {
			return p.holder.Instance == "a" && p.holder.Tier == L1
		})
		return
	}
	p := promptPlacement{
		holder: rapid.SampledFrom(testPromptHolders).Draw(t, "holder"),
		salt:   rapid.SampledFrom([]string{"", "", "t"}).Draw(t, "salt"),
		world:  rapid.SampledFrom(testPromptWorldSizes).Draw(t, "world"),
		group:  rapid.Int64Range(0, 2).Draw(t, "group"),
	}
	start := rapid.IntRange(0, testPromptChunks-1).Draw(t, "start")
	end := rapid.IntRange(start+1, testPromptChunks).Draw(t, "end")
	hashes := []byte(testPromptHashes[start*testPromptWidth : end*testPromptWidth])
	isDelete := rapid.IntRange(0, 3).Draw(t, "delete") == 0
	for rank := range p.world {
		if rank > 0 && rank%rapid.SampledFrom([]int{1, 4, 32}).Draw(t, "rank stride") != 0 {
			continue
		}
		firstRank, rankIndex := SplitRank(KVRank(p.world, rank))
		families := []Family{{Model: "m", Salt: p.salt, Group: p.group, Ranks: firstRank, Width: testPromptWidth}}
		runs := []Run{{Ranks: 1 << rankIndex, Size: 1, Hashes: hashes}}
		if isDelete {
			table.Delete(p.holder, families, runs)
		} else {
			table.Store(p.holder, families, runs)
		}
		p.rank = rank
		for p.chunk = start; p.chunk < end; p.chunk++ {
			if isDelete {
				delete(reference, p)
			} else {
				reference[p] = true
			}
		}
	}
}

// promptPlacement is one stored copy of one rank of one of the test prompt's chunks.
type promptPlacement struct {
	holder Holder
	salt   string
	world  int
	group  int64
	rank   int
	chunk  int // index in the prompt
}

// promptPlacements is the set of stored placements, from which the reference computes usable prefixes by brute force.
type promptPlacements map[promptPlacement]bool

// usable returns the expected result of Table.Usable for the test prompt. A world size of 0 matches any.
func (stored promptPlacements) usable(salt string, world int) (prefixes []Prefix) {
	for _, prefix := range []Prefix{{Instance: "a"}, {Instance: "b"}, {Backend: "s3"}} {
		for _, engineWorld := range testPromptWorldSizes {
			if world != 0 && engineWorld != world {
				continue
			}
			lengthIn := func(tiers ...Tier) int {
				return stored.usableLength(salt, engineWorld, func(h Holder) bool {
					isOwner := h.Shared && h.Backend == prefix.Backend || !h.Shared && h.Instance == prefix.Instance
					return isOwner && slices.Contains(tiers, h.Tier)
				})
			}
			prefix.Chunks = max(prefix.Chunks, lengthIn(L1, L2))
			prefix.L1 = max(prefix.L1, lengthIn(L1))
			prefix.L2 = max(prefix.L2, lengthIn(L2))
		}
		if prefix.Chunks > 0 {
			prefixes = append(prefixes, prefix)
		}
	}
	slices.SortFunc(prefixes, compareLongestFirst)
	return prefixes
}

// usableLength returns the number of the test prompt's chunks that an engine with the given tenant and world size can
// load from the holders that satisfy canLoadFrom.
func (stored promptPlacements) usableLength(salt string, world int, canLoadFrom func(Holder) bool) int {
	layout := map[int64]map[int]bool{} // object group -> the ranks that any tenant has stored
	hasRankZero := false
	for p := range stored {
		if p.world != world {
			continue
		}
		if layout[p.group] == nil {
			layout[p.group] = map[int]bool{}
		}
		layout[p.group][p.rank] = true
		hasRankZero = hasRankZero || p.rank == 0
	}
	if !hasRankZero {
		return 0
	}
	isComplete := func(group int64, chunk int) bool {
		for rank := range layout[group] {
			isLoadable := slices.ContainsFunc(testPromptHolders, func(h Holder) bool {
				p := promptPlacement{holder: h, salt: salt, world: world, group: group, rank: rank, chunk: chunk}
				return canLoadFrom(h) && stored[p]
			})
			if !isLoadable {
				return false
			}
		}
		return true
	}
	for length := testPromptChunks; length > 0; length-- {
		lastChunkInAllGroups := true
		allChunksInSomeGroup := false
		for group := range layout {
			lastChunkInAllGroups = lastChunkInAllGroups && isComplete(group, length-1)
			allChunksInGroup := true
			for chunk := range length {
				allChunksInGroup = allChunksInGroup && isComplete(group, chunk)
			}
			allChunksInSomeGroup = allChunksInSomeGroup || allChunksInGroup
		}
		if lastChunkInAllGroups && allChunksInSomeGroup {
			return length
		}
	}
	return 0
}
