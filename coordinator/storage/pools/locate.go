package pools

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// Report is what one registration has said about its L2 adapters: for each type, the location of each adapter in the
// server's order. A location is empty if the adapter reports none.
type Report struct {
	Server    directory.Server
	Locations map[string][]string
}

// IsLocated reports whether the layout has a record from a registration for each of its adapters.
func IsLocated(d *directory.Directory, server directory.Server) bool {
	layout := d.Layout()
	return !slices.ContainsFunc(d.ServerAdapters(server.ID), func(adapter topology.Adapter) bool {
		a, _ := layout.Find(adapter)
		return a.Registration != server.RegistrationID
	})
}

// IsLocating reports whether a server has yet to report its locations, and is so new that it can be expected to.
func IsLocating(d *directory.Directory, server directory.Server, now time.Time) bool {
	return now.Sub(time.UnixMicro(int64(server.At))) < time.Minute && !IsLocated(d, server)
}

// Locate returns the update that records the reports, and that removes outdated records. Shared adapters with the same
// location join one pool until their store IDs tell them apart.
func Locate(d *directory.Directory, reports []Report) topology.Update {
	l := &locator{
		planner: newPlanner(d), byLocation: map[typedLocation]string{}, claimed: map[string]bool{},
		writers: map[directory.Pool][]string{}, members: map[string]int{},
	}
	for w := range d.Chunks().BytesByWriter() {
		l.writers[OfWriter(w)] = append(l.writers[OfWriter(w)], w.Server)
	}
	recorded := l.base.Attachments()
	for _, a := range recorded {
		if a.Shared {
			l.members[a.Backend]++
			_, awaitsRepair := d.IncompletePool(Of(a))
			if d.IsActive(a.Server) || len(l.writers[Of(a)]) > 0 || awaitsRepair {
				l.claim(a)
			}
		}
	}
	for _, a := range recorded {
		l.review(a)
	}
	l.inheritBuckets(recorded)
	for _, report := range reports {
		for _, adapter := range d.ServerAdapters(report.Server.ID) {
			if l.find(adapter).Registration != report.Server.RegistrationID {
				l.attach(adapter, report)
			}
		}
	}
	return l.update()
}

type typedLocation struct{ adapterType, location string }

// locator holds the state of one call of Locate.
type locator struct {
	*planner
	// byLocation holds the first shared pool at each location, and claimed the backends whose location is known.
	byLocation map[typedLocation]string
	claimed    map[string]bool
	// writers holds the servers that have keys in each pool.
	writers map[directory.Pool][]string
	// members counts the records of each shared pool.
	members map[string]int
}

// claim records that the shared pool of an adapter is at the adapter's location, if that is known.
func (l *locator) claim(a topology.Attachment) {
	if a.Location == "" {
		return
	}
	at := typedLocation{a.Type, a.Location}
	if first, found := l.byLocation[at]; !found || compareBackends(a.Backend, first) < 0 {
		l.byLocation[at] = a.Backend
	}
	l.claimed[a.Backend] = true
}

// review removes the record of a server that is gone, and an overlap with a server that no longer causes one.
func (l *locator) review(a topology.Attachment) {
	// The last record of a pool with keys stays, so that a new server with its store finds them.
	isLast := (!a.Shared || l.members[a.Backend] == 1) && len(l.writers[Of(a)]) > 0
	isForgotten := !a.Shared && !l.directory.IsActive(a.Server) && !l.directory.HasStorage(a.Server)
	// A server whose index another one has taken over may only be restarting, and keeps its confirmation.
	isHeir := func(other topology.Attachment) bool { return inUse(l.directory, other) }
	if isForgotten && isConfirmed(a) && slices.ContainsFunc(l.base.Users(a), isHeir) {
		isForgotten = false
	}
	isGone := isForgotten || !l.directory.IsTracked(a.Server)
	if isGone && !isLast {
		if a.Shared {
			l.members[a.Backend]--
		}
		l.changes = append(l.changes, topology.Change{Action: topology.Detach, Attachment: a})
		return
	}
	overlaps := func(other topology.Adapter) bool { return other.Type == a.Type && !(a.Shared && other.Shared) }
	if a.SharesWith != "" && (!l.directory.IsTracked(a.SharesWith) ||
		!slices.ContainsFunc(l.directory.ServerAdapters(a.SharesWith), overlaps)) {
		l.edit(a.Adapter, func(a *topology.Attachment) { a.SharesWith = "" })
	}
}

// inheritBuckets moves the index of a bucket without servers to a running server with the same endpoint.
func (l *locator) inheritBuckets(recorded []topology.Attachment) {
	var remaining map[directory.Pool]bool
	for _, a := range recorded {
		if a.Store != "" || !isAbandoned(l.directory, a) || hidesAdapters(l.directory, a) {
			continue
		}
		users := l.base.Users(a)
		i := slices.IndexFunc(users, func(heir topology.Attachment) bool {
			server, registered := l.directory.Server(heir.Server)
			return registered && server.RegistrationID == heir.Registration && !areSplit(a, heir)
		})
		if i >= 0 && remaining == nil {
			remaining, _ = remainingPools(l.directory)
		}
		if i >= 0 && remaining[Of(a)] {
			remaining[Of(a)] = false
			l.takeOver(a, users[i])
		}
	}
}

// attach records the store of one adapter.
func (l *locator) attach(adapter topology.Adapter, report Report) {
	previous := l.find(adapter)
	locations := report.Locations[adapter.Type]
	a := previous
	a.Registration = report.Server.RegistrationID
	a.Count = int64(len(locations))
	if a.Store != "" {
		a.Observed = false
	}
	if i := l.positionOf(adapter); i < len(locations) {
		a.Location = locations[i][:min(len(locations[i]), codec.MaxName)]
	}

	action := topology.Attach
	switch {
	case mayBeSame(previous.Location, a.Location):
		// The adapter keeps its store.
	case l.mayBeRenamed(previous, a.Location):
		a.Confirmed = false // The next scan compares the IDs. No purge is verified without one.
	default:
		// The adapter has another store, so nothing that was known about the old one applies.
		action = topology.Relocate
		a = topology.Attachment{
			Adapter: adapter, Backend: a.Backend, Registration: a.Registration, Location: a.Location, Count: a.Count,
			ReplacedAt: replacedAt(l.directory, previous, report.Server.At),
		}
	}
	if previous.Count > max(a.Count, 1) { // The store of a second adapter stays behind.
		a.ReplacedAt = int64(report.Server.At)
	}
	if a.Shared {
		// An adapter is in the first pool of its type by default, until a location or a scan has placed it.
		wasPlaced := previous.Location != "" || previous.Observed || previous.Confirmed || previous.Backend != a.Type
		if action == topology.Relocate || !wasPlaced {
			a.Backend = l.backendAt(a)
		}
		l.claim(a)
	}

	old := l.find(topology.Adapter{Server: a.Server, Type: a.Type, Shared: !a.Shared})
	if l.hasChangedSharing(old, a) {
		l.convert(old, a)
		return
	}
	l.add(topology.Change{Action: action, Attachment: a})
}

// hasChangedSharing reports whether a server has changed the "shared" setting of its only adapter of a type. a is the
// adapter's new record, and old is the one under the other setting.
func (l *locator) hasChangedSharing(old, a topology.Attachment) bool {
	_, isMarked := l.directory.IncompletePool(Of(old))
	hasKeys := slices.Contains(l.writers[Of(old)], a.Server)
	wasUsed := old.Registration != 0 || hasKeys || (isMarked && !old.Shared)
	return wasUsed && a.Count <= 1 && CountVisible(l.directory, a.Server, a.Type) == 1 &&
		mayBeSame(old.Location, a.Location)
}

// convert replaces the record of an adapter that has changed its "shared" setting, and moves its keys along.
func (l *locator) convert(old, a topology.Attachment) {
	a.ReplacedAt = max(a.ReplacedAt, old.ReplacedAt)
	if old.Store != "" { // The directory is the same, but a shared pool at its location may be another store.
		a.Store = old.Store
		a.Boot = old.Boot
		a.Confirmed = old.Confirmed
		a.Backend = l.backendOfStore(a)
	}
	l.add(topology.Change{Action: topology.Convert, Attachment: a})
	if old.Shared && len(l.directory.MountingServers(Of(old))) == 0 && l.isLastToConvert(old) {
		l.merge(old.Backend, a) // Nobody else could delete the keys of the pool's departed servers.
	}
}

// mayBeRenamed reports whether an adapter with a new location should keep its store ID and its pool until it is
// scanned. That needs an ID which a copy would not have. A shared adapter follows its location instead if other servers
// still use the old one, or if another pool has the new one.
func (l *locator) mayBeRenamed(previous topology.Attachment, location string) bool {
	if !previous.Confirmed || !isDerived(previous.Store) {
		return false
	}
	if !previous.Shared {
		return true
	}
	if backend, found := l.byLocation[typedLocation{previous.Type, location}]; found {
		return backend == previous.Backend
	}
	return !slices.ContainsFunc(l.directory.MountingServers(Of(previous)), func(server directory.Server) bool {
		return l.find(adapterOf(server.ID, Of(previous))).Registration == server.RegistrationID
	})
}

// backendOfStore returns the pool for an adapter with a store ID, given the pool for its location.
func (l *locator) backendOfStore(a topology.Attachment) string {
	if !a.Shared {
		return a.Backend
	}
	all := l.attachments()
	if home := firstPool(all, a.Type, a.SameStore); home != "" {
		return home
	}
	if hasOtherStore(all, Of(a), a) {
		return l.unusedBackend(a.Type)
	}
	return a.Backend
}

// isLastToConvert reports whether no running server is still attached to the shared pool of an old record.
func (l *locator) isLastToConvert(old topology.Attachment) bool {
	return !slices.ContainsFunc(l.attachments(), func(a topology.Attachment) bool {
		return a.Shared && a.Backend == old.Backend && l.directory.IsRunning(a.Server)
	})
}

func mayBeSame(a, b string) bool { return a == b || a == "" || b == "" }

// positionOf returns 1 if the server has an earlier adapter of the same type with the other "shared" setting, else 0.
func (l *locator) positionOf(adapter topology.Adapter) int {
	first, _ := Reached(l.directory, adapter.Server, adapter.Type)
	if firstIsShared := first.Instance == ""; firstIsShared != adapter.Shared {
		return 1
	}
	return 0
}

// backendAt returns the shared pool for an adapter's location.
func (l *locator) backendAt(a topology.Attachment) string {
	if a.Location == "" {
		return a.Backend
	}
	if backend, found := l.byLocation[typedLocation{a.Type, a.Location}]; found {
		return backend
	}
	if !l.claimed[a.Type] {
		return a.Type
	}
	return l.unusedBackend(a.Type)
}
