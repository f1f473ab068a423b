package simulation

import (
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// The oracle of the random layouts expects that no file is deleted early, that every store ends within its limit, and
// that a purge without faults is verified. This file defines when it tolerates an exception:
//
//   - The layout is outside the contract: nothing lets kvctrl tell two stores apart, or see that two pools are one.
//   - A server's report was lost or late, so the index is stale.
//   - No sidecar could confirm a directory.
//
// Each is decided by what has happened to the servers and stores. None excuses a verified purge that leaves data.

const (
	outsideContract      = "outside the contract"
	missedReport         = "excused by a lost or late report"
	unconfirmedDirectory = "excused by an unconfirmed directory"
)

// excuseFor returns why a purge without faults may have a finding, or "".
func (l *layout) excuseFor(f purge.Finding) string {
	isAboutReports := slices.Contains(
		[]string{purge.ReportsLost, purge.NotVerified, purge.IndexIncomplete, purge.ServerExpired}, f.Reason)
	id := strings.TrimSuffix(f.Subject, "/l1")
	isSubject := func(s *server) bool { return s.id == id && s.hasMissedReports }
	if isAboutReports && slices.ContainsFunc(l.servers, isSubject) {
		return missedReport // Only traffic repairs the index of L1, and the fleet is idle.
	}
	stores := l.storesOf(f.Subject)
	hasGap := f.Reason == purge.IndexIncomplete && l.haveMissedReports(stores...)
	isMisjudged := func(st *store) bool {
		return l.looksWrong(st) || l.hasUnreportedDeletes(st) || slices.ContainsFunc(l.serversOf(st), l.hasStaleAdapter)
	}
	if hasGap || slices.ContainsFunc(stores, isMisjudged) {
		return missedReport
	}
	return l.excuseForStores(stores)
}

// looksWrong reports whether a missed report of deletes has left keys without files. They make the right directory
// look like a wrong one to a sidecar that cannot inspect its server.
func (l *layout) looksWrong(st *store) bool {
	hasProc := func(s *server) bool { return l.isScanned(s) && l.sidecars[s].location == diskscan.SameDirectory }
	return st.isDirectory() && l.haveMissedReports(st) && len(l.staleFiles(st)) > 0 &&
		!slices.ContainsFunc(l.serversOf(st), hasProc)
}

// hasStaleAdapter reports whether a server was located with two adapters, because the report of a change was lost.
func (l *layout) hasStaleAdapter(s *server) bool {
	layout := l.directory().Layout()
	private, _ := layout.Find(topology.Adapter{Server: s.id, Type: s.config.Adapter})
	shared, found := layout.Find(topology.Adapter{Server: s.id, Type: s.config.Adapter, Shared: true})
	return s.hasMissedReports && s.mount.second == nil && found && shared.Registration == private.Registration
}

// isScanned reports whether a server has a sidecar that could confirm its directory.
func (l *layout) isScanned(s *server) bool {
	return l.sidecars[s] != nil && l.canBeInspected(s) && !l.sidecars[s].isUnconfirmable()
}

// excuseForStores returns why kvctrl may not know one of some stores for what it is, or "".
func (l *layout) excuseForStores(stores []*store) string {
	switch {
	case slices.ContainsFunc(stores, l.isOutsideContract), slices.ContainsFunc(stores, l.hasUnrelatedPools):
		return outsideContract
	case slices.ContainsFunc(stores, l.hasUnconfirmableNeighbor):
		return unconfirmedDirectory
	}
	return ""
}

// storesOf returns the stores of the servers that a purge can mean by the name of a pool.
func (l *layout) storesOf(subject string) (stores []*store) {
	// The subject has the form "mp-1/fs", "shared/fs" or "shared/fs on mp-1".
	name, member, _ := strings.Cut(subject, " on ")
	owner, backend, _ := strings.Cut(name, "/")
	hasLeftKeys := map[string]bool{} // A pool can outlive its members.
	for w := range l.directory().Chunks().BytesByWriter() {
		if pools.Name(l.directory(), pools.OfWriter(w)) == subject {
			hasLeftKeys[w.Server] = true
		}
	}
	for _, s := range l.servers {
		pool, _ := pools.Reached(l.directory(), s.id, topology.Type(backend))
		isMember := owner == "shared" && member == "" && pools.Name(l.directory(), pool) == name
		hasConverted := owner == "shared" && l.wasShared[s] && !s.config.SharedL2 && s.config.Adapter == backend
		if s.id == owner || s.id == member || isMember || hasLeftKeys[s.id] || hasConverted {
			stores = append(stores, s.mount.store)
		}
		for _, m := range l.replaced[s.mount.store] {
			if hasLeftKeys[s.id] && !isMember {
				stores = append(stores, m.store)
			}
		}
	}
	return stores
}

// isOutsideContract reports whether a store has the path of another one although nothing identifies one of the two, and
// kvctrl must take them for the same: both are declared as shared, or one has replaced the other.
func (l *layout) isOutsideContract(st *store) bool {
	lacksID := func(st *store) bool { return !st.isDirectory() || l.unidentified[st] }
	for _, s := range l.serversOf(st) {
		for _, other := range l.neighborsOf(s) {
			if lacksID(st) || lacksID(other) {
				return true
			}
		}
	}
	return false
}

// hasKeysOfUnlocatedServer reports whether a server's shared pool has keys from another store, because their server
// left before it had named that store.
func (l *layout) hasKeysOfUnlocatedServer(s *server) bool {
	d := l.directory()
	pool, _ := pools.Reached(d, s.id, s.config.Adapter)
	for w := range d.Chunks().BytesByWriter() {
		writer := l.server(w.Server)
		hasLeftUnlocated := writer.process == nil && pools.Record(d, w.Server, pool).Location == ""
		if pools.OfWriter(w) == pool && writer.mount.store != s.mount.store && hasLeftUnlocated {
			return true
		}
	}
	return false
}

// mayCountTwice reports whether a tenant reaches its quota if its files in stores outside the contract count twice.
func (l *layout) mayCountTwice(salt string) bool {
	quota, hasQuota := l.quotas[salt]
	var repeated int64
	for _, st := range l.stores {
		for _, f := range st.files {
			if f.Salt == salt && l.isOutsideContract(st) {
				repeated += objectBytes
			}
		}
	}
	return hasQuota && repeated > 0 && l.tenantBytes[salt]+repeated >= quota
}

// neighborsOf returns the other stores that a server's location does not tell apart from its own.
func (l *layout) neighborsOf(s *server) (stores []*store) {
	add := func(m *mount) {
		if m.store != s.mount.store && m.path == s.mount.path {
			stores = append(stores, m.store)
		}
	}
	for _, other := range l.servers {
		if l.wasShared[s] && l.wasShared[other] && other.config.Adapter == s.config.Adapter {
			add(other.mount)
			for _, m := range l.replaced[other.mount.store] {
				add(m)
			}
		}
	}
	for _, m := range l.replaced[s.mount.store] {
		add(m)
	}
	return stores
}

// hasUnrelatedPools reports whether a store that nothing identifies has had servers that their settings do not put into
// one pool, or a server that has been replaced under a new ID.
func (l *layout) hasUnrelatedPools(st *store) bool {
	hasStoreID := st.isDirectory() && !l.unidentified[st]
	if st.adapter == "s3" || hasStoreID {
		return false
	}
	users := slices.DeleteFunc(slices.Clone(l.servers), func(s *server) bool { return s.mount.store != st })
	return len(users) > 1 && slices.ContainsFunc(users, func(s *server) bool {
		inOnePool := !l.wasPrivate[s] && s.config.Adapter == st.adapter && s.mount.path == st.path
		return !inOnePool || !slices.Contains(l.fleet, s)
	})
}

// haveMissedReports reports whether a present or former server of one of some stores has missed a report.
func (l *layout) haveMissedReports(stores ...*store) bool {
	isAmong := func(m *mount) bool { return slices.Contains(stores, m.store) }
	return slices.ContainsFunc(l.servers, func(s *server) bool {
		return s.hasMissedReports && (isAmong(s.mount) || slices.ContainsFunc(l.replaced[s.mount.store], isAmong))
	})
}

// excuseForStaleIndex returns why a file may have been deleted early, or "". The index must still list enough deleted
// files to exceed the limit or the quota, or have missed the write from which the file's idle time counts.
func (l *layout) excuseForStaleIndex(st *store, f *file) string {
	var staleBytes int64 // of the file's tenant
	var causes []*store  // the stores whose stale keys can explain the delete
	for _, other := range l.stores {
		for _, o := range l.staleFiles(other) {
			if o.Salt == f.Salt {
				staleBytes += objectBytes
				causes = append(causes, other)
			}
		}
	}
	quota, hasQuota := l.quotas[f.Salt]
	switch stale := int64(len(l.staleFiles(st))) * objectBytes; {
	case hasQuota && staleBytes > 0 && l.tenantBytes[f.Salt]+staleBytes >= quota:
		// With the stale keys of all stores, the tenant has reached its quota.
	case l.limit() > 0 && stale > 0 && st.bytes()+stale > l.limit():
		// With its own stale keys, the store exceeds its limit.
		causes = []*store{st}
		if l.hasUnreportedDeletes(st) {
			return missedReport
		}
	case l.storage.MaxIdle > 0 && !f.isReported && f.writer != nil && l.haveMissedReports(st):
		return missedReport
	default:
		return ""
	}
	if excuse := l.excuseForStores(causes); excuse != "" || !l.haveMissedReports(causes...) {
		return excuse
	}
	return missedReport
}

// hasUnreportedDeletes reports whether the index lists files that fs_native has deleted without a report, in a store
// whose earlier failures have shown that the responses cannot be trusted either.
func (l *layout) hasUnreportedDeletes(st *store) bool {
	isNative := func(s *server) bool { return s.config.Adapter == "fs_native" }
	return st.hasFailedDeletes && len(l.staleFiles(st)) > 0 && slices.ContainsFunc(l.serversOf(st), isNative)
}

// isUnconfirmable reports whether a sidecar has had no way to confirm its directory: it has the wrong one, its server
// has two, or it cannot inspect its server, which has written too little. One that has stopped had no more time.
// Without a store ID, a confirmation lasts only until one of the store's servers restarts.
func (sc *storeSidecar) isUnconfirmable() bool {
	hasStopped := sc.w.layout.sidecars[sc.server] != sc
	hasStoreID := sc.mount.store.id.ID != ""
	switch {
	case sc.hasConfirmed && (hasStopped || hasStoreID || slices.Equal(sc.confirmedFor, sc.processes())):
		return false
	case sc.setup != rightDirectory, sc.mount.second != nil, hasStopped:
		return true
	}
	return sc.location != diskscan.SameDirectory && sc.mount.store.filesWrittenBy(sc.latest) < diskscan.MinProof
}

// isUnconfirmable reports whether one of the sidecars of a store could not confirm it.
func (l *layout) isUnconfirmable(st *store) bool {
	return slices.ContainsFunc(l.allSidecars[st], (*storeSidecar).isUnconfirmable)
}

// hasUnconfirmableNeighbor reports whether a store, or one under the same path, could not be confirmed.
func (l *layout) hasUnconfirmableNeighbor(st *store) bool {
	return l.isUnconfirmable(st) || slices.ContainsFunc(l.serversOf(st), func(s *server) bool {
		return slices.ContainsFunc(l.neighborsOf(s), l.isUnconfirmable)
	})
}
