package cli

import (
	"fmt"
	"math"
	"strings"
	"time"
)

// This file formats numbers and times for messages and tables.

// formatPercent formats a fraction from 0 to 1 as a percentage. It rounds down, so that only 1 becomes "100%".
func formatPercent(fraction float64) string {
	return strings.TrimSuffix(fmt.Sprintf("%.1f", math.Floor(fraction*1000)/10), ".0") + "%"
}

// formatTimestamp formats a Unix time in microseconds as RFC 3339 in UTC, with millisecond precision.
func formatTimestamp(micros int64) string {
	return time.UnixMicro(micros).UTC().Format("2006-01-02T15:04:05.000Z")
}

// formatYesNo formats a boolean as "yes" or "no".
func formatYesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}
