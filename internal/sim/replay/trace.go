package replay

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"time"
)

// Request is one request of a trace.
type Request struct {
	Arrival   time.Duration // since the first request
	Length    int           // of the prompt, in tokens
	BlockSize int           // tokens per block
	// Blocks has one number for each block of the prompt. Equal numbers stand for equal tokens.
	Blocks []uint32
}

// Prompt returns synthetic token IDs for the request.
func (r *Request) Prompt() []int64 {
	prompt := make([]int64, r.Length)
	for i := range prompt {
		prompt[i] = int64(r.Blocks[i/r.BlockSize])*int64(r.BlockSize) + int64(i%r.BlockSize)
	}
	return prompt
}

// Format holds the properties that a trace file does not state. Read detects each field that is zero.
type Format struct {
	BlockSize int           // tokens per hash ID
	TimeUnit  time.Duration // of numeric timestamps
}

// Trace is a request trace.
type Trace struct {
	Format
	Requests []Request // sorted by arrival; the first arrives at time 0
}

// Read reads a trace in Mooncake's format: one JSON object for each request, with the fields timestamp, input_length
// and hash_ids. The objects may also be indented, or be the elements of an array. The text may be UTF-8 or UTF-16, and
// may be compressed with gzip.
//
// Read returns an error that names the cause if the block size or the time unit is neither given nor evident.
func Read(r io.Reader, format Format) (*Trace, error) {
	rows, distinctBlocks, err := readRows(r)
	if err != nil {
		return nil, err
	}
	if len(rows) == 0 {
		return nil, errors.New("the trace has no requests")
	}
	if format.BlockSize == 0 {
		format.BlockSize, err = detectBlockSize(rows)
	} else {
		err = checkBlockSize(rows, format.BlockSize)
	}
	if err != nil {
		return nil, err
	}
	slices.SortStableFunc(rows, func(a, b row) int { return cmp.Compare(a.timestamp, b.timestamp) })
	if format.TimeUnit, err = resolveTimeUnit(rows, format.TimeUnit); err != nil {
		return nil, err
	}

	trace := &Trace{Format: format, Requests: make([]Request, len(rows))}
	for i, row := range rows {
		if len(row.blocks)*format.BlockSize < row.length {
			// The trace lists only full blocks, so the rest of the prompt matches no other request.
			row.blocks = append(row.blocks, uint32(distinctBlocks))
			distinctBlocks++
		}
		trace.Requests[i] = Request{
			Arrival:   time.Duration(math.Round((row.timestamp - rows[0].timestamp) * float64(format.TimeUnit))),
			Length:    row.length,
			BlockSize: format.BlockSize,
			Blocks:    row.blocks,
		}
	}
	if limit := (math.MaxUint32 + 1) / format.BlockSize; distinctBlocks > limit {
		return nil, fmt.Errorf("the trace has %d distinct blocks of %d tokens, and the limit is %d",
			distinctBlocks, format.BlockSize, limit)
	}
	return trace, nil
}
