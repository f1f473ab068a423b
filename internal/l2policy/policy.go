// Package l2policy defines the operator's limits for L2 storage, and the leader's report on their enforcement.
//
// Callers: cmd/kvctrld builds a Policy, coordinator/internal/storage/evict enforces it, and coordinator/servers
// passes the Report on to coordinator/api.
package l2policy

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

const (
	// Declared is the limit that stands for the capacity which the MP server declares.
	Declared = -1
	// AnyAdapter is the key of the limit for adapters without their own.
	AnyAdapter = ""

	// MinIdle and MaxIdle bound Policy.MaxIdle. The index records the time of a use to the minute.
	MinIdle = 2 * time.Minute
	MaxIdle = 365 * 24 * time.Hour
)

// Policy says when data is deleted from L2 pools. The zero value deletes nothing.
type Policy struct {
	// Limits maps an adapter type, such as "fs", to the limit of each of its pools: a number of bytes, or Declared.
	Limits map[string]int64 `json:"limits,omitempty"`
	// MaxIdle is how long a chunk may go unused, or 0.
	MaxIdle time.Duration `json:"max_idle,omitempty"`
}

// Setting returns the entry of Limits that applies to an adapter type, or 0.
func (p Policy) Setting(adapter string) int64 {
	if limit, found := p.Limits[adapter]; found {
		return limit
	}
	return p.Limits[AnyAdapter]
}

// Limit returns the limit of a pool in bytes, or 0 if it has none. capacity is the declared capacity, or 0.
func (p Policy) Limit(adapter string, capacity int64) int64 {
	if limit := p.Setting(adapter); limit != Declared {
		return limit
	}
	return capacity
}

// String returns the policy as flags. Equal policies have equal strings.
func (p Policy) String() string {
	var flags []string
	for _, adapter := range slices.Sorted(maps.Keys(p.Limits)) {
		value := formatLimit(p.Limits[adapter])
		if adapter != AnyAdapter {
			value = adapter + "=" + value
		}
		flags = append(flags, "--l2-limit "+value)
	}
	if p.MaxIdle > 0 {
		flags = append(flags, "--l2-max-idle "+FormatIdle(p.MaxIdle))
	}
	if len(flags) == 0 {
		return "no limits"
	}
	return strings.Join(flags, " ")
}

// formatLimit returns a limit in the largest unit that represents it exactly.
func formatLimit(bytes int64) string {
	if bytes == Declared {
		return "declared"
	}
	for _, unit := range []struct {
		name string
		size int64
	}{{"TiB", 1 << 40}, {"TB", 1e12}, {"GiB", 1 << 30}, {"GB", 1e9}, {"MiB", 1 << 20}, {"MB", 1e6}} {
		if bytes%unit.size == 0 {
			return fmt.Sprint(bytes/unit.size, unit.name)
		}
	}
	return fmt.Sprint(bytes)
}

// FormatIdle returns an idle time as an operator would write it, such as 7d or 90m.
func FormatIdle(d time.Duration) string {
	for _, unit := range []struct {
		name string
		size time.Duration
	}{{"d", 24 * time.Hour}, {"h", time.Hour}, {"m", time.Minute}} {
		if d%unit.size == 0 {
			return fmt.Sprint(int64(d/unit.size), unit.name)
		}
	}
	return d.String()
}

// FormatBytes returns a size with three significant digits, enough to show that it exceeds a limit.
func FormatBytes(bytes int64) string {
	size, units := float64(bytes), []string{"B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"}
	for ; size >= 999.5; size /= 1024 {
		units = units[1:]
	}
	return fmt.Sprintf("%.3g %s", size, units[0])
}
