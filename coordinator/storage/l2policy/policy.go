// Package l2policy defines the operator's limits for L2 storage, and the leader's report on their enforcement.
package l2policy

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	// Declared is the limit that stands for the capacity which the MP server declares.
	Declared = -1
	// AnyAdapter is the key of the limit for adapters without their own.
	AnyAdapter = ""

	// declaredPercent is the share of a declared capacity that becomes the limit. A capacity is often the size of the
	// volume, and a file system is full before its files add up to that.
	declaredPercent = 90

	// MinIdle and MaxIdle bound Policy.MaxIdle. The index records the time of a use to the minute.
	MinIdle = 2 * time.Minute
	MaxIdle = 365 * 24 * time.Hour
)

// Policy says when data is deleted from L2 pools. The zero value deletes nothing.
type Policy struct {
	// Limits maps a selector to the limit of each pool that it selects: a number of bytes, or Declared. A selector is
	// AnyAdapter, an adapter type such as fs, a pool name such as mp-1/fs, or a pattern such as gpu-*/fs.
	Limits map[string]int64 `json:"limits,omitempty"`
	// MaxIdle is how long a chunk may go unused, or 0.
	MaxIdle time.Duration `json:"max_idle,omitempty"`
	// Unserved holds the sorted names or patterns of the models that may be evicted although the fleet has never
	// served them.
	Unserved []string `json:"unserved,omitempty"`
}

// Setting returns the entry of Limits that has the given selector, or else the general one, or 0.
func (p Policy) Setting(adapter string) int64 {
	if limit, found := p.Limits[adapter]; found {
		return limit
	}
	return p.Limits[AnyAdapter]
}

// Limit is like Setting, but resolves Declared. capacity is the pool's declared capacity, or 0.
func (p Policy) Limit(adapter string, capacity int64) int64 {
	if limit := p.Setting(adapter); limit != Declared {
		return limit
	}
	return int64(float64(capacity) * declaredPercent / 100)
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
	for _, model := range p.Unserved {
		flags = append(flags, "--l2-evict-unserved "+model)
	}
	if len(flags) == 0 {
		return "no limits"
	}
	return strings.Join(flags, " ")
}

// Parse is the inverse of Policy.String. It returns the zero policy, which deletes nothing, for a text that it does not
// fully understand, such as one from a later version.
func Parse(text string) (p Policy) {
	for words := strings.Fields(text); len(words) >= 2; words = words[2:] {
		switch value := words[1]; words[0] {
		case "--l2-limit":
			if p.Limits == nil {
				p.Limits = map[string]int64{}
			}
			i := strings.LastIndexByte(value, '=')
			p.Limits[value[:max(i, 0)]] = parseLimit(value[i+1:])
		case "--l2-max-idle":
			if days, err := strconv.Atoi(strings.TrimSuffix(value, "d")); err == nil {
				p.MaxIdle = time.Duration(days) * 24 * time.Hour
			} else {
				p.MaxIdle, _ = time.ParseDuration(value)
			}
		case "--l2-evict-unserved":
			p.Unserved = append(p.Unserved, value)
		}
	}
	if p.String() != text {
		return Policy{}
	}
	return p
}

var limitUnits = []struct {
	name string
	size int64
}{{"TiB", 1 << 40}, {"TB", 1e12}, {"GiB", 1 << 30}, {"GB", 1e9}, {"MiB", 1 << 20}, {"MB", 1e6}}

// parseLimit is the inverse of formatLimit. It returns 0 for any other text.
func parseLimit(text string) int64 {
	if text == "declared" {
		return Declared
	}
	size := int64(1)
	for _, unit := range limitUnits {
		if number, found := strings.CutSuffix(text, unit.name); found {
			text = number
			size = unit.size
			break
		}
	}
	n, _ := strconv.ParseInt(text, 10, 64)
	return n * size
}

// Describe returns one line for each rule of a policy, with the limits in their order of precedence.
func Describe(p Policy) (lines []string) {
	selectors := slices.Sorted(maps.Keys(p.Limits))
	slices.SortStableFunc(selectors, func(a, b string) int { return cmp.Compare(specificity(b), specificity(a)) })
	for _, selector := range selectors {
		subject := "each " + selector + " pool"
		size := formatLimit(p.Limits[selector])
		switch {
		case selector == AnyAdapter && len(selectors) > 1:
			subject = "each other pool"
		case selector == AnyAdapter:
			subject = "each pool"
		case isPattern(selector):
			subject = "each pool that matches " + selector
		case NamesPools(selector):
			subject = "the pool " + selector
		}
		if p.Limits[selector] == Declared {
			size = fmt.Sprintf("%d%% of its declared capacity", declaredPercent)
		} else if _, err := strconv.Atoi(size); err == nil {
			size += " bytes"
		}
		lines = append(lines, subject+" is limited to "+size)
	}
	if p.MaxIdle > 0 {
		lines = append(lines, "chunks expire after "+FormatIdle(p.MaxIdle)+" without use")
	}
	if len(p.Unserved) > 0 {
		lines = append(lines, "unserved models may be evicted if they match "+strings.Join(p.Unserved, " or "))
	}
	return lines
}

// formatLimit returns a limit in the largest unit that represents it exactly.
func formatLimit(bytes int64) string {
	if bytes == Declared {
		return "declared"
	}
	for _, unit := range limitUnits {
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
