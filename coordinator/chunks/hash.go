package chunks

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math/bits"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// The hash functions in this file must never change. Digests depend on them, and snapshots store digests.

// inlineHashBytes is the length of the longest chunk hash that fits in a row. For a longer hash, the row stores the
// hash's SHA-256, and Table.longHashes stores the hash itself.
const inlineHashBytes = 32

// setRowKey sets key to the hash index key of a chunk. familyID and seed are the ID and the Family.seed of the chunk's
// key family.
func setRowKey(key *rows.Chunk, hash []byte, familyID uint32, seed uint64) {
	key.Family = familyID
	if len(hash) > inlineHashBytes {
		shortened := sha256.Sum256(hash)
		key.Hash = rows.NewHash(shortened[:])
		key.Sum = longChunkSum(hash, seed)
		return
	}
	key.Hash = rows.NewHash(hash)
	key.Sum = chunkSum(&key.Hash, seed)
}

// chunkSum combines a chunk hash and the seed of its key family into a 64-bit hash, which is the same on all replicas.
// The sum selects the row's slot in the hash index, and represents the row in digests.
func chunkSum(hash *rows.Hash, seed uint64) uint64 {
	head := mulFold(hash[0]^0xa0761d6478bd642f^seed, hash[1]^0xe7037ed1a0b428db)
	tail := mulFold(hash[2]^0x8ebc6af09c88c6e3^seed, hash[3]^0x589965cc75374cc3)
	return mix64(head ^ bits.RotateLeft64(tail, 32) ^ seed)
}

// longChunkSum is chunkSum for a chunk hash that is longer than inlineHashBytes.
func longChunkSum(hash []byte, seed uint64) uint64 {
	head := rows.NewHash(hash[:inlineHashBytes])
	tail := rows.NewHash(hash[inlineHashBytes:])
	return chunkSum(&tail, chunkSum(&head, seed))
}

// seed hashes all fields of the family to 64 bits. The result seeds chunkSum, so that equal chunk hashes have different
// sums in different families. quote is a function of package fixedtext.
func (f *Family) seed(quote func(string) string) uint64 {
	fields := fmt.Appendf(nil, "%s %s %d %d %d", quote(f.Model), quote(f.Salt), f.Group, f.Ranks, f.Width)
	if f.Tags != "" {
		fields = fmt.Appendf(fields, " %s", quote(string(f.Tags)))
	}
	hash := sha256.Sum256(fields)
	return binary.BigEndian.Uint64(hash[:])
}

// recordDigest returns the term that one record adds to its holder's digest. sum is the row's chunkSum, size is the
// size of each key in bytes, and ranks is the record's rank mask. A record without ranks adds 0.
func recordDigest(sum uint64, size int64, ranks uint16) uint64 {
	if ranks == 0 {
		return 0
	}
	return mix64(sum ^ mix64(uint64(size)^uint64(ranks)<<48))
}

// mulFold returns the XOR of the two halves of the 128-bit product of a and b.
func mulFold(a, b uint64) uint64 {
	hi, lo := bits.Mul64(a, b)
	return hi ^ lo
}

// mix64 scrambles the bits of k with the finalizer of SplitMix64.
func mix64(k uint64) uint64 {
	k ^= k >> 30
	k *= 0xbf58476d1ce4e5b9
	k ^= k >> 27
	k *= 0x94d049bb133111eb
	return k ^ k>>31
}
