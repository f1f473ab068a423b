package replay

import (
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"time"
)

// This file detects the block size and the time unit. Traces from different sources have the same field names, but
// Mooncake's have blocks of 512 tokens and milliseconds, and Qwen-Bailian's have blocks of 16 tokens and seconds.

const mooncakeBlockSize = 512

// sizeRange is the range of block sizes that fit some rows.
type sizeRange struct{ min, max int }

// fitWithPartialBlock returns the block sizes for which a row has one ID per block, including a partial last block.
func fitWithPartialBlock(r row) sizeRange {
	switch ids := len(r.blocks); ids {
	case 0:
		return sizeRange{min: 1, max: 0}
	case 1:
		return sizeRange{min: r.length, max: maxPromptTokens}
	default:
		return sizeRange{min: ceilDiv(r.length, ids), max: (r.length - 1) / (ids - 1)}
	}
}

// fitFullBlocksOnly returns the block sizes for which a row has one ID per full block.
func fitFullBlocksOnly(r row) sizeRange {
	ids := len(r.blocks)
	if ids == 0 {
		return sizeRange{min: r.length + 1, max: maxPromptTokens}
	}
	return sizeRange{min: r.length/(ids+1) + 1, max: r.length / ids}
}

func ceilDiv(a, b int) int { return (a + b - 1) / b }

// fitAll intersects the block sizes of all rows. If no size fits, it returns the first row that conflicts.
func fitAll(rows []row, fit func(row) sizeRange) (sizes sizeRange, conflict *row) {
	sizes = sizeRange{min: 1, max: maxPromptTokens}
	for i := range rows {
		own := fit(rows[i])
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

// detectBlockSize derives the block size from the prompt lengths and the numbers of hash IDs.
func detectBlockSize(rows []row) (int, error) {
	if !slices.ContainsFunc(rows, func(r row) bool { return len(r.blocks) > 0 }) {
		return 0, errors.New("all hash_ids are empty, so the trace does not say which prompts share a prefix")
	}
	var ambiguous *sizeRange
	var lastConflict *row
	for _, fit := range []func(row) sizeRange{fitWithPartialBlock, fitFullBlocksOnly} {
		sizes, conflict := fitAll(rows, fit)
		if conflict != nil {
			if lastConflict == nil || conflict.line > lastConflict.line {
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
			"set --block-size",
			ambiguous.min, ambiguous.max)
	}
	return 0, fmt.Errorf("line %d: input_length is %d with %d hash_ids, and no block size fits both this line and the "+
		"earlier ones; correct the line, or set --block-size if the hash_ids also cover the output",
		lastConflict.line, lastConflict.length, len(lastConflict.blocks))
}

// checkBlockSize checks that each row has an ID for every full block of its prompt, and none beyond its output.
func checkBlockSize(rows []row, size int) error {
	if size < 1 || size > maxPromptTokens {
		return fmt.Errorf("--block-size is %d, want 1 to %d", size, maxPromptTokens)
	}
	for _, r := range rows {
		if ids := len(r.blocks); ids < r.length/size || ids > ceilDiv(r.length+r.outputLength, size) {
			return fmt.Errorf("line %d: input_length is %d with %d hash_ids, but --block-size %d needs %d",
				r.line, r.length, ids, size, ceilDiv(r.length, size))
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

const maxTraceDuration = 365 * 24 * time.Hour

// resolveTimeUnit returns the unit of the timestamps: the given one, unless that is 0. The rows are sorted by time.
func resolveTimeUnit(rows []row, unit time.Duration) (_ time.Duration, err error) {
	first, last := rows[0], rows[len(rows)-1]
	if i := slices.IndexFunc(rows, func(r row) bool { return r.isDate != first.isDate }); i >= 0 {
		return 0, fmt.Errorf("lines %d and %d: the timestamps mix dates and numbers", first.line, rows[i].line)
	}
	if first.isDate {
		unit = time.Second
	}
	if unit == 0 {
		if unit, err = detectTimeUnit(rows); err != nil {
			return 0, err
		}
	}
	if (last.timestamp-first.timestamp)*float64(unit) > float64(maxTraceDuration) {
		return 0, fmt.Errorf("lines %d and %d: the timestamps are more than a year apart; correct them, or set "+
			"--time-unit", first.line, last.line)
	}
	return unit, nil
}

func detectTimeUnit(rows []row) (time.Duration, error) {
	first, last := rows[0].timestamp, rows[len(rows)-1].timestamp
	// A Unix time between 2001 and 2096 has a different number of digits in each unit.
	for _, unit := range []time.Duration{time.Second, time.Millisecond, time.Microsecond, time.Nanosecond} {
		if seconds := first * unit.Seconds(); seconds >= 1e9 && seconds < 4e9 {
			return unit, nil
		}
	}
	if rows[0].isQwenBailian {
		return time.Second, nil
	}
	if first == last {
		return time.Millisecond, nil
	}
	interval := (last - first) / float64(len(rows)-1)
	hasDecimals := slices.ContainsFunc(rows, func(r row) bool { return r.hasDecimals })
	var likely string
	switch enoughRows := len(rows) >= minRowsForMean; {
	case hasDecimals && interval < minFractionalIntervalMS, enoughRows && interval < minMeanIntervalMS:
		likely = "s"
	case enoughRows && interval > maxMeanIntervalMS:
		likely = "us or ns"
	default:
		return time.Millisecond, nil
	}
	return 0, fmt.Errorf("cannot detect the unit of the timestamps: %d requests arrive between %.15g and %.15g, which "+
		"suggests %s rather than Mooncake's ms; set --time-unit", len(rows), first, last, likely)
}
