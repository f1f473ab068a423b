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
	all := uint32(0) // has as many bits as the largest ID
	for _, t := range tokens {
		all |= t
	}
	width = max((bits.Len32(all)+7)/8, 1)
	at := len(dst)
	end := at + width*len(tokens)
	// The last loop writes four bytes per ID, and the next ID overwrites the excess. The last ID needs spare room.
	dst = slices.Grow(dst, end-at+4)[:end+4]
	out := dst[at:]
	// Vocabularies of 65,537 to 16 million tokens have a width of 3. This fast path writes four such IDs as 8+4 bytes,
	// with the third ID split between the two writes.
	if width == 3 {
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
	if c.Width == 3 { // This fast path takes four IDs from 12 bytes, with two overlapping reads.
		dst = slices.Grow(dst, len(p)/3)
		for ; len(p) >= 12; p = p[12:] {
			low := binary.LittleEndian.Uint64(p)      // bytes 0 to 7
			high := binary.LittleEndian.Uint64(p[4:]) // bytes 4 to 11
			dst = append(dst, uint32(low)&mask, uint32(low>>24)&mask, uint32(high>>16)&mask, uint32(high>>40))
		}
	}
	for ; len(p) >= 4; p = p[c.Width:] {
		dst = append(dst, binary.LittleEndian.Uint32(p)&mask)
	}
	// Fewer than four bytes remain. Copy them to a buffer with spare capacity, so that a four-byte read is possible.
	p = append(make([]byte, 0, 8), p...)
	for ; len(p) > 0; p = p[c.Width:] {
		dst = append(dst, binary.LittleEndian.Uint32(p[:4])&mask)
	}
	return dst
}
