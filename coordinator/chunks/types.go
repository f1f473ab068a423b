package chunks

import (
	"iter"
	"math/bits"

	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// Tier is one of LMCache's two storage levels.
type Tier uint8

const (
	// L1 is the memory of one MP server. Its contents are lost when the server's process exits.
	L1 Tier = 1
	// L2 is disk or remote storage, which outlives the server's process.
	L2 Tier = 2
)

// Several arrays have one element per tier, indexed by Tier, and one element for both tiers combined.
const (
	anyTier      = 0 // index of the element for L1 and L2 combined
	numTierSlots = 3 // length of such an array
)

// String returns LMCache's name for the tier: "l1" or "l2".
func (t Tier) String() string {
	if t == L1 {
		return "l1"
	}
	return "l2"
}

// Holder identifies the storage that contains a placement, and the server process that reported the placement.
//
// A key has at most one placement per instance, tier and backend, and a newer report replaces the older one. For a
// shared pool, only the tier and the backend count, so a report by one server replaces a report by another.
type Holder struct {
	Instance    string // ID of the MP server; for a shared pool, the server that last reported the placement
	Incarnation int64  // distinguishes the processes of Instance across restarts
	Tier        Tier
	Backend     string // name of the storage backend, such as "fs" or "s3"
	Shared      bool   // true for a pool that several servers mount and that no server owns
}

// MaxHash is the maximum length of a chunk hash in bytes.
const MaxHash = 64

// Namespace is a namespace of chunks. Chunks in different namespaces are distinct even if their hashes are equal.
type Namespace struct {
	Model, Salt string // model name, and the cache_salt that identifies the tenant
	Tags        Tags
}

// Family identifies a key family: the keys that differ only in their chunk hash and in their rank, within one block of
// 16 consecutive ranks. An engine with more than 16 ranks has one family per block.
type Family struct {
	Model, Salt string // model name, and the cache_salt that identifies the tenant
	Group       int64  // LMCache's object group: the set of model layers that the keys store
	Ranks       int64  // kv_rank of the block's first rank, as returned by SplitRank
	Width       int    // length of the chunk hashes in bytes, from 1 to MaxHash
	Tags        Tags
}

// Namespace returns the namespace of the family's keys.
func (f *Family) Namespace() Namespace { return Namespace{Model: f.Model, Salt: f.Salt, Tags: f.Tags} }

// Key returns the family's key with the given chunk hash and kv_rank. The key aliases hash.
func (f *Family) Key(hash []byte, kvRank int64) Key {
	return Key{Hash: hash, Model: f.Model, Salt: f.Salt, Tags: f.Tags, Rank: kvRank, Group: f.Group}
}

// Run is the compact form in which Store, Delete and Access take their keys. A run stands for each combination of its
// chunk hashes and its ranks, all in one key family.
type Run struct {
	Family int    // index in the slice of families that is passed with the runs
	Ranks  uint16 // rank mask: bit i stands for the kv_rank JoinRank(family.Ranks, i)
	Size   int64  // Store only: size of each key in bytes, or SizeKept
	Times  uint32 // Access only: number of reads of each chunk
	Hashes []byte // concatenated chunk hashes of Family.Width bytes each
}

// SizeKept is the Run.Size of a store whose size is unknown. The new placement keeps the size of the placement that it
// replaces. If there is none, it takes the largest size among the chunk's placements, or else its family's average.
const SizeKept = -1

// Key identifies one GPU rank's part of one chunk. It corresponds to LMCache's ObjectKey.
type Key struct {
	Hash        []byte // chunk hash
	Model, Salt string // model name, and the cache_salt that identifies the tenant
	Rank, Group int64  // LMCache's packed kv_rank (see KVRank), and the object group
	Tags        Tags
}

// Namespace returns the key's namespace.
func (k *Key) Namespace() Namespace { return Namespace{Model: k.Model, Salt: k.Salt, Tags: k.Tags} }

// Family returns the family that contains the key, and the index of the key's bit in that family's rank masks.
func (k *Key) Family() (Family, int) {
	firstRank, rankIndex := SplitRank(k.Rank)
	return Family{
		Model: k.Model, Salt: k.Salt, Group: k.Group, Ranks: firstRank, Width: len(k.Hash), Tags: k.Tags,
	}, rankIndex
}

// Name is the comparable form of a Key, for use as a map key.
type Name struct {
	Namespace
	Hash        string // raw bytes of the chunk hash
	Rank, Group int64  // LMCache's packed kv_rank, and the object group
}

// Name returns the comparable form of the key.
func (k *Key) Name() Name {
	return Name{Namespace: k.Namespace(), Hash: string(k.Hash), Rank: k.Rank, Group: k.Group}
}

// Placement is one stored copy of a key.
type Placement struct {
	Holder
	Size int64 // bytes
}

// Entry is a key with its placements, as returned by queries.
type Entry struct {
	Key
	Placements []Placement // sorted by instance, tier and backend
	Accesses   uint64      // number of reads of the chunk, which all ranks of the family share
}

// Filter selects placements by their holder. A field with the zero value matches every holder.
type Filter struct {
	Tier              Tier
	Instance, Backend string
}

// matches reports whether the filter selects the placements of a holder.
func (f *Filter) matches(h *Holder) bool {
	return (f.Tier == 0 || h.Tier == f.Tier) &&
		(f.Instance == "" || h.Instance == f.Instance) &&
		(f.Backend == "" || h.Backend == f.Backend || h.Shared && topology.Type(h.Backend) == f.Backend)
}

// predicate returns the filter as a holder predicate for Table.scanRows, or nil if the filter matches every holder.
func (f *Filter) predicate() func(*Holder) bool {
	if *f == (Filter{}) {
		return nil
	}
	return f.matches
}

// Keys expands runs into individual keys. It yields each key with a copy of its run that is narrowed to that key's hash
// and rank. The yielded hashes alias those of the runs.
func Keys(families []Family, runs []Run) iter.Seq2[Key, Run] {
	return func(yield func(Key, Run) bool) {
		for _, run := range runs {
			family := &families[run.Family]
			single := run
			for hashes := run.Hashes; len(hashes) >= family.Width; hashes = hashes[family.Width:] {
				for ranks := run.Ranks; ranks != 0; ranks &= ranks - 1 {
					single.Hashes = hashes[:family.Width:family.Width]
					single.Ranks = ranks & -ranks // the lowest set bit
					kvRank := JoinRank(family.Ranks, bits.TrailingZeros16(ranks))
					if !yield(family.Key(single.Hashes, kvRank), single) {
						return
					}
				}
			}
		}
	}
}
