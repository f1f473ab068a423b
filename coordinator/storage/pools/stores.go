package pools

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/registry"
)

// This file answers questions about the store behind a pool.

// Record returns the record of the adapter through which a server mounts a pool.
func Record(d *directory.Directory, server string, pool directory.Pool) topology.Attachment {
	a, _ := d.Layout().Find(adapterOf(server, pool))
	return a
}

// attached returns the records of the registered servers of a pool.
func attached(d *directory.Directory, pool directory.Pool) (records []topology.Attachment) {
	for _, server := range d.MountingServers(pool) {
		records = append(records, Record(d, server.ID, pool))
	}
	return records
}

// inUse reports whether the server of a record is running, and may still have the adapter.
func inUse(d *directory.Directory, a topology.Attachment) bool {
	return d.IsRunning(a.Server) && (hasAdapter(d, a) || len(d.ServerAdapters(a.Server)) == 0)
}

// hasAdapter reports whether the server of a record has its adapter, or had it when it left and is not forgotten.
func hasAdapter(d *directory.Directory, a topology.Attachment) bool {
	return slices.Contains(d.ServerAdapters(a.Server), a.Adapter)
}

// isAbandoned reports whether no server uses the pool of a record any more.
func isAbandoned(d *directory.Directory, a topology.Attachment) bool {
	if inUse(d, a) {
		return false
	}
	return !a.Shared || !slices.ContainsFunc(d.Members().Mounts[a.Backend], d.IsActive)
}

// Overlap returns a running server that writes to the store of a pool under another pool, or "". The index then spreads
// the store's keys over several pools, so none of them proves what the store holds.
func Overlap(d *directory.Directory, pool directory.Pool) (server string) {
	layout := d.Layout()
	checked := map[topology.StoreKey]bool{}
	for _, own := range attached(d, pool) {
		if own.SharesWith != "" {
			return own.SharesWith
		}
		if checked[own.StoreKey()] {
			continue
		}
		checked[own.StoreKey()] = true
		for _, a := range layout.Users(own) {
			if Of(a) != pool && !areSplit(a, own) && inUse(d, a) {
				return a.Server
			}
		}
	}
	return ""
}

// AwaitsMerge reports whether another pool has the store ID of a pool, and a confirmed scan has yet to join the two.
func AwaitsMerge(d *directory.Directory, pool directory.Pool) bool {
	own := NewComparer(d).Record(pool)
	return own.Store != "" && slices.ContainsFunc(d.Layout().Users(own), func(a topology.Attachment) bool {
		return Of(a) != pool && (inUse(d, a) || !own.Confirmed)
	})
}

// areSplit reports whether two adapters of different pools could be in one shared pool. That they are apart means that
// a scan is about to join them, or that release 0.6.0 has found their stores to differ.
func areSplit(a, b topology.Attachment) bool { return a.Shared && b.Shared && a.Type == b.Type }

// Unconfirmed returns a server of a pool whose sidecar has found files, but cannot confirm its directory, or "".
func Unconfirmed(d *directory.Directory, pool directory.Pool) (server string) {
	for _, a := range attached(d, pool) {
		if a.Withheld {
			return a.Server
		}
	}
	return ""
}

// IsIdentified reports whether any server of a pool has a store ID, even one that has left.
func IsIdentified(d *directory.Directory, pool directory.Pool) bool {
	if pool.Instance != "" {
		return Record(d, pool.Instance, pool).Store != ""
	}
	return slices.ContainsFunc(d.Layout().Attachments(), func(a topology.Attachment) bool {
		return a.Store != "" && Of(a) == pool
	})
}

// IsAssumed reports whether only their equal paths suggest that the servers of a shared directory use one store.
func IsAssumed(d *directory.Directory, pool directory.Pool) bool {
	records := attached(d, pool)
	lacksID := func(a topology.Attachment) bool { return a.Store == "" && !a.Confirmed }
	return d.Layout() != nil && len(records) > 1 && slices.ContainsFunc(records, lacksID)
}

// Unaccounted returns the records of the departed servers whose store no running server is known to use. A purge
// cannot have inspected such a store, even if the pool is empty or has other servers.
func Unaccounted(d *directory.Directory) (departed []topology.Attachment) {
	layout := d.Layout()
	if layout == nil {
		return nil
	}
	for _, id := range d.DepartedServers() {
		for _, adapter := range d.ServerAdapters(id) {
			a, _ := layout.Find(adapter)
			departed = append(departed, a)
		}
	}

	// Find the confirmed stores and the locations that running servers use.
	stores := map[topology.StoreKey]bool{}
	places := map[typedLocation]bool{}
	for _, a := range layout.Attachments() {
		if inUse(d, a) {
			stores[a.StoreKey()] = stores[a.StoreKey()] || isConfirmed(a)
			places[typedLocation{a.Type, a.Location}] = true
		}
	}
	isAccountedFor := func(a topology.Attachment) bool {
		switch {
		case hidesAdapters(d, a):
			return false
		case isConfirmed(a):
			return stores[a.StoreKey()]
		case !a.Shared:
			return true // Its pool remains until another server has taken it over.
		}
		// An endpoint identifies a store, but equal paths on different machines do not.
		return !l2type.Of(a.Type).Scannable && places[typedLocation{a.Type, a.Location}]
	}
	return slices.DeleteFunc(departed, isAccountedFor)
}

// replacedRetention is how long a replaced store keeps purges from being verified, like that of a deregistered server.
const replacedRetention = 24 * time.Hour

// replacedAt returns the ReplacedAt of an adapter whose server has returned with another store than that of its
// previous record. A store that another server answers for needs no mark.
func replacedAt(d *directory.Directory, previous topology.Attachment, at registry.Micros) int64 {
	remaining, _ := remainingPools(d)
	usesIt := func(a topology.Attachment) bool {
		isSame := a.SameStore(previous) || (previous.Store == "" && Of(a) == Of(previous))
		return isSame && a.Server != previous.Server && hasAdapter(d, a) && (a.Shared || remaining[Of(a)])
	}
	if slices.ContainsFunc(d.Layout().Attachments(), usesIt) {
		return previous.ReplacedAt
	}
	return int64(at)
}

// Replaced returns the records of the servers that have recently left a store behind, which a purge cannot inspect.
func Replaced(d *directory.Directory, now registry.Micros) []topology.Attachment {
	return slices.DeleteFunc(d.Layout().Attachments(), func(a topology.Attachment) bool {
		return a.ReplacedAt == 0 || int64(now)-a.ReplacedAt >= replacedRetention.Microseconds() || !hasAdapter(d, a)
	})
}

// IsUnaccounted reports whether Unaccounted has a record of a server.
func IsUnaccounted(d *directory.Directory, server string) bool {
	return slices.ContainsFunc(Unaccounted(d), func(a topology.Attachment) bool { return a.Server == server })
}

// isConfirmed reports whether a scan has confirmed the store ID of a record.
func isConfirmed(a topology.Attachment) bool { return a.Store != "" && a.Confirmed }

// Relation says whether two pools stand for one store.
type Relation uint8

const (
	// Distinct pools are known to be different stores.
	Distinct Relation = iota
	// Unknown means that nothing rules out one store. A share can be mounted, and a bucket addressed, in several ways.
	Unknown
	// Same pools are known to be one store.
	Same
)

// Comparer compares pools. It caches what it reads, so it should be used only briefly.
type Comparer struct {
	directory *directory.Directory
	records   map[directory.Pool]topology.Attachment
}

// NewComparer returns a Comparer for the current layout.
func NewComparer(d *directory.Directory) *Comparer {
	return &Comparer{directory: d, records: map[directory.Pool]topology.Attachment{}}
}

// Record returns the record of a pool that says the most about its store.
func (c *Comparer) Record(pool directory.Pool) topology.Attachment {
	if a, cached := c.records[pool]; cached {
		return a
	}
	best := Record(c.directory, pool.Instance, pool)
	records := attached(c.directory, pool)
	if len(records) == 0 && pool.Instance == "" { // Its servers have left.
		isOther := func(a topology.Attachment) bool { return Of(a) != pool }
		records = slices.DeleteFunc(c.directory.Layout().Attachments(), isOther)
	}
	for _, a := range records {
		// The first record with a store ID is best. Without one, an overlap or a location is better than nothing.
		if best.Store == "" && (a.Store != "" || a.SharesWith != "" || best.Location == "") {
			best = a
		}
	}
	c.records[pool] = best
	return best
}

// Compare returns the relation of two different pools.
func (c *Comparer) Compare(x, y directory.Pool) Relation {
	a, b := c.Record(x), c.Record(y)
	areDirectories := l2type.Of(a.Type).Scannable && l2type.Of(b.Type).Scannable
	haveIDs := a.Store != "" && b.Store != ""
	switch {
	case a.Type != b.Type && !areDirectories:
		return Distinct
	case a.SameStore(b) && (haveIDs || !areSplit(a, b)):
		return Same
	case haveIDs && a.Store == b.Store:
		return Unknown // One may be a clone, or the same disk after a reboot.
	case haveIDs && (a.Boot != "" || b.Boot != ""):
		return Distinct // The IDs differ, and one of the stores is local to its machine.
	case wasSharing(a, b), wasSharing(b, a):
		return Same
	}
	return Unknown
}

// wasSharing reports whether format level 6 has recorded that two adapters use one store.
func wasSharing(a, b topology.Attachment) bool {
	return a.SharesWith != "" && (b.SharesWith != "" || a.SharesWith == b.Server)
}
