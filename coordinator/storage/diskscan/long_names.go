package diskscan

import (
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// HasLongNames reports whether the file names of a family's keys exceed the limit of file systems. Before 0.5.9,
// LMCache cannot store such keys on a disk.
func HasLongNames(f *chunks.Family) bool {
	const longestName = 255
	// This generous estimate spares most families the allocations.
	const otherFields = 48
	model := len(f.Model) + len(slashInName)*strings.Count(f.Model, "/")
	if model+len(f.Salt)+2*len(f.Tags)+2*f.Width+otherFields <= longestName {
		return false
	}
	family := FamilyOf(f.Key(nil, f.Ranks))
	p := patternOf(family, encodeTags(family.Tags))
	return len(p.prefix)+2*f.Width+len(p.suffix) > longestName
}
