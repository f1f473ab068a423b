package simulation

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// store is a real disk, share or bucket in a random layout or a Fleet. kvctrl never sees one directly.
type store struct {
	w    *world
	name string
	// adapter and path are what most of its servers use and report for it.
	adapter, path string
	// id is what a scan reads from the directory. It is empty if the file system has none and nobody has named it.
	id diskscan.StoreID
	// hasRebooted is true once its boot ID has changed.
	hasRebooted bool
	// prompts holds those that its servers have served.
	prompts []*prompt
	// outsider has access to the store, but sends no reports. It stands for earlier processes and for other fleets.
	outsider *mpmodel.Server

	files map[string]*file // by name
	// sorted caches the names of files and temporary, and is nil after a change.
	sorted []string
	// temporary holds the objects of half-written files, by name.
	temporary map[string]mpmodel.Object
	// hasFailedDeletes is true if it keeps files, or did so earlier.
	hasFailedDeletes bool
	// unconfirmed holds the deleted files that the index may still list, because no report has arrived.
	unconfirmed map[mpmodel.Object]bool
	// keeps reports whether a delete fails. It may be nil.
	keeps func(mpmodel.Object) bool
	// overLimitAt is the latest time at which the store has exceeded its limit.
	overLimitAt time.Duration
}

type file struct {
	mpmodel.Object
	// writer is the process that has written the file, or nil for the outsider.
	writer *mpmodel.Config
	// usedAt is the latest use that the leader has applied while it had the file in its index, or else writtenAt.
	writtenAt, usedAt time.Duration
	// isReported is true once the leader has applied such a use.
	isReported bool
}

// longAgo is earlier than any time of a run.
const longAgo = -time.Hour

func (l *layout) newStore(adapter, path string) *store {
	st := l.world.newStore(fmt.Sprint("store-", len(l.stores)), adapter, path, 0)
	l.stores = append(l.stores, st)
	return st
}

// newStore returns an empty store. A capacity of 0 means no limit.
func (w *world) newStore(name, adapter, path string, capacityObjects int) *store {
	st := &store{
		w: w, name: name, adapter: adapter, path: path,
		files: map[string]*file{}, temporary: map[string]mpmodel.Object{}, overLimitAt: longAgo,
		unconfirmed: map[mpmodel.Object]bool{},
	}
	st.outsider = mpmodel.New(w.time(), mpmodel.Config{
		Adapter: adapter, L2Objects: capacityObjects, BufferOnly: true, NoEvents: true,
		OnChange: func(change mpmodel.Change) { st.record(change, nil) },
	})
	return st
}

// reboot gives a local disk the boot ID of another machine, or of its own after a restart.
func (st *store) reboot() {
	if st.isLocal() {
		st.id.Boot += "+"
		st.hasRebooted = true
	}
}

func (st *store) isDirectory() bool { return strings.HasPrefix(st.adapter, "fs") }

func (st *store) bytes() int64 { return int64(len(st.files)) * objectBytes }

// filesWrittenBy counts the files that a process has written and reported.
func (st *store) filesWrittenBy(p *process) (n int) {
	for _, f := range st.files {
		if f.writer == p.cache.Config() && f.isReported {
			n++
		}
	}
	return n
}

func (st *store) fileName(o mpmodel.Object) string {
	l := st.w.layout
	if l == nil {
		return diskscan.FileName(keyOf(o, 1))
	}
	if l.fileNames[o] == "" {
		l.fileNames[o] = diskscan.FileName(keyOf(o, l.engines[0].Ranks))
	}
	return l.fileNames[o]
}

// names returns the sorted entries of the directory. The caller must not modify them.
func (st *store) names() []string {
	if st.sorted == nil {
		st.sorted = slices.AppendSeq(slices.Collect(maps.Keys(st.files)), maps.Keys(st.temporary))
		slices.Sort(st.sorted)
	}
	return st.sorted
}

// record follows a change of the model's L2.
func (st *store) record(change mpmodel.Change, writer *mpmodel.Config) {
	if change.Tier != mpmodel.L2 {
		return
	}
	st.account(change.Salt, 0)
	st.sorted = nil
	if name := st.fileName(change.Object); change.Added {
		st.files[name] = &file{Object: change.Object, writer: writer, writtenAt: st.w.now, usedAt: st.w.now}
		delete(st.unconfirmed, change.Object)
		st.account(change.Salt, objectBytes)
	} else {
		delete(st.files, name)
		st.unconfirmed[change.Object] = true
		st.account(change.Salt, -objectBytes)
	}
}

// account tells the oracle of a random layout about a change of a tenant's usage.
func (st *store) account(salt string, bytes int64) {
	if l := st.w.layout; l != nil {
		l.tenantBytes[salt] += bytes
		l.notePeaks(st, salt)
	}
}

// mount is how a server uses its store.
type mount struct {
	store *store
	path  string
	// second is the store of a second adapter of the same type, or nil. It gets every write and no delete.
	second *store
}

// attach connects a new process to the stores.
func (m *mount) attach(w *world, cache *mpmodel.Server) {
	config := cache.Config()
	config.ReportsAbsentDeletes = config.Adapter == "s3"
	config.ReportsPresentStores = config.Adapter == "fs_native"
	config.OnChange = func(change mpmodel.Change) {
		m.store.record(change, config)
		if w.layout != nil && change.Tier == mpmodel.L1 && change.Added {
			w.layout.loadedAt[l1Copy{cache, change.Object}] = w.now
		}
		if m.second != nil && change.Tier == mpmodel.L2 && change.Added &&
			m.second.files[m.second.fileName(change.Object)] == nil {
			m.second.record(change, config)
		}
	}
	cache.ShareL2(m.store.outsider)
	cache.FailL2Deletes(m.store.fails)
}

func (st *store) fails(o mpmodel.Object) bool { return st.keeps != nil && st.keeps(o) }

// deleteUnreported deletes the objects for which a process sends no event, and returns the others. A native adapter
// reports only the files that it has stored itself.
func (m *mount) deleteUnreported(p *process, objects []mpmodel.Object) (others []mpmodel.Object) {
	st := m.store
	for _, o := range objects {
		f := st.files[st.fileName(o)]
		isForeign := f != nil && f.writer != p.cache.Config() && !p.cache.StoredAgain(o)
		if p.config.Adapter == "fs_native" && isForeign && !st.fails(o) {
			st.outsider.Delete(p.w.time(), []mpmodel.Object{o}, "l2", false)
		} else {
			others = append(others, o)
		}
	}
	return others
}

// adapters returns the types of a server's adapters.
func (s *server) adapters() []string {
	if s.mount != nil && s.mount.second != nil {
		return []string{s.config.Adapter, s.config.Adapter}
	}
	return strings.Fields(s.config.Adapter)
}

// paths returns the locations that a server reports, by adapter type.
func (s *server) paths() map[string][]string {
	paths := []string{s.mount.path}
	if s.mount.second != nil {
		paths = append(paths, s.mount.second.path)
	}
	return map[string][]string{s.config.Adapter: paths}
}
