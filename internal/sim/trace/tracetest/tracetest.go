// Package tracetest generates request traces of synthetic conversations, for the tests of packages that replay them.
package tracetest

import (
	"encoding/json"
	"math/rand/v2"
	"strings"
)

// BlockSize is the number of tokens that a hash ID stands for.
const BlockSize = 256

// Options describe the traffic.
type Options struct {
	Seed     uint64
	Requests int // one per second
	Active   int // the number of conversations that take turns at any time
	// SessionIDs adds the field session_id.
	SessionIDs bool
}

// Conversations returns a trace in Mooncake's format. All conversations begin with the same two blocks, grow by one to
// four blocks per turn, and have five turns on average.
func Conversations(o Options) string {
	type request struct {
		Timestamp int   `json:"timestamp"`
		Length    int   `json:"input_length"`
		Blocks    []int `json:"hash_ids"`
		Session   int   `json:"session_id,omitempty"`
	}
	random := rand.New(rand.NewPCG(o.Seed, 0))
	active := make([]request, o.Active)
	nextBlock := 2
	var text strings.Builder
	encoder := json.NewEncoder(&text)
	for i := range o.Requests {
		r := &active[random.IntN(o.Active)]
		if r.Blocks == nil || random.IntN(5) == 0 {
			*r = request{Blocks: []int{0, 1}}
			if o.SessionIDs {
				r.Session = i + 1
			}
		}
		for range 1 + random.IntN(4) {
			r.Blocks = append(r.Blocks, nextBlock)
			nextBlock++
		}
		r.Timestamp = 1000 * i
		r.Length = BlockSize*len(r.Blocks) + random.IntN(BlockSize)
		_ = encoder.Encode(r) // Neither the value nor the writer can fail.
	}
	return text.String()
}
