package blend

import (
	"encoding/binary"
	"math/bits"
	"slices"
)

// Chunk holds the packed token IDs of one stored chunk. It is immutable.
type Chunk struct {
	Hash   string
	Offset int64  // position of the first token in the prompt that the chunk was stored for; -1 if unknown
	Tokens []byte // token IDs in the format of Pack
	Width  int    // bytes per token ID in Tokens
}

// Pack appends the token IDs to dst in little-endian order. Every ID takes width bytes, which is the size that the
// largest ID needs.
func Pack(dst []byte, tokens []uint32) (packed []byte, width int) {
	all := uint32(0)
	for _, t := range tokens {
		all |= t
	}
	width = max((bits.Len32(all)+7)/8, 1)
	at := len(dst)
	end := at + width*len(tokens)
	dst = slices.Grow(dst, end-at+4)[:end+4] // Each write below stores four bytes.
	for _, t := range tokens {
		binary.LittleEndian.PutUint32(dst[at:], t)
		at += width
	}
	return dst[:end], width
}

// Len returns the number of tokens in the chunk.
func (c *Chunk) Len() int { return len(c.Tokens) / c.Width }

// Append unpacks the chunk's token IDs and appends them to dst.
func (c *Chunk) Append(dst []uint32) []uint32 {
	mask := uint32(1<<(8*c.Width) - 1)
	p := c.Tokens
	for ; len(p) >= 4; p = p[c.Width:] {
		dst = append(dst, binary.LittleEndian.Uint32(p)&mask)
	}
	for p = append(make([]byte, 0, 8), p...); len(p) > 0; p = p[c.Width:] { // Pad the tail for 4-byte reads.
		dst = append(dst, binary.LittleEndian.Uint32(p[:4])&mask)
	}
	return dst
}
