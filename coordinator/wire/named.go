package wire

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// MaxNamedKeys is LMCache's limit on the keys of a pin, a delete or a prefetch.
const MaxNamedKeys = 10_000

// Named is the chunks that a request names by keys of one model, tenant, set of tags and world size. As in LMCache, a
// key stands for its chunk in every rank and object group. The chunks need not be consecutive.
type Named struct {
	chunks.Prompt
	// Ranks holds the kv_rank of each rank of that world size, and any other kv_rank that the keys have.
	Ranks []int64
}

// NumChunks returns the number of distinct chunks.
func (n *Named) NumChunks() int { return len(n.Hashes) / n.Width }

// Keys returns a key for each chunk and rank, in object group 0.
func (n *Named) Keys() (keys []chunks.Key) {
	for hash := range slices.Chunk(n.Hashes, n.Width) {
		for _, rank := range n.Ranks {
			keys = append(keys, chunks.Key{Hash: hash, Model: n.Model, Salt: n.Salt, Tags: n.Tags, Rank: rank})
		}
	}
	return keys
}

// ReadNamed parses the field "keys" of a body, which may be nil, and also returns the number of keys. The error is a
// rest.Faults.
func ReadNamed(raw []byte) (groups []*Named, numKeys int, err error) {
	type setup struct {
		chunks.Namespace
		world, width int
	}
	type member struct {
		group *Named
		hash  string
		rank  int64
	}
	bySetup := map[setup]*Named{}
	seen := map[member]bool{}
	isNew := func(m member) bool {
		known := seen[m]
		seen[m] = true
		return !known
	}

	var d decoder
	loc := []any{"body", "keys"}
	d.eachElement(loc, raw, func(loc []any, raw []byte) {
		if numKeys++; numKeys > MaxNamedKeys {
			return
		}
		k, err := d.decodeKey(loc, raw)
		if d.invalidKey = cmp.Or(d.invalidKey, err); d.invalidKey != nil || len(d.faults) > 0 {
			return
		}
		k.Model, k.Tags = Indexed(k.Model, k.Tags)
		s := setup{k.Namespace(), chunks.WorldOf(k.Rank), len(k.Hash)}
		group := bySetup[s]
		if group == nil {
			group = &Named{Namespace: s.Namespace, World: s.world, Width: s.width}
			for rank := range s.world {
				group.Ranks = append(group.Ranks, chunks.KVRank(s.world, rank))
			}
			bySetup[s] = group
			groups = append(groups, group)
		}
		if isNew(member{group: group, hash: string(k.Hash)}) {
			group.Hashes = append(group.Hashes, k.Hash...)
		}
		if !slices.Contains(group.Ranks[:s.world], k.Rank) && isNew(member{group: group, rank: k.Rank}) {
			group.Ranks = append(group.Ranks, k.Rank)
		}
	})
	if numKeys > MaxNamedKeys {
		d.invalidKey = fmt.Errorf("too many keys in a single request (limit=%d, got=%d)", MaxNamedKeys, numKeys)
	}
	if len(d.faults) == 0 && d.invalidKey != nil {
		d.addValueError(loc, []byte("null"), d.invalidKey)
	}
	if len(d.faults) > 0 {
		return nil, 0, d.faults
	}
	return groups, numKeys, nil
}
