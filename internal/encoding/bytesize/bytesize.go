// Package bytesize formats numbers of bytes for messages and tables.
package bytesize

import "strconv"

var units = [...]string{"B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"}

// Format returns a size with a binary unit and two or three digits, such as "1.5 GiB" or "512 MiB".
func Format(n int64) string { return format(n, 0) }

// maxExtraDecimals is the number of decimals that Pair adds at most.
const maxExtraDecimals = 3

// Pair formats two sizes that a message compares, such as a usage and its limit. If Format would round them to the
// same text, it adds decimals.
func Pair(a, b int64) (string, string) {
	for extra := range maxExtraDecimals + 1 {
		first := format(a, extra)
		second := format(b, extra)
		if first != second {
			return first, second
		}
	}
	return Format(a), Format(b)
}

func format(n int64, extraDecimals int) string {
	size, unit := float64(n), 0
	for ; size >= 999.5; size /= 1024 {
		unit++
	}
	decimals := 0
	if unit > 0 {
		decimals = extraDecimals
		if size < 9.95 {
			decimals++
		}
	}
	return strconv.FormatFloat(size, 'f', decimals, 64) + " " + units[unit]
}
