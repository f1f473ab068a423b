package lmcache

import (
	"encoding/binary"
	"math/bits"
)

// CPython's hash of integers and tuples (Objects/tupleobject.c and
// Python/pyhash.c, 64-bit builds, 3.8 and newer), as unsigned arithmetic that
// wraps; the result is the bit pattern of Python's signed number. Neither
// depends on PYTHONHASHSEED.
const (
	pyModulus = 1<<61 - 1 // integers are reduced modulo this prime

	pyTupleStart = 2870177450012600261
	pyTupleLane  = 14029467366897019727
	pyTupleMix   = 11400714785074694791
	pyTupleLen   = pyTupleStart ^ 3527539

	pyMinusOne      = ^uint64(0)          // CPython uses -1 for errors, so no hash is -1
	pyTupleMinusOne = 1546275796          // the hash of a tuple that would be -1
	pyEmptyTuple    = 5740354900026072187 // hash(())
	pyNone          = 4238894112          // hash(None) from 3.12 on; before that, an address
)

// pyIntHash returns hash(n).
func pyIntHash(n int64) uint64 {
	if u := uint64(n); u < pyModulus {
		return u // all token ids; negative numbers are larger when unsigned
	}
	return pyIntHashReduced(n)
}

// pyIntHashReduced is pyIntHash for numbers that need the reduction. It is a separate function
// so that pyIntHash is small enough to be inlined.
func pyIntHashReduced(n int64) uint64 {
	if n >= 0 {
		return uint64(n) % pyModulus
	}
	r := -(-uint64(n) % pyModulus)
	if r == pyMinusOne {
		r--
	}
	return r
}

// pyMix adds the hash of one element to a tuple's accumulator.
func pyMix(acc, lane uint64) uint64 {
	return bits.RotateLeft64(acc+lane*pyTupleLane, 31) * pyTupleMix
}

// pyTupleEnd turns the accumulator of a tuple of n elements into its hash.
func pyTupleEnd(acc uint64, n int) uint64 {
	acc += uint64(n) ^ pyTupleLen
	if acc == pyMinusOne {
		return pyTupleMinusOne
	}
	return acc
}

// pyTokensHash returns hash(tuple(tokens)).
//
// Cost: each element waits for the previous one (add, rotate, multiply: five cycles), so
// the latency of that chain determines the speed; the reduction and the multiplication by
// pyTupleLane run in parallel.
func pyTokensHash(tokens []int64) uint64 {
	acc := uint64(pyTupleStart)
	for _, t := range tokens {
		acc = pyMix(acc, pyIntHash(t))
	}
	return pyTupleEnd(acc, len(tokens))
}

// pyTokensHash4 returns the hashes of four tuples of the same length.
//
// Cost: about a third of four calls of pyTokensHash, because four independent chains use
// the cycles in which a single one waits.
func pyTokensHash4(a, b, c, d []int64) (ha, hb, hc, hd uint64) {
	n := len(a)
	b, c, d = b[:n], c[:n], d[:n]
	ha, hb, hc, hd = pyTupleStart, pyTupleStart, pyTupleStart, pyTupleStart
	for i := range a {
		ta, tb, tc, td := uint64(a[i]), uint64(b[i]), uint64(c[i]), uint64(d[i])
		if ta|tb|tc|td >= pyModulus { // one test for four; never true for token ids
			ta, tb = pyIntHash(int64(ta)), pyIntHash(int64(tb))
			tc = pyIntHash(int64(tc))
			td = pyIntHash(int64(td))
		}
		ha = pyMix(ha, ta)
		hb = pyMix(hb, tb)
		hc = pyMix(hc, tc)
		hd = pyMix(hd, td)
	}
	return pyTupleEnd(ha, n), pyTupleEnd(hb, n), pyTupleEnd(hc, n), pyTupleEnd(hd, n)
}

// pyLink returns hash((prefix, tokens)), hash((prefix, tokens, None)) or
// hash((prefix, tokens, ())), from the hashes of prefix and tokens.
func pyLink(prefix, tokens uint64, extra hashExtra) Key {
	acc := pyMix(pyMix(pyTupleStart, prefix), tokens)
	switch extra {
	case extraEmpty:
		return Key(pyTupleEnd(pyMix(acc, pyEmptyTuple), 3))
	case extraNone:
		return Key(pyTupleEnd(pyMix(acc, pyNone), 3))
	default:
		return Key(pyTupleEnd(acc, 2))
	}
}

// sipGen holds the SipHash round counts of a Python generation. They only matter for
// NONE_HASH, the one string that a builtin profile hashes.
type sipGen struct{ compress, finish int }

// Python moved from SipHash-2-4 to SipHash-1-3 with release 3.11.
func sipPy310() sipGen { return sipGen{2, 4} }
func sipPy311() sipGen { return sipGen{1, 3} }

// pySeedKey returns the SipHash key that CPython derives from PYTHONHASHSEED=seed
// (lcg_urandom in Python/bootstrap_hash.c).
func pySeedKey(seed uint32) (k0, k1 uint64) {
	if seed == 0 {
		return 0, 0
	}
	var key [16]byte
	x := seed
	for i := range key {
		x = x*214013 + 2531011
		key[i] = byte(x >> 16)
	}
	return binary.LittleEndian.Uint64(key[:8]), binary.LittleEndian.Uint64(key[8:])
}

// pyBytesHash returns Python's hash of a string, given the bytes in which CPython stores
// it. For ASCII these are the text itself, and nothing else is hashed here.
func pyBytesHash(b []byte, k0, k1 uint64, gen sipGen) uint64 {
	if len(b) == 0 {
		return 0 // Python's rule, not SipHash's
	}
	h := sipHash(b, k0, k1, gen)
	if h == pyMinusOne {
		h--
	}
	return h
}

// sipHash is SipHash with a 64-bit result.
func sipHash(b []byte, k0, k1 uint64, gen sipGen) uint64 {
	v0, v1 := k0^0x736f6d6570736575, k1^0x646f72616e646f6d
	v2, v3 := k0^0x6c7967656e657261, k1^0x7465646279746573
	rounds := func(n int) {
		for range n {
			v0 += v1
			v2 += v3
			v1 = bits.RotateLeft64(v1, 13) ^ v0
			v3 = bits.RotateLeft64(v3, 16) ^ v2
			v0 = bits.RotateLeft64(v0, 32)
			v2 += v1
			v0 += v3
			v1 = bits.RotateLeft64(v1, 17) ^ v2
			v3 = bits.RotateLeft64(v3, 21) ^ v0
			v2 = bits.RotateLeft64(v2, 32)
		}
	}
	block := func(m uint64) {
		v3 ^= m
		rounds(gen.compress)
		v0 ^= m
	}
	n := len(b)
	for ; len(b) >= 8; b = b[8:] {
		block(binary.LittleEndian.Uint64(b))
	}
	var tail [8]byte
	copy(tail[:], b)
	block(binary.LittleEndian.Uint64(tail[:]) | uint64(n)<<56)
	v2 ^= 0xff
	rounds(gen.finish)
	return v0 ^ v1 ^ v2 ^ v3
}
