package blend

// base is the base of the polynomial hash. It is the same as in LMCache.
const base = 0x9E3779B97F4A7C15

// fingerprint returns the sum of tokens[i] * base^(len-1-i), modulo 2^64.
func fingerprint(tokens []uint32) (h uint64) {
	const b2, b3, b4 = base * base % (1 << 64), base * base * base % (1 << 64), base * base * base * base % (1 << 64)
	for ; len(tokens) >= 4; tokens = tokens[4:] {
		h = h*b4 + uint64(tokens[0])*b3 + uint64(tokens[1])*b2 + uint64(tokens[2])*base + uint64(tokens[3])
	}
	for _, t := range tokens {
		h = h*base + uint64(t)
	}
	return h
}

// rollingHash holds the fingerprint of a window that slides over a prompt.
type rollingHash struct {
	prompt      []uint32
	size        int    // length of the window, in tokens
	power       uint64 // base^size
	start       int    // position of the window's first token
	fingerprint uint64
}

func newRollingHash(prompt []uint32, size int) rollingHash {
	r := rollingHash{prompt: prompt, size: size, power: 1, fingerprint: fingerprint(prompt[:size])}
	for range size {
		r.power *= base
	}
	return r
}

// remaining returns the number of positions by which the window can still advance.
func (r *rollingHash) remaining() int { return len(r.prompt) - r.size - r.start }

// advance slides the window forward by n positions. n must not exceed remaining.
func (r *rollingHash) advance(n int) {
	first := r.prompt[r.start : r.start+n]
	next := r.prompt[r.start+r.size:][:n]
	h := r.fingerprint
	for i, t := range first {
		h = h*base + uint64(next[i]) - uint64(t)*r.power
	}
	r.start += n
	r.fingerprint = h
}

// mix makes the upper bits of a fingerprint depend on all tokens. In the plain polynomial hash, the last tokens affect
// only the lower bits.
func mix(h uint64) uint64 {
	h ^= h >> 32
	return h * 0xd6e8feb86659fd93
}
