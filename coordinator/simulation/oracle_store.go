package simulation

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// usageLag is how long after a store or a tenant has shrunk the leader may still act on its earlier size.
const usageLag = 20 * time.Second

// storeOracle judges a random layout by what its stores hold. It reads the cluster only for what kvctrl tells the
// operator, and for the uses that expiry could have known of.
type storeOracle struct {
	// tenantBytes counts each file once, however many servers mount its store.
	tenantBytes, quotas map[string]int64
	// atQuotaAt is the latest time at which each tenant has filled its quota.
	atQuotaAt map[string]time.Duration
	loadedAt  map[l1Copy]time.Duration
	purges    []*purgeRecord

	// allSidecars holds those that the servers of each store have had, including stopped ones.
	allSidecars map[*store][]*storeSidecar
	// unidentified holds the directories that have no ID, or have had a server without a sidecar.
	unidentified map[*store]bool
	// wasShared holds the servers that have ever declared their store as shared, and wasPrivate those that have not.
	wasShared, wasPrivate map[*server]bool
	// replaced holds the mounts that the servers of each store had before they moved to it.
	replaced map[*store][]*mount
}

type l1Copy struct {
	cache *mpmodel.Server
	mpmodel.Object
}

func newStoreOracle() storeOracle {
	return storeOracle{
		tenantBytes: map[string]int64{}, quotas: map[string]int64{}, atQuotaAt: map[string]time.Duration{},
		loadedAt: map[l1Copy]time.Duration{}, allSidecars: map[*store][]*storeSidecar{},
		unidentified: map[*store]bool{}, replaced: map[*store][]*mount{},
		wasShared: map[*server]bool{}, wasPrivate: map[*server]bool{},
	}
}

func (l *layout) limit() int64 { return l.storage.Limits[l2policy.AnyAdapter] }

// notePeaks records whether a store and a tenant are large enough for an eviction.
func (l *layout) notePeaks(st *store, salt string) {
	if l.limit() > 0 && st.bytes() > l.limit() {
		st.overLimitAt = l.now
	}
	if quota, found := l.quotas[salt]; found && l.tenantBytes[salt] >= quota {
		l.atQuotaAt[salt] = l.now
	}
}

// recordUse records that the leader has applied a use of a key. The index forgets the uses of files that it lacks.
func (l *layout) recordUse(key chunks.Key, reportedAt time.Duration) {
	var entry chunks.Entry
	name := l.stores[0].fileName(objectOf(key))
	for _, s := range l.fleet {
		f := s.mount.store.files[name]
		if f == nil || (f.isReported && f.usedAt >= reportedAt) {
			continue
		}
		pool, found := pools.Reached(l.directory(), s.id, s.config.Adapter)
		if found && pool.Has(l.directory().Chunks(), key, &entry) {
			f.usedAt = max(f.usedAt, reportedAt)
			f.isReported = true
		}
	}
}

func (l *layout) isBeingPurged(o mpmodel.Object) bool {
	covers := func(p *purgeRecord) bool { return !p.ended && matchesObject(p.spec.Filter, o) }
	return slices.ContainsFunc(l.purges, covers)
}

// checkDecision checks that each file that a delete request is about to hit may be deleted.
func (l *layout) checkDecision(d deletion) {
	if i := slices.IndexFunc(l.purges, func(p *purgeRecord) bool { return p.id == d.by }); i >= 0 {
		for _, o := range d.objects {
			l.count("objects deleted by purges")
			if !matchesObject(l.purges[i].spec.Filter, o) {
				l.violate("a purge deletes only what it names", "%s deletes %v", d.by, l.names(o))
			}
		}
		return
	}
	st := d.server.mount.store
	remaining := st.bytes()
	for _, o := range d.objects {
		f := st.files[st.fileName(o)]
		if f == nil {
			continue
		}
		l.notePeaks(st, o.Salt)
		atQuotaAt, wasAtQuota := l.atQuotaAt[o.Salt]
		switch {
		case o.Model == foreignModel:
			l.violate("eviction spares other fleets", "%s deletes %v from %s", d.by, l.names(o), st.name)
		case st.fails(o): // Nothing is deleted.
		case wasAtQuota && l.now-atQuotaAt <= usageLag:
			l.count("objects evicted by a quota")
		case l.storage.MaxIdle > 0 && l.now-l.lastUse(st, f) >= l.storage.MaxIdle-time.Second:
			l.count("objects that expired")
		case l.now-st.overLimitAt <= usageLag && remaining-objectBytes >= l.limit()/2:
			l.count("objects evicted by a limit")
			remaining -= objectBytes
		case l.isOutsideContract(st), l.hasKeysOfUnlocatedServer(d.server), l.mayCountTwice(o.Salt):
			l.count(outsideContract + ": deleted early")
		case l.excuseForStaleIndex(st, f) != "":
			l.count(l.excuseForStaleIndex(st, f) + ": deleted early")
		case l.hasUnconfirmableNeighbor(st):
			l.count(unconfirmedDirectory + ": deleted early")
		default:
			l.violate(noEarlyEviction,
				"%s deletes %v, last used %v ago, from %s with %d MiB; the tenant has %d MiB",
				d.by, l.names(o), l.now-f.usedAt, st.name, remaining>>20, l.tenantBytes[o.Salt]>>20)
		}
	}
}

// recordReplacement records that a server is about to get another store. The index of a private one is dropped, and
// with it the uses of its files, although another server may have them too.
func (l *layout) recordReplacement(s *server, next *mount) {
	l.replaced[next.store] = append(l.replaced[next.store], s.mount)
	if !s.config.SharedL2 {
		for _, f := range s.mount.store.files {
			f.usedAt = f.writtenAt
		}
	}
}

// lastUse returns the time from which a file's idle time counts. If it came with a new disk and no server has used it
// there, the index may still have its latest use on the previous disk.
func (l *layout) lastUse(st *store, f *file) time.Duration {
	usedAt := f.usedAt
	for _, m := range l.replaced[st] {
		if old := m.store.files[m.store.fileName(f.Object)]; old != nil && f.writer == nil && !f.isReported {
			usedAt = min(usedAt, old.usedAt)
		}
	}
	return usedAt
}

// isIndexed reports whether the pool of any of a store's servers lists an object.
func (l *layout) isIndexed(st *store, o mpmodel.Object) bool {
	d := l.directory()
	return slices.ContainsFunc(l.servers, func(s *server) bool {
		pool, found := pools.Reached(d, s.id, s.config.Adapter)
		return found && s.mount.store == st && pool.Has(d.Chunks(), keyOf(o, s.ranks()), new(chunks.Entry))
	})
}

// staleFiles returns the deleted files of a store that the index still lists.
func (l *layout) staleFiles(st *store) []mpmodel.Object {
	maps.DeleteFunc(st.unconfirmed, func(o mpmodel.Object, _ bool) bool { return !l.isIndexed(st, o) })
	return slices.Collect(maps.Keys(st.unconfirmed))
}

// checkPurges checks each purge at the moment at which its verdict is committed.
func (l *layout) checkPurges() {
	for _, p := range l.purges {
		if p.ended {
			continue
		}
		job, created := l.directory().Job(p.id)
		p.ended = created && !job.Running()
		if p.ended && job.PurgeProgress.Verified {
			l.count("purges that were verified")
			l.checkInventory(p, job.PurgeProgress.Inspected)
			if left := l.findLeftover(p); left != "" {
				l.violate("no verified purge leaves a byte", "%s has left %s", p.id, left)
			}
		}
	}
}

// findLeftover describes an object within the scope of a purge that matches it and is older than it, or returns "".
func (l *layout) findLeftover(p *purgeRecord) string {
	for _, st := range l.stores {
		if !p.coversStore(st) {
			continue
		}
		for _, name := range st.names() {
			o := st.temporary[name]
			writtenAt := longAgo
			if f := st.files[name]; f != nil {
				o = f.Object
				writtenAt = f.writtenAt
			}
			if matchesObject(p.spec.Filter, o) && writtenAt < p.began {
				return fmt.Sprint(l.names(o), " in ", st.name)
			}
		}
	}
	for _, s := range l.fleet {
		if s.process == nil || !p.covers(s) {
			continue
		}
		for o := range s.process.cache.Objects(mpmodel.L1) {
			if matchesObject(p.spec.Filter, o) && l.loadedAt[l1Copy{s.process.cache, o}] < p.began {
				return fmt.Sprint(l.names(o), " in the L1 of ", s.id)
			}
		}
	}
	return ""
}

// canBeInspected reports whether a listing or a sidecar looks at all that a server stores.
func (l *layout) canBeInspected(s *server) bool {
	return (s.config.Adapter == "s3" || l.sidecars[s] != nil) && s.mount.second == nil
}

// checkQuietPurge checks that a purge without faults is verified, if every store can be emptied and inspected.
func (l *layout) checkQuietPurge(job directory.Job) {
	for _, st := range l.stores {
		servers := l.serversOf(st)
		isHidden := func(s *server) bool { return !l.canBeInspected(s) }
		if len(servers) == 0 || st.keeps != nil || len(st.temporary) > 0 || slices.ContainsFunc(servers, isHidden) {
			return
		}
	}
	l.count("layouts that a purge can inspect")
	progress := job.PurgeProgress
	findings := slices.Concat(progress.Obstacles, progress.Warnings)
	for _, name := range progress.Unverified {
		findings = append(findings, purge.Finding{Reason: purge.NotListed, Subject: name})
	}
	if len(progress.Obstacles) > 0 { // The purge has failed before it could inspect any store.
		findings = progress.Obstacles
	}
	for _, f := range findings {
		if excuse := l.excuseFor(f); excuse != "" {
			l.count(excuse + ": unverified")
		} else if f.Reason != purge.NothingMatched {
			l.violate(purgeEndsVerified, "%s: %v; all findings are %v", f.Reason, f, findings)
		}
	}
	if !progress.Verified && len(findings) == 0 {
		l.violate(purgeEndsVerified, "it names no reason, and ends with %+v", job.Result)
	}
}

// awaitReducedOrReported checks that every store ends within its limit, or that the operator is told why it may not.
func (l *layout) awaitReducedOrReported() {
	isUnexplained := func(st *store) bool { return l.isOverLimit(st) && l.reportAbout(st) == "" }
	deadline := l.now + settleDeadline
	for l.violation == "" && l.now <= deadline && slices.ContainsFunc(l.stores, isUnexplained) {
		l.runFor(5 * time.Second)
	}
	for _, st := range l.stores {
		if !l.isOverLimit(st) {
			continue
		}
		switch report := l.reportAbout(st); {
		case report != "":
			l.count("stores over their limit that were reported as " + report)
		case l.isOutsideContract(st):
			l.count(outsideContract + ": over the limit")
		case l.isUnconfirmable(st):
			l.count(unconfirmedDirectory + ": over the limit")
		case l.looksWrong(st):
			l.count(missedReport + ": over the limit")
		default:
			l.violate("every store over its limit is reduced or reported", "%s has %d MiB", st.name, st.bytes()>>20)
		}
	}
}

// isOverLimit reports whether a mounted store exceeds its limit. A bucket is not listed periodically, so the later
// writes of a second fleet do not count there.
func (l *layout) isOverLimit(st *store) bool {
	var bytes int64
	for _, f := range st.files {
		if st.isDirectory() || f.Model != foreignModel || f.writtenAt == 0 {
			bytes += objectBytes
		}
	}
	return l.limit() > 0 && bytes > l.limit() && len(l.serversOf(st)) > 0
}

// reportAbout returns what kvctrl says about a store that explains why it may exceed its limit, or "".
func (l *layout) reportAbout(st *store) string {
	d := l.directory()
	leader := l.cluster.leader
	servers := l.serversOf(st)
	canBeRead := st.adapter == "s3" || slices.ContainsFunc(servers, l.isScanned)
	for _, s := range servers {
		pool, found := pools.Reached(d, s.id, s.config.Adapter)
		if !found || leader == nil {
			continue
		}
		var report l2policy.PoolReport
		for _, r := range leader.poolReports {
			if r.Instance == pool.Instance && r.Backend == pool.Backend {
				report = r
			}
		}
		_, isAmbiguous := pools.Ambiguous(d, pool)
		switch {
		case len(pools.Unmanaged(d, pool)) > 0:
			return "unmanaged"
		case pools.Overlap(d, pool) != "":
			return "overlapping"
		case isAmbiguous:
			return "ambiguous"
		case report.LimitStall != nil:
			return "stalled"
		case report.UnservedBytes > l.limit():
			return "full of unserved models"
		case (!canBeRead || l.looksWrong(st)) && pools.Unconfirmed(d, pool) != "":
			return "unconfirmed"
		case !canBeRead && !pools.IsComplete(d, pool):
			return "not scanned"
		}
	}
	return ""
}
