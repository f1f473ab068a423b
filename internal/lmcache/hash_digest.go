package lmcache

import (
	"crypto/sha256"
	"encoding/binary"
	"math"
	"slices"

	"github.com/zeebo/xxh3"
)

// hashPrefix is the value that the hash of a chunk starts from: NONE_HASH or the value of
// the previous chunk.
type hashPrefix struct {
	n        uint64   // an integer; for builtin, already its Python hash
	negative bool     // n is the bit pattern of a negative int64; never with builtin
	size     uint8    // length of digest; 0 if the prefix is the integer
	digest   [32]byte // zero beyond size
}

// bytes returns the digest, which is empty if the prefix is an integer.
func (p *hashPrefix) bytes() []byte { return p.digest[:p.size] }

// digestOf applies the family's digest function to serialized bytes. It returns the parent hash for the next chunk,
// and this chunk's key.
func (f *hashFamily) digestOf(b []byte) (hashPrefix, Key) {
	var p hashPrefix
	if f.hash == hashXXH3 {
		sum := xxh3.Hash128(b)
		binary.BigEndian.PutUint64(p.digest[:8], sum.Hi)
		binary.BigEndian.PutUint64(p.digest[8:16], sum.Lo)
		p.size = 16
	} else {
		p.digest = sha256.Sum256(b)
		p.size = sha256.Size
	}
	switch f.value {
	case valueFirst8: // LMCache from 0.4.6 on
		n := binary.BigEndian.Uint64(p.digest[:8])
		return hashPrefix{n: n}, Key(n)
	case valueLast8: // vLLM's old 64-bit function
		n := binary.BigEndian.Uint64(p.digest[p.size-8 : p.size])
		return hashPrefix{n: n}, Key(n)
	default: // the whole digest is passed on; the key is folded like that of a bin on the wire
		return p, Key(binary.BigEndian.Uint64(p.digest[:8]))
	}
}

// The two serializations that vLLM's digest functions use: canonical CBOR (RFC 8949, what
// cbor2 writes with canonical=True) and pickle protocol 5 (what CPython's C pickler
// writes). Only what a chunk needs is implemented: a tuple of a prefix (integer or bytes),
// a tuple of integers and () or None; and a single text for NONE_HASH.

// The first byte of a CBOR item has the major type in its high three bits. cborNull is a whole item.
const (
	cborUint   = 0 << 5
	cborNegint = 1 << 5
	cborBytes  = 2 << 5
	cborText   = 3 << 5
	cborArray  = 4 << 5
	cborNull   = 0xf6
)

// The low five bits of that byte hold either an argument below cborArg8, or the width of the argument that follows.
const (
	cborArg8  = 24
	cborArg16 = 25
	cborArg32 = 26
	cborArg64 = 27
)

// The opcodes of pickle, named as in CPython's pickletools.
const (
	pickleProto           = 0x80
	pickleFrame           = 0x95
	pickleStop            = 0x2e
	pickleMemo            = 0x94 // MEMOIZE: the pickler remembers every object but numbers, None and ()
	pickleNone            = 0x4e
	pickleBinInt1         = 0x4b // an unsigned integer of one byte
	pickleBinInt2         = 0x4d // an unsigned integer of two bytes
	pickleBinInt          = 0x4a // a signed integer of four bytes
	pickleLong1           = 0x8a // a length, and a signed integer of that many bytes
	pickleShortBinBytes   = 0x43
	pickleShortBinUnicode = 0x8c
	pickleEmptyTuple      = 0x29
	pickleTuple1          = 0x85 // TUPLE2 and TUPLE3 have the next two codes
	pickleTuple3          = 0x87
	pickleMark            = 0x28 // starts a tuple of more than three elements
	pickleTuple           = 0x74 // ends such a tuple
)

// A pickle starts with PROTO and the protocol version, and then FRAME and the frame's length in eight bytes.
const (
	pickleProtocol     = 5
	pickleLengthOffset = 3
	pickleHeaderBytes  = pickleLengthOffset + 8
)

// maxTokenBytes is the largest size of a token in either serialization: pickle's LONG1, a
// length and eight bytes.
const maxTokenBytes = 10

// maxHeadBytes limits everything in a chunk's serialization except the tokens.
const maxHeadBytes = 80

// appendChunk appends the serialization of (prefix, tokens, extra).
func appendChunk(b []byte, form hashForm, prefix hashPrefix, tokens []int64, extra hashExtra) []byte {
	b = slices.Grow(b, maxHeadBytes+maxTokenBytes*len(tokens))
	b = appendChunkHeader(b, form, prefix, len(tokens))
	b = appendChunkTokens(b, form, tokens)
	return appendChunkTrailer(b, form, len(tokens), extra)
}

// A chunk's serialization has three parts. The middle one, the tokens, is the same for
// every prefix and extra: see FirstChunk. For pickle, b must be empty at the start.

// appendChunkHeader appends the part of a chunk's serialization that precedes the tokens.
func appendChunkHeader(b []byte, form hashForm, prefix hashPrefix, tokens int) []byte {
	if form == formPickle {
		return appendPickleChunkHeader(b, prefix, tokens)
	}
	return appendCBORChunkHeader(b, prefix, tokens)
}

// appendChunkTokens appends the serialized tokens. b must have spare capacity of maxTokenBytes per token.
func appendChunkTokens(b []byte, form hashForm, tokens []int64) []byte {
	if form == formPickle {
		return appendPickleTokens(b, tokens)
	}
	return appendCBORTokens(b, tokens)
}

// appendChunkTrailer appends the part of a chunk's serialization that follows the tokens.
func appendChunkTrailer(b []byte, form hashForm, tokens int, extra hashExtra) []byte {
	switch {
	case form == formPickle:
		return appendPickleChunkTrailer(b, tokens, extra)
	case extra == extraNone:
		return append(b, cborNull)
	}
	return append(b, cborArray) // the empty array, for ()
}

// appendSeedText appends the serialization of a seed string of up to 255 bytes, from which NONE_HASH is derived.
func appendSeedText(b []byte, form hashForm, text string) []byte {
	if form == formPickle {
		b = append(openPickle(b), pickleShortBinUnicode, byte(len(text)))
		return closePickle(append(append(b, text...), pickleMemo))
	}
	return append(appendCBORHead(b, cborText, uint64(len(text))), text...)
}

// appendCBORChunkHeader appends the head of the outer array, the prefix, and the head of the token array.
func appendCBORChunkHeader(b []byte, prefix hashPrefix, tokens int) []byte {
	b = append(b, cborArray|3)
	switch {
	case prefix.size > 0:
		b = append(appendCBORHead(b, cborBytes, uint64(prefix.size)), prefix.bytes()...)
	case prefix.negative:
		b = appendCBORHead(b, cborNegint, ^prefix.n)
	default:
		b = appendCBORHead(b, cborUint, prefix.n)
	}
	return appendCBORHead(b, cborArray, uint64(tokens))
}

// appendCBORTokens is appendChunkTokens for CBOR.
func appendCBORTokens(b []byte, tokens []int64) []byte {
	n := len(b)
	b = b[:n+maxTokenBytes*len(tokens)]
	for _, t := range tokens {
		u := uint64(t)
		if u-256 >= 1<<32-256 { // t is below 256, or needs more than 32 bits
			n = len(appendCBORInt(b[:n], t))
			continue
		}
		// This is for nearly all tokens, and writes two or four bytes without a branch: the
		// widths follow no pattern, and a misprediction costs more than everything else.
		wide := (math.MaxUint16 - u) >> 63 // 1 if t needs four bytes, and 0 if it needs two
		b[n] = cborUint | cborArg16 + byte(wide)
		binary.BigEndian.PutUint32(b[n+1:n+5], uint32(u<<(16*(1-wide))))
		n += 3 + 2*int(wide)
	}
	return b[:n]
}

func appendCBORInt(b []byte, n int64) []byte {
	if n < 0 {
		return appendCBORHead(b, cborNegint, ^uint64(n))
	}
	return appendCBORHead(b, cborUint, uint64(n))
}

// appendCBORHead appends a major type and its argument in the shortest form.
func appendCBORHead(b []byte, major byte, n uint64) []byte {
	switch {
	case n < cborArg8:
		return append(b, major|byte(n))
	case n <= math.MaxUint8:
		return append(b, major|cborArg8, byte(n))
	case n <= math.MaxUint16:
		return append(b, major|cborArg16, byte(n>>8), byte(n))
	case n <= math.MaxUint32:
		return binary.BigEndian.AppendUint32(append(b, major|cborArg32), uint32(n))
	default:
		return binary.BigEndian.AppendUint64(append(b, major|cborArg64), n)
	}
}

// openPickle appends the start of a pickle with one frame. closePickle expects it at offset
// 0.
func openPickle(b []byte) []byte {
	return append(b, pickleProto, pickleProtocol, pickleFrame, 0, 0, 0, 0, 0, 0, 0, 0)
}

// closePickle appends the STOP opcode and fills in the frame length that openPickle left blank.
func closePickle(b []byte) []byte {
	b = append(b, pickleStop)
	binary.LittleEndian.PutUint64(b[pickleLengthOffset:], uint64(len(b)-pickleHeaderBytes))
	return b
}

// appendPickleChunkHeader starts a pickle, and appends the prefix and the start of the token tuple.
func appendPickleChunkHeader(b []byte, prefix hashPrefix, tokens int) []byte {
	b = openPickle(b)
	switch {
	case prefix.size > 0:
		b = append(append(b, pickleShortBinBytes, prefix.size), prefix.bytes()...)
		b = append(b, pickleMemo)
	case !prefix.negative && prefix.n > math.MaxInt64:
		// A ninth byte of 0 keeps the number positive.
		b = binary.LittleEndian.AppendUint64(append(b, pickleLong1, 9), prefix.n)
		b = append(b, 0)
	default:
		b = appendPickleInt(b, int64(prefix.n))
	}

	if tokens > 3 {
		b = append(b, pickleMark)
	}
	return b
}

// appendPickleTokens is appendChunkTokens for pickle.
func appendPickleTokens(b []byte, tokens []int64) []byte {
	n := len(b)
	b = b[:n+maxTokenBytes*len(tokens)]
	for _, t := range tokens {
		u := uint64(t)
		if u-256 >= 1<<31-256 { // t is below 256, or above math.MaxInt32
			n = len(appendPickleInt(b[:n], t))
			continue
		}
		// As in appendCBORTokens, the width is selected without a branch.
		wide := (math.MaxUint16 - u) >> 63
		b[n] = pickleBinInt2 - (pickleBinInt2-pickleBinInt)*byte(wide)
		binary.LittleEndian.PutUint32(b[n+1:n+5], uint32(u))
		n += 3 + 2*int(wide)
	}
	return b[:n]
}

// appendPickleChunkTrailer ends the token tuple, appends the extra element, and ends the outer tuple and the
// pickle.
func appendPickleChunkTrailer(b []byte, tokens int, extra hashExtra) []byte {
	switch tokens {
	case 0:
		b = append(b, pickleEmptyTuple)
	case 1, 2, 3:
		b = append(b, pickleTuple1-1+byte(tokens), pickleMemo)
	default:
		b = append(b, pickleTuple, pickleMemo)
	}
	last := byte(pickleEmptyTuple)
	if extra == extraNone {
		last = pickleNone
	}
	return closePickle(append(b, last, pickleTuple3, pickleMemo))
}

// appendPickleInt appends n in the form that CPython's pickler chooses.
func appendPickleInt(b []byte, n int64) []byte {
	switch {
	case n >= 0 && n <= math.MaxUint8:
		return append(b, pickleBinInt1, byte(n))
	case n >= 0 && n <= math.MaxUint16:
		return append(b, pickleBinInt2, byte(n), byte(n>>8))
	case n >= math.MinInt32 && n <= math.MaxInt32:
		return binary.LittleEndian.AppendUint32(append(b, pickleBinInt), uint32(n))
	}
	// Use the fewest bytes of the two's complement such that their highest bit, and all bits above it, equal the sign.
	size := 5
	for size < 8 && n>>(8*size-1) != n>>63 {
		size++
	}
	b = append(b, pickleLong1, byte(size))
	for i := range size {
		b = append(b, byte(n>>(8*i)))
	}
	return b
}
