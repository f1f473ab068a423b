package wire

import (
	"encoding/binary"
	"encoding/hex"
	"math/bits"
	"slices"
	"strconv"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// AppendKey appends a key as a JSON object. hexHash is the key's chunk hash in hexadecimal.
func AppendKey(b []byte, hexHash string, k chunks.Key) []byte {
	b = append(b, `{"chunk_hash_hex":`...)
	b = rest.AppendString(b, hexHash)
	return appendKeyFields(b, k.Namespace(), k.Rank, k.Group)
}

// appendKeyFields appends the fields that follow the chunk hash in a key's JSON object, and the closing brace.
func appendKeyFields(b []byte, s chunks.Namespace, rank, group int64) []byte {
	b = append(b, `,"model_name":`...)
	b = rest.AppendString(b, s.Model)
	b = append(b, `,"kv_rank":`...)
	b = strconv.AppendInt(b, rank, 10)
	b = append(b, `,"object_group_id":`...)
	b = strconv.AppendInt(b, group, 10)
	b = append(b, `,"cache_salt":`...)
	b = rest.AppendString(b, s.Salt)
	b = append(b, `,"tags":`...)
	b = AppendTags(b, s.Tags)
	return append(b, '}')
}

// AppendTags appends tags as a JSON object.
func AppendTags(b []byte, tags chunks.Tags) []byte {
	b = append(b, '{')
	start := len(b)
	for name, value := range tags.All() {
		if len(b) > start {
			b = append(b, ',')
		}
		b = rest.AppendString(append(rest.AppendString(b, name), ':'), value)
	}
	return append(b, '}')
}

// AppendPlacements appends placements as a JSON array.
func AppendPlacements(b []byte, placements []chunks.Placement) []byte {
	b = append(b, '[')
	for i := range placements {
		if i > 0 {
			b = append(b, ',')
		}
		b = appendPlacement(b, &placements[i].Holder, placements[i].Size)
	}
	return append(b, ']')
}

// appendPlacement appends one placement as a JSON object.
func appendPlacement(b []byte, h *chunks.Holder, size int64) []byte {
	b = append(b, `{"instance_id":`...)
	b = rest.AppendString(b, h.Instance)
	b = append(b, `,"incarnation":`...)
	b = strconv.AppendInt(b, h.Incarnation, 10)
	b = append(b, `,"tier":"`...)
	b = append(b, h.Tier.String()...)
	b = append(b, `","backend":`...)
	b = rest.AppendString(b, topology.Type(h.Backend))
	b = append(b, `,"size_bytes":`...)
	b = strconv.AppendInt(b, size, 10)
	b = append(b, `,"shared":`...)
	b = strconv.AppendBool(b, h.Shared)
	return append(b, '}')
}

// AppendTokens appends token IDs as comma-separated numbers, without brackets.
func AppendTokens(b []byte, ids []uint32) []byte {
	if len(ids) == 0 {
		return b
	}
	n := len(b)
	b = slices.Grow(b, len(ids)*len("4294967295,"))
	b = b[:cap(b)]
	for _, id := range ids {
		if id >= 1_000_000 { // larger than any vocabulary
			n = len(append(strconv.AppendUint(b[:n], uint64(id), 10), ','))
			continue
		}
		// Write the ID as six digits and a comma in one word, and shift out its leading zeros.
		const (
			lastDigit = 1 << 40             // a bit of the sixth digit, which is written even if it is zero
			template  = 0x2c_3030_3030_3030 // "000000," with the first character in the low byte
		)
		digits := uint64(threeDigits[id/1000]) | uint64(threeDigits[id%1000])<<24
		leadingZeros := uint(bits.TrailingZeros64(digits|lastDigit)) / 8
		binary.LittleEndian.PutUint64(b[n:n+8], (digits|template)>>(8*leadingZeros))
		n += len("000000,") - int(leadingZeros)
	}
	return b[:n-1]
}

// threeDigits holds the decimal digits of each index, one per byte, with the most significant in the low byte.
var threeDigits = func() (table [1000]uint32) {
	for n := range uint32(len(table)) {
		table[n] = n/100 | n/10%10<<8 | n%10<<16
	}
	return table
}()

// Results encodes the results of a lookup by token IDs. JSON fragments that many keys share are encoded once and
// then copied. The zero value is ready for Reset, which reuses the buffers.
type Results struct {
	ranks      []rankTemplate   // in response order
	placements []placementCache // by index in Chunk.Copies
	hexHash    []byte           // scratch buffer for the current chunk's hash
}

// rankTemplate holds the precomputed JSON for the keys of one rank in one object group.
type rankTemplate struct {
	part         int    // index in the parts passed to Results.Reset
	bit          int    // the rank's bit in the part's rank mask
	alwaysListed bool   // list the key even if it has no placements
	keySuffix    []byte // the JSON from the end of the chunk hash to the start of the placements
}

// placementCache holds the JSON of the last placement encoded at one position. Consecutive chunks of a prompt
// usually have the same placements.
type placementCache struct {
	holder  *chunks.Holder
	size    int64
	encoded []byte // the placement's JSON, followed by a comma
}

// Reset prepares r for a response about the given parts of an engine. parts consists of runs of length groups; each
// run covers one set of ranks, in ascending order of object group.
func (r *Results) Reset(parts []chunks.RankSet, groups int) {
	n := 0
	for first := 0; first < len(parts); first += groups {
		for bit := range 16 {
			if parts[first].All&(1<<bit) == 0 {
				continue
			}
			for i, p := range parts[first : first+groups] {
				if n == len(r.ranks) {
					r.ranks = append(r.ranks, rankTemplate{})
				}
				rank := &r.ranks[n]
				rank.part = first + i
				rank.bit = bit
				rank.alwaysListed = i == 0
				rank.keySuffix = append(rank.keySuffix[:0], '"')
				rank.keySuffix = appendKeyFields(rank.keySuffix, p.Namespace(), chunks.JoinRank(p.Ranks, bit), p.Group)
				rank.keySuffix = append(rank.keySuffix, `,"placements":[`...)
				n++
			}
		}
	}
	r.ranks = r.ranks[:n]
}

// Append appends one JSON result for each key of a chunk, each followed by a comma. Keys of the first object group
// are always listed, and other keys only if they are stored. found has one element for each part passed to Reset.
// tokens is the output of AppendTokens for the chunk.
func (r *Results) Append(b, hash []byte, found []*chunks.Chunk, tokens []byte) []byte {
	r.hexHash = hex.AppendEncode(r.hexHash[:0], hash)
	for i := range r.ranks {
		rank := &r.ranks[i]
		chunk := found[rank.part]
		isStored := false
		for _, placement := range chunk.Copies {
			isStored = isStored || placement.Ranks&(1<<rank.bit) != 0
		}
		if !isStored && !rank.alwaysListed {
			continue
		}
		b = append(b, `{"key":{"chunk_hash_hex":"`...)
		b = append(b, r.hexHash...)
		b = append(b, rank.keySuffix...)
		if isStored {
			b = r.appendPlacements(b, chunk.Copies, rank.bit)
		}
		b = append(b, `],"token_ids":[`...)
		b = append(b, tokens...)
		b = append(b, `],"access_count":`...)
		b = strconv.AppendUint(b, chunk.Accesses[rank.bit], 10)
		b = append(b, `},`...)
	}
	return b
}

// appendPlacements appends the comma-separated placements of the rank with the given bit. At least one of the
// copies must include that rank.
func (r *Results) appendPlacements(b []byte, copies []chunks.Copy, bit int) []byte {
	for i, c := range copies {
		if c.Ranks&(1<<bit) == 0 {
			continue
		}
		for i >= len(r.placements) {
			r.placements = append(r.placements, placementCache{})
		}
		cached := &r.placements[i]
		if cached.holder != c.Holder || cached.size != c.Size {
			cached.holder = c.Holder
			cached.size = c.Size
			cached.encoded = append(appendPlacement(cached.encoded[:0], c.Holder, c.Size), ',')
		}
		b = append(b, cached.encoded...)
	}
	return b[:len(b)-1] // Remove the trailing comma.
}
