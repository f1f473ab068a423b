package jobs

import "github.com/kvctrl/kvctrl/coordinator/chunks"

// The chunks of earlier weights stay in the index, and pins keep covering them, but a server rejects their prefetch.

// isSuperseded reports whether a server runs the model of a family only with other weights or settings.
func isSuperseded(d Directory, server string, f *chunks.Family) bool {
	return d.Attached().IsSuperseded(server, f.Model, f.Tags.Suffix())
}

// isObsolete reports whether that is true of the whole fleet, so that a drain loses nothing with the family's chunks.
func isObsolete(d Directory, f *chunks.Family) bool {
	return d.Attached().IsObsolete(f.Model, f.Tags.Suffix())
}
