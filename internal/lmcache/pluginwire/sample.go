package pluginwire

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"
)

// A sample names some of the chunks that an engine has just computed. Its first rank adds one to a batch of cache
// events. Each chunk takes 13 bytes, in hexadecimal: the key, the tokens and the flag of SampledChunk, in big-endian
// order.
const sampledChunkBytes = 13

// MaxSampledChunks limits the chunks in one sample.
const MaxSampledChunks = 1024

// SampledChunk is a chunk that an engine has computed for a request.
type SampledChunk struct {
	Key uint64
	// Tokens is the number of computed tokens that it stands for, including those of chunks that are not in a sample.
	Tokens uint32
	// IsLost is true if Usage counts them as evicted or cleared.
	IsLost bool
}

// ParseSample appends the chunks of a sample to dst.
func ParseSample(dst []SampledChunk, text string) ([]SampledChunk, error) {
	const length = 2 * sampledChunkBytes
	if len(text)%length != 0 || len(text) > MaxSampledChunks*length {
		return dst, fmt.Errorf("a sample of %d bytes: want a multiple of %d, up to %d", len(text), length,
			MaxSampledChunks*length)
	}
	for ; text != ""; text = text[length:] {
		var b [sampledChunkBytes]byte
		if _, err := hex.Decode(b[:], []byte(text[:length])); err != nil {
			return dst, err
		}
		dst = append(dst, SampledChunk{Key: binary.BigEndian.Uint64(b[:]), Tokens: binary.BigEndian.Uint32(b[8:]),
			IsLost: b[12] != 0})
	}
	return dst, nil
}

// String returns the chunk's part of a sample.
func (c SampledChunk) String() string {
	flag := 0
	if c.IsLost {
		flag = 1
	}
	return fmt.Sprintf("%016x%08x%02x", c.Key, c.Tokens, flag)
}
