package rows

// Stamp is the minute of a chunk's last use, or 0 if it is unknown. From the low bits to the high bits, it packs the
// minute within a cycle of MaxMinute minutes (14 bits, from 1), the number of that cycle (8 bits, from 1), and
// Estimated. A short stamp has only the first part.
type Stamp uint32

const (
	// MaxMinute is the largest short stamp.
	MaxMinute = 1<<shortStampBits - 1
	// Estimated marks a stamp that is only an upper bound, because the chunk was indexed without a known use.
	Estimated Stamp = 1 << 22

	shortStampBits = 14
	numCycles      = 255
	// stampPeriod is the number of minutes after which stamps repeat: almost eight years.
	stampPeriod = numCycles * MaxMinute
)

// StampOf returns the stamp of a positive Unix minute.
func StampOf(minute int64) Stamp {
	return Stamp(minute/MaxMinute%numCycles+1)<<shortStampBits | Stamp(minute%MaxMinute+1)
}

// Short returns the stamp without its cycle.
func (s Stamp) Short() uint16 { return uint16(s & MaxMinute) }

// IsLong reports whether the stamp has a cycle.
func (s Stamp) IsLong() bool { return s&^Estimated > MaxMinute }

// Valid reports whether s is 0, a short stamp, or a long one.
func (s Stamp) Valid() bool {
	if s <= MaxMinute {
		return true
	}
	hasUnknownBits := s >= 2*Estimated
	return !hasUnknownBits && s.IsLong() && s.Short() != 0
}

// Nearest returns the Unix minute with this long stamp that is closest to another Unix minute.
func (s Stamp) Nearest(minute int64) int64 {
	cycle := int64((s&^Estimated)>>shortStampBits - 1)
	inPeriod := cycle*MaxMinute + int64(s.Short()) - 1
	// The age is negative for a minute in the future. Adding half a period centers its range on 0, and adding a whole
	// one keeps the dividend positive.
	age := (minute+stampPeriod*3/2-inPeriod)%stampPeriod - stampPeriod/2
	return minute - age
}
