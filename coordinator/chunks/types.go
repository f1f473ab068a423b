package chunks

import (
	"iter"
	"math/bits"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Tier is one of LMCache's two levels of storage.
type Tier uint8

// L1 is the memory of one MP server, and gone with its process. L2 outlives it.
const (
	L1 Tier = 1
	L2 Tier = 2
)

// String returns LMCache's name: "l1" or "l2".
func (t Tier) String() string {
	if t == L1 {
		return "l1"
	}
	return "l2"
}

// Holder is where a placement is, and who reported it.
//
// Two placements of a key are the same one if instance, tier and backend are equal; in a
// shared pool, if tier and backend are. The newer report replaces the older one.
type Holder struct {
	Instance    string // the MP server; of a shared pool, the one that reported it last
	Incarnation int64  // of that server
	Tier        Tier
	Backend     string
	Shared      bool // a pool that several servers mount, and none owns
}

// MaxHash is the size of the longest hash in bytes.
const MaxHash = 64

// Space is whose chunks they are. Chunks of two spaces are never the same.
type Space struct {
	Model, Salt string
	Tags        Tags
}

// Family is what the keys of equal chunks have in common.
type Family struct {
	Model, Salt string
	Group       int64
	// Ranks is the kv_rank of the first of up to 16 ranks. See SplitRank.
	Ranks int64
	Width int // bytes in a hash: 1 to MaxHash
	Tags  Tags
}

// Space returns whose family it is.
func (f *Family) Space() Space { return Space{f.Model, f.Salt, f.Tags} }

// Run is a number of chunks of one family, with the same ranks and values for each.
type Run struct {
	Family int    // its place in the list that comes with the runs
	Ranks  uint16 // bit i stands for JoinRank(family.Ranks, i)
	Size   int64  // a store: bytes of one rank's part, or SizeKept
	Times  uint32 // an access: how often
	Hashes []byte // the chunks, Width bytes each
}

// SizeKept is the size in a store that does not say it: that of the placement which it replaces, or else
// of the chunk's other placements, or the average of its family.
const SizeKept = -1

// Key names one rank's part of one chunk: LMCache's ObjectKey.
type Key struct {
	Hash        []byte
	Model, Salt string
	Rank, Group int64
	Tags        Tags
}

// Space returns whose key it is.
func (k *Key) Space() Space { return Space{k.Model, k.Salt, k.Tags} }

// Name is a Key that can be compared.
type Name struct {
	Space
	Hash        string
	Rank, Group int64
}

// Name returns the key's.
func (k *Key) Name() Name { return Name{k.Space(), string(k.Hash), k.Rank, k.Group} }

// Placement is one copy of a key.
type Placement struct {
	Holder
	Size int64
}

// Entry is a key with its placements, sorted by instance, tier and backend.
type Entry struct {
	Key
	Placements []Placement
	Accesses   uint64 // of the chunk by its first rank: by all, as engines read it
}

// Filter selects placements. Its zero value selects all.
type Filter struct {
	Tier              Tier
	Instance, Backend string
}

// Usage is what one holder keeps for one tenant.
type Usage struct {
	Holder // Incarnation is 0; so is Instance of a shared pool
	Salt   string
	Keys   int64
	Bytes  int64
}

// Family returns a key's family, and its rank's place there.
func (k *Key) Family() (Family, int) {
	first, rank := SplitRank(k.Rank)
	return Family{k.Model, k.Salt, k.Group, first, len(k.Hash), k.Tags}, rank
}

// Key returns the key of a chunk's part.
func (f *Family) Key(hash []byte, kvRank int64) Key {
	return Key{Hash: hash, Model: f.Model, Salt: f.Salt, Tags: f.Tags, Rank: kvRank, Group: f.Group}
}

// Keys yields the keys that runs name, each with a run of it alone.
func Keys(families []Family, runs []Run) iter.Seq2[Key, Run] {
	return func(yield func(Key, Run) bool) {
		for _, r := range runs {
			f, one := &families[r.Family], r
			for hashes := r.Hashes; len(hashes) >= f.Width; hashes = hashes[f.Width:] {
				for ranks := r.Ranks; ranks != 0; ranks &= ranks - 1 {
					one.Hashes, one.Ranks = hashes[:f.Width:f.Width], ranks&-ranks
					if !yield(f.Key(one.Hashes, JoinRank(f.Ranks, bits.TrailingZeros16(ranks))), one) {
						return
					}
				}
			}
		}
	}
}

// Options configure a Table. The zero value works.
type Options struct {
	Memory rows.Memory // for large tables; nil means Go's heap
	// Watch leads to who wants to know of changes; nil, or what it has: nobody.
	Watch *atomic.Pointer[Watch]
}
