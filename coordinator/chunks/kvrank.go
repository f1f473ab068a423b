package chunks

import "slices"

// LMCache's kv_rank packs four numbers of 8 bits each. From the high bits to the low bits:
//
//	bits 24-31  world size: the engine's number of ranks
//	bits 16-23  global rank
//	bits  8-15  local world size: the engine's number of ranks on one node
//	bits  0-7   local rank: the global rank modulo the local world size
const (
	worldSizeShift  = 24
	globalRankShift = 16
	localSizeShift  = 8
	kvRankFieldMask = 0xff // one field, after shifting

	// rankFieldsMask covers the global rank and the local rank: the fields in which the ranks of one engine differ.
	rankFieldsMask = kvRankFieldMask<<globalRankShift | kvRankFieldMask
)

// ranksPerFamily is the number of consecutive ranks that share a key family, and therefore a row. It is the number of
// bits in a rank mask.
const ranksPerFamily = 16

// KVRank returns the packed kv_rank that LMCache gives to one rank of a single-node engine with the given world size.
func KVRank(world, rank int) int64 {
	w := int64(world)
	r := int64(rank)
	return w<<worldSizeShift | r<<globalRankShift | w<<localSizeShift | r
}

// WorldOf returns the world size that a kv_rank packs, which is 0 if it does not follow LMCache's packing at all.
func WorldOf(kvRank int64) int { return int(kvRank >> worldSizeShift & kvRankFieldMask) }

// isPackedRank reports whether a kv_rank follows LMCache's packing, with four fields that are consistent with each
// other.
func isPackedRank(kvRank int64) bool {
	world := kvRank >> worldSizeShift
	rank := kvRank >> globalRankShift & kvRankFieldMask
	localSize := kvRank >> localSizeShift & kvRankFieldMask
	return kvRank >= 0 && world <= kvRankFieldMask && rank < world &&
		localSize > 0 && kvRank&kvRankFieldMask == rank%localSize
}

// SplitRank locates a kv_rank in its block of 16 consecutive ranks. It returns the kv_rank of the block's first rank,
// which is the value of Family.Ranks, and the index within the block, which is the bit in a rank mask. A kv_rank that
// does not follow LMCache's packing forms a block of its own, at index 0.
func SplitRank(kvRank int64) (first int64, index int) {
	if !isPackedRank(kvRank) {
		return kvRank, 0
	}
	rank := kvRank >> globalRankShift & kvRankFieldMask
	localSize := kvRank >> localSizeShift & kvRankFieldMask
	blockStart := rank &^ (ranksPerFamily - 1)
	return kvRank&^rankFieldsMask | blockStart<<globalRankShift | blockStart%localSize, int(rank % ranksPerFamily)
}

// JoinRank returns the kv_rank at an index, from 0 to 15, in the block of ranks that starts with the kv_rank first. It
// is the inverse of SplitRank.
func JoinRank(first int64, index int) int64 {
	if index == 0 {
		return first
	}
	rank := first>>globalRankShift&kvRankFieldMask + int64(index)
	localSize := first >> localSizeShift & kvRankFieldMask
	return first&^rankFieldsMask | rank<<globalRankShift | rank%max(localSize, 1)
}

// validRanks returns the mask of the ranks that can exist in the family, given its world size. The mask is 0 if
// f.Ranks is not the first rank of a block.
func (f *Family) validRanks() (ranks uint16) {
	for index := range ranksPerFamily {
		first, splitIndex := SplitRank(JoinRank(f.Ranks, index))
		if first == f.Ranks && splitIndex == index {
			ranks |= 1 << index
		}
	}
	return ranks
}

// worldSize returns the number of ranks of the engines that store the family's keys.
func (f *Family) worldSize() int64 { return f.Ranks >> worldSizeShift & kvRankFieldMask }

// startsAtRankZero reports whether the family covers the first block of an engine's ranks, 0 to 15.
func (f *Family) startsAtRankZero() bool { return f.Ranks>>globalRankShift&kvRankFieldMask == 0 }

// WorldSizes returns the world sizes with which any tenant stores a model, in ascending order. The result is the same
// on all replicas.
func (t *Table) WorldSizes(model string) (worlds []int) {
	for _, layout := range t.EnginesIn(Namespace{Model: model}) {
		worlds = append(worlds, int(layout[0].Ranks>>worldSizeShift))
	}
	return slices.Compact(worlds)
}
