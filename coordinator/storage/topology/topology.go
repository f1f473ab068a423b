// Package topology is the replicated record of which store each L2 adapter of an MP server writes to.
//
// Cache events name only an adapter's type and its "shared" setting. The first shared store of a type has that type as
// its backend, and further ones are numbered: s3, s3#2, s3#3. The directory replaces the backend of each batch with
// that of the sender's Attachment, so everything that works on pools works per store. A backend must pass through Type
// before it is sent to an MP server.
//
// Package pools decides what the record should say.
package topology

import (
	"cmp"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
)

// Limits of a Layout. All replicas must use the same values.
const (
	MaxAttachments = 1 << 17
	MaxModels      = 1 << 12
	MaxPolicyBytes = 1 << 16
)

// Backend returns the backend of a type's nth shared store. n is at least 2, because the first has no number.
func Backend(adapterType string, n int) string { return adapterType + "#" + strconv.Itoa(n) }

// Type returns the adapter type of a backend.
func Type(backend string) string {
	i := strings.LastIndexByte(backend, '#')
	if i <= 0 || i == len(backend)-1 || strings.Trim(backend[i+1:], "0123456789") != "" {
		return backend
	}
	return backend[:i]
}

// Adapter identifies the adapters of a server that its cache events cannot tell apart.
type Adapter struct {
	Server, Type string
	Shared       bool
}

// Attachment says which store an adapter writes to.
type Attachment struct {
	Adapter
	// Backend identifies the store among the shared stores. For a private adapter, it equals Type.
	Backend string
	// Registration is the ID of the registration that has reported Location and Count, or 0.
	Registration uint64
	// Location is the directory or the endpoint of the store, or "" if the server reports none.
	Location string
	// Count is the number of the server's adapters of this type, shared or not.
	Count int64

	// Store is the ID that a scan has read from the directory, or "". Boot is the boot ID of its machine if that ID is
	// local to it. Confirmed is true once the directory is known to be the server's, and Observed if the ID was read
	// during Registration. Without an ID, the two flags are left over from release 0.6.0.
	Store, Boot         string
	Confirmed, Observed bool
	// Withheld is true while a sidecar has found files, but cannot confirm its directory.
	Withheld bool
	// Lacks is a server that should use the same store, although the latest scan has missed its recent files, or "".
	Lacks string
	// ReplacedAt is when the server last registered with another store and left the previous one without a server, in
	// microseconds of cluster time, or 0.
	ReplacedAt int64

	// Only the data of release 0.6.0 has these. SharesWith is a server that writes to the same store under another
	// pool, and holds until Store replaces it.
	Provisional bool
	SharesWith  string
}

// StoreKey identifies a store. The zero value means that nothing does.
type StoreKey struct{ id, boot, endpoint string }

// StoreKey returns the ID of a directory, or the endpoint of a bucket. A loopback endpoint is a proxy, which may lead
// to another bucket on each machine.
func (a Attachment) StoreKey() StoreKey {
	if a.Type != "s3" {
		return StoreKey{id: a.Store, boot: a.Boot}
	}
	host, _, err := net.SplitHostPort(a.Location)
	if err != nil {
		host = a.Location
	}
	if host == "localhost" || net.ParseIP(host).IsLoopback() {
		return StoreKey{}
	}
	return StoreKey{endpoint: a.Location}
}

// SameStore reports whether two adapters are known to use one store.
func (a Attachment) SameStore(other Attachment) bool {
	key := a.StoreKey()
	return key != StoreKey{} && key == other.StoreKey()
}

// HasStoreFields reports whether the record has a field that needs format level 7.
func (a Attachment) HasStoreFields() bool {
	return a.Store != "" || a.Boot != "" || a.Lacks != "" || a.ReplacedAt != 0
}

// Layout is the replicated state. It is immutable, and nil is the layout before the first Update.
type Layout struct {
	revision    uint64
	attachments map[Adapter]Attachment
	models      map[string]bool
	policies    []Policy
	// users is derived from attachments.
	users map[StoreKey][]Attachment
}

// empty stands in for a nil Layout.
var empty = &Layout{}

// Policy is the storage settings of one replica, in the form of l2policy.Policy.String.
type Policy struct{ Replica, Flags string }

// Policies returns the settings of each replica for as long as the replicas disagree, sorted by replica. They let a new
// leader respect those of a replica that is down.
func (l *Layout) Policies() []Policy { return cmp.Or(l, empty).policies }

// WithPolicies returns a layout with other policies.
func (l *Layout) WithPolicies(policies []Policy) *Layout {
	next := *l
	next.policies = nil
	if len(policies) > 0 {
		next.policies = policies
	}
	return &next
}

// NewLayout returns the layout that a snapshot describes.
func NewLayout(revision uint64, attachments []Attachment, models []string) *Layout {
	l := &Layout{revision: revision, attachments: map[Adapter]Attachment{}}
	for _, a := range attachments {
		l.attachments[a.Adapter] = a
	}
	l.indexStores()
	return l.WithModels(models)
}

func (l *Layout) indexStores() {
	l.users = map[StoreKey][]Attachment{}
	for _, a := range l.Attachments() {
		if key := a.StoreKey(); key != (StoreKey{}) {
			l.users[key] = append(l.users[key], a)
		}
	}
}

// Users returns the records of all adapters that are known to use the store of a, sorted by server. The caller must not
// modify them.
func (l *Layout) Users(a Attachment) []Attachment { return cmp.Or(l, empty).users[a.StoreKey()] }

// Revision returns the number of updates that have taken effect.
func (l *Layout) Revision() uint64 { return cmp.Or(l, empty).revision }

// Find returns the attachment of an adapter. Without a record, it returns false and the default: a shared adapter
// writes to the first store of its type.
func (l *Layout) Find(adapter Adapter) (Attachment, bool) {
	if a, found := cmp.Or(l, empty).attachments[adapter]; found {
		return a, true
	}
	return Attachment{Adapter: adapter, Backend: adapter.Type}, false
}

// Attachments returns all records, sorted by server and type. A private adapter comes before a shared one.
func (l *Layout) Attachments() []Attachment {
	return slices.SortedFunc(maps.Values(cmp.Or(l, empty).attachments), func(a, b Attachment) int {
		return cmp.Or(strings.Compare(a.Server, b.Server), strings.Compare(a.Type, b.Type),
			strings.Compare(strconv.FormatBool(a.Shared), strconv.FormatBool(b.Shared)))
	})
}

// HasServed reports whether a server of this fleet has ever stored or read a chunk of a model. Before the first
// Update, nothing is recorded and every model counts as served.
func (l *Layout) HasServed(model string) bool { return l == nil || l.models[model] }

// Models returns the sorted names of the models that the fleet has served.
func (l *Layout) Models() []string { return slices.Sorted(maps.Keys(l.models)) }

// WithModels returns a layout in which the models count as served, as far as MaxModels allows.
func (l *Layout) WithModels(models []string) *Layout {
	if len(l.models) >= MaxModels {
		return l
	}
	next := *l
	next.models = map[string]bool{}
	maps.Copy(next.models, l.models)
	for _, model := range models {
		if len(next.models) < MaxModels {
			next.models[model] = true
		}
	}
	return &next
}

// Usage is the amount that one writer holds of one key family.
type Usage struct {
	Writer
	Model, Salt string
	Keys, Bytes int64
}
