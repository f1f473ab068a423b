package trace

import (
	"errors"
	"fmt"
	"math"
	"math/bits"
	"slices"
	"time"
)

// This file detects the block size and the time unit. Traces from different sources have the same field names, but
// Mooncake's have blocks of 512 tokens and milliseconds, and Qwen-Bailian's have blocks of 16 tokens and seconds.

const mooncakeBlockSize = 512

// sizeRange is the range of block sizes that fit some rows. It is empty if min exceeds max.
type sizeRange struct{ min, max int }

// fitWithPartialBlock returns the block sizes for which a row has one ID per block, including a partial last block.
func fitWithPartialBlock(length, ids int) sizeRange {
	switch ids {
	case 0:
		return sizeRange{min: 1, max: 0}
	case 1:
		return sizeRange{min: length, max: maxPromptTokens}
	default:
		return sizeRange{min: ceilDiv(length, ids), max: (length - 1) / (ids - 1)}
	}
}

// fitFullBlocksOnly returns the block sizes for which a row has one ID per full block.
func fitFullBlocksOnly(length, ids int) sizeRange {
	if ids == 0 {
		return sizeRange{min: length + 1, max: maxPromptTokens}
	}
	return sizeRange{min: length/(ids+1) + 1, max: length / ids}
}

// fitWithTrailingID returns the block sizes for which a row has one ID per full block, and another one for the rest
// even if that is empty.
func fitWithTrailingID(length, ids int) sizeRange {
	if ids == 0 {
		return sizeRange{min: 1, max: 0}
	}
	return fitFullBlocksOnly(length, ids-1)
}

func ceilDiv(a, b int) int { return (a + b - 1) / b }

// fitAll intersects the block sizes of all rows. If no size fits, it returns the first row that conflicts.
func fitAll(rows []row, fit func(length, ids int) sizeRange) (sizes sizeRange, conflict *row) {
	sizes = sizeRange{min: 1, max: maxPromptTokens}
	for i := range rows {
		own := fit(int(rows[i].Length), int(rows[i].blocks))
		sizes = sizeRange{min: max(sizes.min, own.min), max: min(sizes.max, own.max)}
		if sizes.min > sizes.max {
			return sizes, &rows[i]
		}
	}
	return sizes, nil
}

// evident returns the only size in the range, or else Mooncake's size or a power of two.
func (s sizeRange) evident() (size int, ok bool) {
	if s.min == s.max {
		return s.min, true
	}
	if s.min <= mooncakeBlockSize && mooncakeBlockSize <= s.max {
		return mooncakeBlockSize, true
	}
	powerOfTwo := 1 << bits.Len(uint(s.min-1))
	return powerOfTwo, powerOfTwo <= s.max
}

// resolveBlockSize detects or checks the block size of a request trace. The other formats state it in each record.
func (r *reader) resolveBlockSize() (err error) {
	switch {
	case r.kind != requestTrace:
		r.trace.BlockSize = 0
	case r.trace.BlockSize == 0:
		r.trace.BlockSize, err = r.detectBlockSize()
	default:
		err = r.checkBlockSize(r.trace.BlockSize)
	}
	return err
}

// detectBlockSize derives the block size from the prompt lengths and the numbers of hash IDs.
func (r *reader) detectBlockSize() (int, error) {
	if !slices.ContainsFunc(r.rows, func(at row) bool { return at.blocks > 0 }) {
		return 0, errors.New("all hash_ids are empty, so the trace does not say which prompts share a prefix")
	}
	var ambiguous *sizeRange
	var lastConflict *row
	for _, fit := range []func(length, ids int) sizeRange{fitWithPartialBlock, fitFullBlocksOnly, fitWithTrailingID} {
		sizes, conflict := fitAll(r.rows, fit)
		if conflict != nil {
			if lastConflict == nil || conflict.order > lastConflict.order {
				lastConflict = conflict
			}
			continue
		}
		if size, ok := sizes.evident(); ok {
			return size, nil
		}
		if ambiguous == nil {
			ambiguous = &sizes
		}
	}
	if ambiguous != nil {
		return 0, fmt.Errorf("cannot detect the block size: a hash ID may stand for %d to %d tokens; "+
			"set --block-size", ambiguous.min, ambiguous.max)
	}
	return 0, fmt.Errorf("%s: input_length is %d with %d hash_ids, and no block size fits both this line and the "+
		"earlier ones; correct the line, or set --block-size if the hash_ids also cover the output",
		r.place(lastConflict), lastConflict.Length, lastConflict.blocks)
}

// checkBlockSize checks that each row has an ID for every full block of its prompt, and none beyond its output.
func (r *reader) checkBlockSize(size int) error {
	if size < 1 || size > maxPromptTokens {
		return fmt.Errorf("--block-size is %d, want 1 to %d", size, maxPromptTokens)
	}
	for i := range r.rows {
		at := &r.rows[i]
		length := int(at.Length)
		ids := int(at.blocks)
		fullBlocks := length / size
		blocksWithOutput := ceilDiv(length+int(at.outputLength), size)
		maxIDs := max(blocksWithOutput, fullBlocks+1) // An empty last block may have an ID too.
		if ids < fullBlocks || ids > maxIDs {
			return fmt.Errorf("%s: input_length is %d with %d hash_ids, but --block-size %d needs %d",
				r.place(at), length, ids, size, ceilDiv(length, size))
		}
	}
	return nil
}

// Limits for the mean interval between requests if relative timestamps are read as milliseconds. Outside them, the
// unit is more likely to be another one.
const (
	minMeanIntervalMS = 1
	// minFractionalIntervalMS applies to timestamps with decimals, which are usually seconds.
	minFractionalIntervalMS = 50
	maxMeanIntervalMS       = 60_000
	// minRowsForMean is the number of rows below which the mean interval of whole timestamps says too little.
	minRowsForMean = 10
)

const (
	maxTraceDuration = 365 * 24 * time.Hour
	maxDelayMS       = float64(maxTraceDuration / time.Millisecond)
)

// resolveArrivals resolves the unit of the timestamps, and sets the arrival time of each row. The rows are in the order
// of the input.
func (r *reader) resolveArrivals() (err error) {
	first, last := &r.rows[0], &r.rows[0] // The first row has no delay, because it continues no session.
	for i := range r.rows {
		switch at := &r.rows[i]; {
		case at.isDelay: // A delay is not a point in time.
		case at.isDate != first.isDate:
			return fmt.Errorf("%s and %s: the timestamps mix dates and numbers", r.place(first), r.place(at))
		case at.timestamp < first.timestamp:
			first = at
		case at.timestamp > last.timestamp:
			last = at
		}
	}
	switch {
	case first.isDate:
		r.trace.TimeUnit = time.Second
	case r.trace.TimeUnit == 0:
		if r.trace.TimeUnit, err = r.detectTimeUnit(first.timestamp, last.timestamp); err != nil {
			return err
		}
	}
	lastTurns := make([]time.Duration, r.sessionIDs)
	for i := range r.rows {
		at := &r.rows[i]
		arrival := (at.timestamp - first.timestamp) * float64(r.trace.TimeUnit)
		if at.isDelay {
			arrival = float64(lastTurns[at.Session]) + at.timestamp*float64(time.Millisecond)
		}
		if arrival > float64(maxTraceDuration) {
			return fmt.Errorf("%s and %s: the timestamps are more than a year apart; correct them, or set --time-unit",
				r.place(first), r.place(at))
		}
		at.Arrival = time.Duration(math.Round(arrival))
		if at.Session != noSession {
			lastTurns[at.Session] = at.Arrival
		}
	}
	return nil
}

// detectTimeUnit returns the unit of timestamps that range from first to last.
func (r *reader) detectTimeUnit(first, last float64) (time.Duration, error) {
	// A Unix time between 2001 and 2096 has a different number of digits in each unit.
	for _, unit := range []time.Duration{time.Second, time.Millisecond, time.Microsecond, time.Nanosecond} {
		if seconds := first * unit.Seconds(); seconds >= 1e9 && seconds < 4e9 {
			return unit, nil
		}
	}
	if r.kind != requestTrace || r.isQwenBailian {
		return time.Second, nil
	}
	if first == last || r.isAIPerf {
		return time.Millisecond, nil
	}
	interval := (last - first) / float64(len(r.rows)-1)
	hasDecimals := slices.ContainsFunc(r.rows, func(at row) bool { return at.hasDecimals })
	var likely string
	switch enoughRows := len(r.rows) >= minRowsForMean; {
	case hasDecimals && interval < minFractionalIntervalMS, enoughRows && interval < minMeanIntervalMS:
		likely = "s"
	case enoughRows && interval > maxMeanIntervalMS:
		likely = "us or ns"
	default:
		return time.Millisecond, nil
	}
	return 0, fmt.Errorf("cannot detect the unit of the timestamps: %d requests arrive between %.15g and %.15g, which "+
		"suggests %s rather than Mooncake's ms; set --time-unit", len(r.rows), first, last, likely)
}
