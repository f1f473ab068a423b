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
	out := dst[at:]
	if width == 3 { // the width for all vocabularies from 65,537 to 16 million tokens
		for ; len(tokens) >= 4 && len(out) >= 12; tokens, out = tokens[4:], out[12:] {
			binary.LittleEndian.PutUint64(out, uint64(tokens[0])|uint64(tokens[1])<<24|uint64(tokens[2])<<48)
			binary.LittleEndian.PutUint32(out[8:], tokens[2]>>16|tokens[3]<<8)
		}
	}
	for i, t := range tokens {
		binary.LittleEndian.PutUint32(out[i*width:], t)
	}
	return dst[:end], width
}

// Len returns the number of tokens in the chunk.
func (c *Chunk) Len() int { return len(c.Tokens) / c.Width }

// Append unpacks the chunk's token IDs and appends them to dst.
func (c *Chunk) Append(dst []uint32) []uint32 {
	mask := uint32(1<<(8*c.Width) - 1)
	p := c.Tokens
	if c.Width == 3 {
		dst = slices.Grow(dst, len(p)/3)
		for ; len(p) >= 12; p = p[12:] {
			low := binary.LittleEndian.Uint64(p)
			high := binary.LittleEndian.Uint64(p[4:])
			dst = append(dst, uint32(low)&mask, uint32(low>>24)&mask, uint32(high>>16)&mask, uint32(high>>40))
		}
	}
	for ; len(p) >= 4; p = p[c.Width:] {
		dst = append(dst, binary.LittleEndian.Uint32(p)&mask)
	}
	for p = append(make([]byte, 0, 8), p...); len(p) > 0; p = p[c.Width:] { // Pad the tail for 4-byte reads.
		dst = append(dst, binary.LittleEndian.Uint32(p[:4])&mask)
	}
	return dst
}
