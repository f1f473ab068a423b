// Package replay sends the requests of a recorded trace to a fleet of simulated MP servers with limited memory, in
// several ways, and says how much of each prompt the chosen server had.
//
// A Fleet computes prompts in the trace's own time: a request waits for those before it at its server, takes as long as
// the tokens that are not stored there, and is stored when that is done. A Way chooses the server, and Restarts restart
// one after the other.
//
// Callers: kvctrld bench trace.
package replay

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"time"
)

// blockTokens is how many tokens each number of a trace stands for.
const blockTokens = 512

// Request is one of a trace.
type Request struct {
	At     time.Duration // since the beginning
	Length int           // of the prompt, in tokens
	Blocks []uint32      // equal numbers: equal prompts up to the end of that block
}

// Prompt returns tokens that are equal where the numbers are.
func (r *Request) Prompt() []int64 {
	prompt := make([]int64, r.Length)
	for i := range prompt {
		prompt[i] = int64(r.Blocks[i/blockTokens])*blockTokens + int64(i%blockTokens)
	}
	return prompt
}

// maxBlock is the largest number of a block whose tokens are still token ids.
const maxBlock = 1<<32/blockTokens - 1

// Read reads a trace in the form of Mooncake's: a JSON object for each request, in the order of their times.
func Read(r io.Reader) ([]Request, error) {
	var all []Request
	lines := bufio.NewScanner(r)
	lines.Buffer(nil, 16<<20)
	for number := 1; lines.Scan(); number++ {
		if len(lines.Bytes()) == 0 {
			continue
		}
		var line struct {
			Timestamp float64  `json:"timestamp"` // ms
			Input     int      `json:"input_length"`
			Blocks    []uint32 `json:"hash_ids"`
		}
		if err := json.Unmarshal(lines.Bytes(), &line); err != nil {
			return nil, fmt.Errorf("line %d: %w", number, err)
		}
		at := time.Duration(line.Timestamp * float64(time.Millisecond))
		switch {
		case line.Input < 1 || line.Input > len(line.Blocks)*blockTokens:
			return nil, fmt.Errorf("line %d: input_length is %d with %d hash_ids, want 1 to %d tokens per hash "+
				"ID", number,
				line.Input, len(line.Blocks), blockTokens)
		case len(all) > 0 && at < all[len(all)-1].At:
			return nil, fmt.Errorf("line %d: the timestamp is earlier than that of the previous line", number)
		}
		for _, b := range line.Blocks {
			if b > maxBlock {
				return nil, fmt.Errorf("line %d: hash_ids has %d, want at most %d", number, b, maxBlock)
			}
		}
		all = append(all, Request{at, line.Input, line.Blocks})
	}
	return all, lines.Err()
}
