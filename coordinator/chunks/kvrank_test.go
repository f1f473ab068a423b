package chunks

import "testing"

func TestJoinRank_InvertsSplitRank(t *testing.T) {
	for world := int64(1); world < 256; world += 7 {
		for ranksPerNode := int64(1); ranksPerNode <= world; ranksPerNode *= 2 {
			for rank := range world {
				kvRank := world<<24 | rank<<16 | ranksPerNode<<8 | rank%ranksPerNode
				first, index := SplitRank(kvRank)
				if want := int(rank % 16); index != want {
					t.Fatalf("SplitRank(%#x): got index %d, want %d", kvRank, index, want)
				}
				if got := JoinRank(first, index); got != kvRank {
					t.Fatalf("JoinRank(%#x, %d): got %#x, want %#x", first, index, got, kvRank)
				}
			}
		}
	}
}

func TestSplitRank_GivesUnpackedRankItsOwnBlock(t *testing.T) {
	const (
		rankEqualsWorldSize = 0x02_02_02_00
		wrongLocalRank      = 0x02_01_02_00
	)
	for _, kvRank := range []int64{-1, 0, 1, 1 << 62, rankEqualsWorldSize, wrongLocalRank} {
		if first, index := SplitRank(kvRank); first != kvRank || index != 0 {
			t.Errorf("SplitRank(%#x): got %#x and %d, want the same rank and 0", kvRank, first, index)
		}
	}
}
