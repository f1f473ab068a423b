package chunks

import "strings"

// LMCache's keys do not say which weights and settings computed a chunk, so the engine plugin registers a model with
// its MP server under the model's name and a suffix: "~kv" and 16 hexadecimal digits. The index keeps that suffix at
// the end of the revision tag instead, which makes each suffix a variant of the model that clients know.
//
// An engine with several MP servers stores different ranks under the same kv_rank on each, so it has one suffix for
// each of these parts. They differ only in their first two digits, which are the server's position in its list.
//
// Every name that comes from an MP server or its disk passes through FromServer, and every name that goes to one
// through ToServer.

const (
	suffixMark   = "~kv"
	suffixLength = len(suffixMark) + 16
	partLength   = len(suffixMark) + 2 // the beginning of a suffix, up to the end of the server's position
)

// CutSuffix splits a model name or a revision before the plugin's suffix, which is "" if there is none.
func CutSuffix(name string) (before, suffix string) {
	start := len(name) - suffixLength
	if start < 0 || !strings.HasPrefix(name[start:], suffixMark) ||
		strings.Trim(name[start+len(suffixMark):], "0123456789abcdef") != "" {
		return name, ""
	}
	return name[:start], name[start:]
}

// isOtherPart reports whether two suffixes belong to different servers of one engine.
func isOtherPart(a, b string) bool {
	return a != b && a != "" && b != "" && a[partLength:] == b[partLength:]
}

// FromServer converts the model name and the tags in an MP server's key to those in the index.
func FromServer(name string, tags Tags) (string, Tags) {
	if model, suffix := CutSuffix(name); suffix != "" {
		return model, tags.WithSuffix(suffix)
	}
	// The client of an engine can choose any revision. One that resembles a suffix is escaped with another mark.
	if revision, _ := tags.Get(TagRevision); resemblesSuffix(revision) {
		tags = tags.with(TagRevision, revision+suffixMark)
	}
	return name, tags
}

// ToServer reverses FromServer.
func ToServer(model string, tags Tags) (string, Tags) {
	revision, _ := tags.Get(TagRevision)
	if _, suffix := CutSuffix(revision); suffix != "" {
		return model + suffix, tags.WithoutSuffix()
	}
	if resemblesSuffix(revision) {
		tags = tags.with(TagRevision, strings.TrimSuffix(revision, suffixMark))
	}
	return model, tags
}

// resemblesSuffix reports whether a revision ends with a suffix and any number of marks.
func resemblesSuffix(revision string) bool {
	_, suffix := CutSuffix(trimMarks(revision))
	return suffix != ""
}

// trimMarks returns a revision without the marks at its end.
func trimMarks(revision string) string {
	for strings.HasSuffix(revision, suffixMark) {
		revision = strings.TrimSuffix(revision, suffixMark)
	}
	return revision
}

// Suffix returns the plugin's suffix in the revision tag, or "".
func (t Tags) Suffix() string {
	revision, _ := t.Get(TagRevision)
	_, suffix := CutSuffix(revision)
	return suffix
}

// WithSuffix returns the tags with a suffix appended to their revision. The suffix may be "".
func (t Tags) WithSuffix(suffix string) Tags {
	if suffix == "" {
		return t
	}
	revision, found := t.Get(TagRevision)
	if found && trimMarks(revision) == "" { // Another mark keeps an empty revision apart from a missing one.
		revision += suffixMark
	}
	return t.with(TagRevision, revision+suffix)
}

// WithoutSuffix reverses WithSuffix.
func (t Tags) WithoutSuffix() Tags {
	revision, _ := t.Get(TagRevision)
	switch before, suffix := CutSuffix(revision); {
	case suffix == "":
		return t
	case before == "":
		return t.without(TagRevision)
	case trimMarks(before) == "":
		return t.with(TagRevision, strings.TrimSuffix(before, suffixMark))
	default:
		return t.with(TagRevision, before)
	}
}
