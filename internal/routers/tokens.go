package routers

import (
	"encoding/binary"
	"slices"
)

// PackedTokens holds the token IDs of a chunk in a compact form. The zero value holds no tokens. A PackedTokens is
// immutable, so goroutines can share it.
type PackedTokens struct {
	// Packed holds the token IDs as consecutive little-endian integers.
	Packed []byte
	// Width is the size of one token ID in bytes, from 1 to 4.
	Width int
}

// Len returns the number of tokens.
func (t PackedTokens) Len() int {
	if t.Width == 0 {
		return 0
	}
	return len(t.Packed) / t.Width
}

// Append unpacks the token IDs, appends them to dst, and returns the extended slice.
func (t PackedTokens) Append(dst []uint32) []uint32 {
	dst = slices.Grow(dst, t.Len())
	remaining := t.Packed
	if t.Width == 3 { // Vocabularies of more than 65,536 tokens, which most models have.
		// Two overlapping loads cover four IDs.
		for ; len(remaining) >= 12; remaining = remaining[12:] {
			low := binary.LittleEndian.Uint64(remaining)      // The first two IDs are in its low six bytes.
			high := binary.LittleEndian.Uint64(remaining[4:]) // The other two are in its high six bytes.
			dst = append(dst, uint32(low&0xffffff), uint32(low>>24&0xffffff),
				uint32(high>>16&0xffffff), uint32(high>>40))
		}
	}
	mask := uint32(1<<(8*t.Width) - 1)
	for ; len(remaining) >= max(4, t.Width); remaining = remaining[t.Width:] {
		dst = append(dst, binary.LittleEndian.Uint32(remaining)&mask)
	}
	// The last few IDs are too close to the end for a 4-byte load.
	for ; len(remaining) > 0; remaining = remaining[t.Width:] {
		var token uint32
		for i, b := range remaining[:t.Width] {
			token |= uint32(b) << (8 * i)
		}
		dst = append(dst, token)
	}
	return dst
}
