package pools

import (
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/registry"
)

// Identify returns the update that records what a scan through a server has learned about the directory of a pool.
// moved is true if the update moves keys between pools, so that the scan must compare the directory again.
//
// The ID of an unconfirmed directory only places the server's own keys. Those of other servers move once it is
// confirmed.
func Identify(d *directory.Directory, server string, pool directory.Pool,
	report diskscan.StoreReport, now registry.Micros) (update topology.Update, moved bool) {
	i := &identifier{planner: newPlanner(d), StoreReport: report}
	i.previous = i.find(adapterOf(server, pool))
	i.own = withStore(i.previous, report)
	isOwn := func(a topology.Attachment) bool { return a.Adapter == i.own.Adapter }
	i.others = slices.DeleteFunc(i.attachments(), isOwn)

	i.own.ReplacedAt = i.replacementTime(now)
	if i.own.Shared {
		i.regroup()
	}
	if report.Confirmed && !i.moved {
		i.inherit()
	}
	if report.Confirmed && !i.moved {
		i.own.Lacks = Contradiction(d, i.own, report.Samples)
	}
	i.edit(i.own.Adapter, func(a *topology.Attachment) { *a = i.own })
	return i.update(), i.moved
}

// ClearWithheld returns the update for a confirmed scan that has recorded no store.
func ClearWithheld(d *directory.Directory, server string, pool directory.Pool) topology.Update {
	p := newPlanner(d)
	p.edit(adapterOf(server, pool), func(a *topology.Attachment) { a.Withheld = false })
	return p.update()
}

// isDerived reports whether a store ID comes from the file system, rather than from a name that may change at any time.
func isDerived(id string) bool { return id != "" && !strings.HasPrefix(id, diskscan.NamePrefix) }

// withStore returns a record with the store ID of a scan.
func withStore(a topology.Attachment, report diskscan.StoreReport) topology.Attachment {
	a.Withheld = report.Withheld
	switch {
	case report.Confirmed:
		a.Confirmed = report.ID != ""
	case isConfirmed(a) && report.ID == a.Store:
		// The earlier confirmation still holds.
	case isConfirmed(a) && (a.Observed || report.ID == ""):
		return a // The server's process keeps its directory, so the scan has the wrong one.
	default:
		a.Confirmed = false
		a.Lacks = ""
	}
	a.Store = report.ID
	a.Boot = report.Boot
	a.Observed = report.ID != ""
	if a.Store != "" {
		a.SharesWith = ""
	}
	return a
}

type identifier struct {
	*planner
	diskscan.StoreReport
	// previous and own are the record of the scanned adapter before and after the scan, and others are all the rest.
	previous, own topology.Attachment
	others        []topology.Attachment
	moved         bool
}

// replacementTime returns the ReplacedAt of the scanned adapter.
func (i *identifier) replacementTime(now registry.Micros) int64 {
	registration, _ := i.directory.Server(i.own.Server)
	// A shared directory reports its ID before it is listed, so that ID is new until a listing has confirmed it.
	awaitsListing := i.own.Shared && !i.previous.Confirmed
	isNewID := i.own.Store != "" && (i.previous.Store == "" || awaitsListing)
	switch {
	case i.hasReturnedWithAnotherStore():
		return replacedAt(i.directory, i.previous, registration.At)
	case isNewID && i.Emptied: // There is no earlier ID to compare, so the missing files may be in another store.
		return int64(registration.At)
	case isDerived(i.previous.Store) && isDerived(i.own.Store) && i.own.Store != i.previous.Store:
		return replacedAt(i.directory, i.previous, now) // The server has restarted, and has not registered again yet.
	}
	return i.previous.ReplacedAt
}

// hasReturnedWithAnotherStore reports whether the ID has changed since the server's previous registration.
func (i *identifier) hasReturnedWithAnotherStore() bool {
	return i.previous.Store != "" && !i.previous.Observed && i.own.Store != i.previous.Store
}

// regroup puts a shared adapter into the pool of its store.
func (i *identifier) regroup() {
	if i.own.Store == "" {
		if i.previous.Store != "" { // The adapter has lost its ID, so its location decides again.
			atLocation := func(a topology.Attachment) bool { return a.Location == i.own.Location }
			i.moveTo(firstPool(i.others, i.own.Type, atLocation))
		}
		return
	}

	// home is the pool in which other adapters have the same store, or "" if there is none.
	home := firstPool(i.others, i.own.Type, i.own.SameStore)
	storeChanged := !i.own.SameStore(i.previous)
	switch {
	case home == i.own.Backend:
		// The adapter is already in the right pool.
	case home != "" && i.isSoleUser():
		// The whole pool follows the adapter. That moves the keys of other servers, so it needs a confirmation.
		if i.Confirmed {
			i.own.Backend = home
			i.moved = true
			i.merge(i.previous.Backend, i.own)
		}
	case home != "" && (storeChanged || compareBackends(home, i.own.Backend) < 0):
		// If a store is already in two pools, its adapters gather in the one with the lower number.
		i.moveTo(home)
	case i.own.Store != i.previous.Store && hasOtherStore(i.others, Of(i.previous), i.own) && !i.isSoleUser():
		// The current pool stands for another store, so this one gets a pool of its own.
		i.moveTo(i.unusedBackend(i.own.Type))
	}
}

// firstPool returns the lowest backend of the shared adapters of a type that match, or "".
func firstPool(all []topology.Attachment, adapterType string, match func(topology.Attachment) bool) (backend string) {
	for _, a := range all {
		if !a.Shared || a.Type != adapterType || !match(a) {
			continue
		}
		if backend == "" || compareBackends(a.Backend, backend) < 0 {
			backend = a.Backend
		}
	}
	return backend
}

// hasOtherStore reports whether an adapter of a pool is known to use another store than own.
func hasOtherStore(records []topology.Attachment, pool directory.Pool, own topology.Attachment) bool {
	return slices.ContainsFunc(records, func(a topology.Attachment) bool {
		return Of(a) == pool && a.Store != "" && !a.SameStore(own)
	})
}

// isSoleUser reports whether the scanned pool follows the server, because no other server can have a claim to it.
func (i *identifier) isSoleUser() bool {
	isRunning := func(a topology.Attachment) bool { return Of(a) == Of(i.previous) && inUse(i.directory, a) }
	if slices.ContainsFunc(i.others, isRunning) {
		return false
	}
	// If the ID changes under a running process, the store has only been given a name.
	wasRenamed := i.previous.Observed && i.previous.Confirmed && i.own.Store != i.previous.Store
	return wasRenamed || !hasOtherStore(i.others, Of(i.previous), i.own)
}

// moveTo attaches the scanned adapter to another shared pool. An empty backend has no effect.
func (i *identifier) moveTo(backend string) {
	if backend == "" || backend == i.own.Backend {
		return
	}
	action := topology.Attach
	if i.hasReturnedWithAnotherStore() {
		action = topology.Relocate // Its earlier keys stay behind.
	}
	i.own.Backend = backend
	i.own.Lacks = ""
	i.moved = true
	i.add(topology.Change{Action: action, Attachment: i.own})
}

// inherit moves the index of each pool that has the scanned store, but no server any more, to the scanned pool.
func (i *identifier) inherit() {
	if i.own.Store == "" {
		return
	}
	remaining, successors := remainingPools(i.directory)
	for _, a := range i.others {
		pool := Of(a)
		abandoned := isAbandoned(i.directory, a)
		isOtherPoolOfStore := a.Store == i.own.Store && pool != Of(i.own)
		if !isOtherPoolOfStore || (a.Shared && !abandoned) {
			continue
		}
		if successors[pool] != i.own.Server && !i.isPredecessor(a) {
			continue
		}
		// A successor at the same address is on the same machine, even if that has rebooted.
		i.edit(a.Adapter, func(a *topology.Attachment) { a.Boot = i.own.Boot })
		if abandoned && remaining[pool] {
			remaining[pool] = false
			i.moved = true
			i.takeOver(a, i.own)
			i.own.ReplacedAt = max(i.own.ReplacedAt, a.ReplacedAt)
		}
	}
}

// remainingPools returns the pools that a purge must cover, and the successor of each disk by its address.
func remainingPools(d *directory.Directory) (remaining map[directory.Pool]bool, successors map[directory.Pool]string) {
	remaining = map[directory.Pool]bool{}
	successors = map[directory.Pool]string{}
	for _, pool := range d.Pools() {
		remaining[pool] = true
	}
	for _, disk := range slices.Concat(d.Disks()) {
		successors[disk.Pool] = disk.Successor
		remaining[disk.Pool] = remaining[disk.Pool] || disk.Successor == ""
	}
	return remaining, successors
}

// isPredecessor reports whether another adapter has used the scanned directory. Equal local IDs with different boot IDs
// do not count, whatever the files are: a snapshot of the disk on another machine would look the same.
func (i *identifier) isPredecessor(a topology.Attachment) bool {
	isMissing := func(sample diskscan.Sample) bool { return sample.Server == a.Server && sample.IsMostlyMissing() }
	return isSameDirectory(a, i.own) || (a.SameStore(i.own) && !slices.ContainsFunc(i.Samples, isMissing))
}

// isSameDirectory reports whether two adapters have one directory of one machine, which rules out a copy.
func isSameDirectory(a, b topology.Attachment) bool { return a.Boot != "" && a.SameStore(b) }
