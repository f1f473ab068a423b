package loadgen

import (
	"encoding/hex"
	"strconv"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

// Token IDs from minSixDigitID up to the vocabulary size have six digits, so one can replace another in encoded JSON.
const (
	minSixDigitID  = 100_000
	numSixDigitIDs = vocabulary - minSixDigitID
)

// chainedPrompt produces a sequence of distinct prompts whose chunk hashes are chained as LMCache chains them. The
// first two token IDs of every chunk encode a counter, and the others never change.
type chainedPrompt struct {
	hasher       *tokens.Hasher
	tokens       [][]uint32 // by chunk
	tokenOffsets []int32    // where each entry's token IDs begin in the encoded entries, by chunk and then by rank
	counter      uint32
}

func newChainedPrompt(numChunks, ranks int) (*chainedPrompt, error) {
	hasher, err := tokens.New(tokens.Blake3, chunkSize)
	if err != nil {
		return nil, err
	}
	p := &chainedPrompt{hasher: hasher, tokenOffsets: make([]int32, numChunks*ranks)}
	for range numChunks {
		ids := randomTokenIDs(chunkSize)
		ids[0], ids[1] = minSixDigitID, minSixDigitID
		p.tokens = append(p.tokens, ids)
	}
	return p, nil
}

// renew advances to the next prompt, and writes its token IDs and hashes into the encoded entries. hashOffsets is
// indexed like tokenOffsets.
func (p *chainedPrompt) renew(entries []byte, hashOffsets []int32, ranks int) {
	p.counter++
	low := minSixDigitID + p.counter%numSixDigitIDs
	high := minSixDigitID + p.counter/numSixDigitIDs%numSixDigitIDs
	encodedIDs := strconv.AppendUint(append(strconv.AppendUint(nil, uint64(low), 10), ','), uint64(high), 10)
	var hash, parent, encodedHash []byte
	for i, ids := range p.tokens {
		ids[0], ids[1] = low, high
		hash = p.hasher.Next(hash[:0], parent, ids)
		encodedHash = hex.AppendEncode(encodedHash[:0], hash)
		for entry := i * ranks; entry < (i+1)*ranks; entry++ {
			copy(entries[hashOffsets[entry]:], encodedHash)
			copy(entries[p.tokenOffsets[entry]:], encodedIDs)
		}
		hash, parent = parent, hash
	}
}
