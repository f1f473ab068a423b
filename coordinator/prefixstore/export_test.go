package prefixstore

import "github.com/kvctrl/kvctrl/coordinator/blend"

// All returns the hash, offset and token IDs of every stored chunk. It reads the whole store into memory.
func (s *Store) All() (all []blend.Chunk) {
	s.eachHash((*node).hasTokens, func(hash []byte) bool {
		info, _ := s.Lookup(hash)
		if packed, width, ok := s.AppendPacked(nil, hash); ok {
			all = append(all, blend.Chunk{Hash: string(hash), Offset: info.Offset, Tokens: packed, Width: width})
		}
		return true
	})
	return all
}
