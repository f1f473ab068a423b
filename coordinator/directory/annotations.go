package directory

import (
	"maps"
	"strings"
)

// MaxMetadata limits the total size in bytes of the names and values in a server's metadata, including annotations.
const MaxMetadata = 64 << 10

// Names of the metadata entries that kvctrl adds to a registration. They are stored in log entries and snapshots.
const (
	annotationPrefix          = "kvctrl."
	annotationOrigin          = annotationPrefix + "registered_from" // Annotations.From
	annotationPreviousAddress = annotationPrefix + "address_before"  // Annotations.Before
	annotationCopyMark        = annotationPrefix + "copying"         // a CopyMark as JSON
)

// Annotations are facts about a registration request that the receiving replica has observed. They are stored in the
// registration's metadata, because the log entry has no fields for them.
type Annotations struct {
	// From lists the IP addresses of the request's sender and proxies, separated by commas. If the request came from
	// the replica's own host, From identifies that host instead.
	From string
	// Before is the server's previous address if this registration replaced a live one at another address, or "".
	Before string
}

// Annotate stores annotations in a copy of the registration's metadata. It first removes all entries with kvctrl's
// prefix, so that a client cannot forge annotations.
func (r *Registration) Annotate(annotations Annotations) {
	r.Metadata = r.ClientMetadata()
	r.Metadata[annotationOrigin] = annotations.From
	if annotations.Before != "" {
		r.Metadata[annotationPreviousAddress] = annotations.Before
	}
}

// Annotations returns the values that Annotate has stored. They are empty if an older release took the registration.
func (r *Registration) Annotations() Annotations {
	return Annotations{From: r.Metadata[annotationOrigin], Before: r.Metadata[annotationPreviousAddress]}
}

// ClientMetadata returns a copy of the metadata that the server sent, without the entries that kvctrl has added.
func (r *Registration) ClientMetadata() map[string]string {
	metadata := map[string]string{}
	maps.Copy(metadata, r.Metadata)
	maps.DeleteFunc(metadata, func(name, _ string) bool { return strings.HasPrefix(name, annotationPrefix) })
	return metadata
}
