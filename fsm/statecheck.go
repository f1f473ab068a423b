package fsm

import (
	"context"
	"crypto/sha256"
	"encoding/binary"

	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/registry"
	"github.com/kvctrl/kvctrl/registry/index"
)

// HashContents implements statecheck.Hasher.
func (s *snapshot) HashContents(ctx context.Context) statecheck.Digest {
	var sum, keys uint64 // The order of keys and holders differs between replicas, so their hashes are added up.
	var pacer statecheck.Pacer
	for shard := range s.reg.Shards() {
		if ctx.Err() != nil {
			return statecheck.Digest{}
		}
		s.reg.Shard(shard, func(k registry.Key, holders []uint32) {
			keys++
			if keys%keysPerYield == 0 && ctx.Err() == nil {
				pacer.Pace()
			}
			key := index.KeySum(index.Key(k))
			for _, holder := range holders {
				sum += index.KeySum(index.Key(key + uint64(holder)))
			}
		})
	}
	digest := s.reg.Digest()
	input := binary.LittleEndian.AppendUint64(digest[:], sum)
	for _, p := range s.planes {
		plane := p.HashContents(ctx)
		input = append(append(input, p.number), plane[:]...)
	}
	hash := sha256.Sum256(input)
	return statecheck.Digest(hash[:])
}

// OmitTokenIDs implements statecheck.Redactor. The registry has none.
func (s *snapshot) OmitTokenIDs() {
	for _, p := range s.planes {
		p.OmitTokenIDs()
	}
}
