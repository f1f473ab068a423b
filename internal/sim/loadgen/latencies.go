package loadgen

import (
	"math/bits"
	"time"
)

// Each octave, the range between two powers of two, is divided into buckets of equal width. A percentile is therefore
// at most 1/bucketsPerOctave too high, and never too low.
const (
	precisionBits    = 7
	bucketsPerOctave = 1 << precisionBits
	// numBuckets is enough for every 64-bit value.
	numBuckets = (64 - precisionBits + 1) * bucketsPerOctave
)

// Latencies is a log-linear histogram of durations. The zero value is empty.
//
// Concurrency: one goroutine. Each connection has its own Latencies, and Add combines them.
type Latencies struct {
	counts [numBuckets]uint64
	n      uint64
	max    time.Duration
}

// Record counts one duration; a negative one counts as zero.
func (l *Latencies) Record(d time.Duration) {
	d = max(d, 0)
	l.counts[bucket(uint64(d))]++
	l.n++
	l.max = max(l.max, d)
}

// bucket returns the bucket of a value. The first 2*bucketsPerOctave buckets are one nanosecond wide. After those, the
// width doubles with every octave.
func bucket(v uint64) int {
	shift := max(bits.Len64(v)-(precisionBits+1), 0)
	return shift*bucketsPerOctave + int(v>>shift)
}

// bucketUpperBound returns the largest value of a bucket.
func bucketUpperBound(b int) uint64 {
	shift := max(b/bucketsPerOctave-1, 0)
	return uint64(b-shift*bucketsPerOctave+1)<<shift - 1
}

// Add adds everything that other has counted.
func (l *Latencies) Add(other *Latencies) {
	for i, n := range other.counts {
		l.counts[i] += n
	}
	l.n += other.n
	l.max = max(l.max, other.max)
}

// Count returns the number of durations.
func (l *Latencies) Count() uint64 { return l.n }

// Max returns the longest duration, or 0 if there is none.
func (l *Latencies) Max() time.Duration { return l.max }

// Percentile returns the p-th percentile (p from 0 to 100), or 0 if no duration was recorded.
func (l *Latencies) Percentile(p float64) time.Duration {
	const roundUp = 0.999999 // Unlike math.Ceil, this tolerates a rounding error in the product.
	rank := max(uint64(p/100*float64(l.n)+roundUp), 1)
	seen := uint64(0)
	for b, n := range l.counts {
		seen += n
		if seen >= rank {
			return min(time.Duration(bucketUpperBound(b)), l.max)
		}
	}
	return l.max
}
