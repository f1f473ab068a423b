package cluster

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
)

// simDisk is the durable storage of a simulated replica: everything that was synced, and so survives a crash. Each
// process accesses it through its own simStore.
type simDisk struct {
	mu          sync.Mutex
	rand        *rand.Rand
	maxSyncTime time.Duration // a write takes a random time up to this
	stall       time.Duration // added to every write
	// monotonic makes the log reject gaps, as raft-wal does.
	monotonic bool
	unblocked chan struct{} // while not nil, writes wait for it to close
	log       map[uint64]*raft.Log
	vars      map[string]string // Raft's stable store, and the small files of the data directory
	snaps     []*simSnapshot    // complete snapshots, newest first
	committed disk.EntryID      // the last entry that is known to be committed
	writer    *simStore         // the store of the running process; writes of other stores are lost

	fault       atomic.Pointer[diskFault]
	onFileWrite func(name string) // if set, called after a small file is written
}

// diskFault runs before each call of a log store method. It may return an error, block or panic.
type diskFault struct {
	method string // StoreLogs, GetLog or SetUint64
	run    func() error
}

func (d *simDisk) injectFault(method string, run func() error) {
	d.fault.Store(&diskFault{method, run})
}

func (d *simDisk) runFault(method string) error {
	if fault := d.fault.Load(); fault != nil && fault.method == method {
		return fault.run()
	}
	return nil
}

func newSimDisk(seed uint64) *simDisk {
	return &simDisk{
		rand: rand.New(rand.NewPCG(seed, 7)), maxSyncTime: 2 * time.Millisecond,
		log: map[uint64]*raft.Log{}, vars: map[string]string{},
	}
}

// open returns the store for a new process.
func (d *simDisk) open() *simStore {
	d.mu.Lock()
	defer d.mu.Unlock()
	s := &simStore{disk: d, log: maps.Clone(d.log), vars: maps.Clone(d.vars), pending: map[*simWrite]bool{}}
	s.findBounds()
	d.writer = s
	return s
}

// crash persists a random part of each write in progress, and discards all later writes of the process.
func (d *simDisk) crash() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.writer == nil {
		return
	}
	for w := range d.writer.pending {
		w.persist(d, d.rand.IntN(len(w.logs)+1), d.rand.IntN(2) == 0)
	}
	d.writer = nil
}

// wipe erases the disk.
func (d *simDisk) wipe() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.log, d.vars, d.snaps, d.committed = map[uint64]*raft.Log{}, map[string]string{}, nil, disk.EntryID{}
}

// setMaxSyncTime makes each write take a random time up to the given one.
func (d *simDisk) setMaxSyncTime(maxSyncTime time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.maxSyncTime = maxSyncTime
}

// stallFor makes every write take that much longer.
func (d *simDisk) stallFor(stall time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.stall = stall
}

// hang makes every write wait until the returned function is called.
func (d *simDisk) hang() (release func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	unblocked := make(chan struct{})
	d.unblocked = unblocked
	return func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.unblocked = nil
		close(unblocked)
	}
}

// newestSnapshot returns the snapshot with the highest index.
func (d *simDisk) newestSnapshot() *simSnapshot {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.snaps[0]
}

// indexOfTerm returns the index of any entry of the term, or 0 if there is none.
func (d *simDisk) indexOfTerm(term uint64) uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	for index, l := range d.log {
		if l.Term == term {
			return index
		}
	}
	return 0
}

// simWrite is a write of either log entries or one key.
type simWrite struct {
	logs     []*raft.Log
	key, val string
}

// persist makes the given number of the write's entries durable, and optionally its value. The caller holds d.mu.
func (w *simWrite) persist(d *simDisk, entries int, value bool) {
	for _, l := range w.logs[:entries] {
		d.log[l.Index] = l
	}
	if w.key != "" && value {
		d.vars[w.key] = w.val
	}
}

// simStore is the log store and stable store of one process. As with a page cache, a write is visible immediately, but
// durable only when the call returns.
type simStore struct {
	disk *simDisk

	// guarded by disk.mu
	first, last uint64
	log         map[uint64]*raft.Log
	vars        map[string]string
	pending     map[*simWrite]bool
}

var _ disk.LogStore = (*simStore)(nil)

// write makes a write visible, waits for the sync, and persists it unless the process has crashed meanwhile.
func (s *simStore) write(w *simWrite, makeVisible func()) {
	d := s.disk
	d.mu.Lock()
	makeVisible()
	s.pending[w] = true
	took := d.stall + time.Duration(d.rand.Int64N(int64(d.maxSyncTime)+1))
	unblocked := d.unblocked
	d.mu.Unlock()
	if unblocked != nil {
		<-unblocked
	}
	if took > 0 {
		time.Sleep(took)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(s.pending, w)
	if d.writer == s {
		w.persist(d, len(w.logs), true)
	}
}

func (s *simStore) StoreLog(l *raft.Log) error { return s.StoreLogs([]*raft.Log{l}) }

// IsMonotonic implements raft.MonotonicLogStore.
func (s *simStore) IsMonotonic() bool { return s.disk.monotonic }

func (s *simStore) StoreLogs(logs []*raft.Log) error {
	if err := s.disk.runFault("StoreLogs"); err != nil {
		return err
	}
	if last, _ := s.LastIndex(); s.disk.monotonic && last != 0 && logs[0].Index != last+1 {
		return fmt.Errorf("entry %d does not follow entry %d", logs[0].Index, last)
	}
	w := &simWrite{}
	for _, l := range logs {
		c := *l
		w.logs = append(w.logs, &c)
	}
	s.write(w, func() {
		for _, l := range w.logs {
			s.log[l.Index] = l
			s.extendBounds(l.Index)
		}
	})
	return nil
}

func (s *simStore) GetLog(index uint64, out *raft.Log) error {
	if err := s.disk.runFault("GetLog"); err != nil {
		return err
	}
	s.disk.mu.Lock()
	defer s.disk.mu.Unlock()
	l := s.log[index]
	if l == nil {
		return raft.ErrLogNotFound
	}
	*out = *l
	return nil
}

// DeleteRange is durable immediately.
func (s *simStore) DeleteRange(lo, hi uint64) error {
	s.disk.mu.Lock()
	defer s.disk.mu.Unlock()
	within := func(i uint64, _ *raft.Log) bool { return lo <= i && i <= hi }
	maps.DeleteFunc(s.log, within)
	s.findBounds()
	if s.disk.writer == s {
		maps.DeleteFunc(s.disk.log, within)
	}
	return nil
}

func (s *simStore) findBounds() {
	s.first, s.last = 0, 0
	for index := range s.log {
		s.extendBounds(index)
	}
}

func (s *simStore) extendBounds(index uint64) {
	s.first, s.last = min(cmp.Or(s.first, index), index), max(s.last, index)
}

func (s *simStore) FirstIndex() (uint64, error) {
	s.disk.mu.Lock()
	defer s.disk.mu.Unlock()
	return s.first, nil
}

func (s *simStore) LastIndex() (uint64, error) {
	s.disk.mu.Lock()
	defer s.disk.mu.Unlock()
	return s.last, nil
}

func (s *simStore) Set(key, val []byte) error {
	w := &simWrite{key: string(key), val: string(val)}
	s.write(w, func() { s.vars[w.key] = w.val })
	return nil
}

// errKeyNotFound has the text by which Raft recognizes a missing key.
var errKeyNotFound = fmt.Errorf("not found")

func (s *simStore) Get(key []byte) ([]byte, error) {
	s.disk.mu.Lock()
	defer s.disk.mu.Unlock()
	v, ok := s.vars[string(key)]
	if !ok {
		return nil, errKeyNotFound
	}
	return []byte(v), nil
}

func (s *simStore) SetUint64(key []byte, v uint64) error {
	if err := s.disk.runFault("SetUint64"); err != nil {
		return err
	}
	return s.Set(key, fmt.Append(nil, v))
}

func (s *simStore) GetUint64(key []byte) (v uint64, err error) {
	b, err := s.Get(key)
	if err == nil {
		_, err = fmt.Sscan(string(b), &v)
	}
	return v, err
}

func (s *simStore) Close() error { return nil }

// simFiles holds the small files of a data directory. Writes take no time, because nodes hold a mutex during them, and
// virtual time cannot advance while a goroutine waits for a mutex.
type simFiles struct {
	store *simStore
}

func (simFiles) FreeBytes() (int64, error)               { return 1 << 60, nil }
func (simFiles) LogBytes() int64                         { return 0 }
func (simFiles) ReadPeers() (*raft.Configuration, error) { return nil, nil }
func (simFiles) MarkPeersUsed() error                    { return nil }
func (simFiles) Release() error                          { return nil }

func fileKey(name string) []byte { return []byte("file " + name) }

func (f simFiles) Read(name string) (string, error) {
	text, err := f.store.Get(fileKey(name))
	if errors.Is(err, errKeyNotFound) {
		return "", nil
	}
	return string(text), err
}

func (f simFiles) Write(name, text string) error {
	d, key := f.store.disk, string(fileKey(name))
	if d.onFileWrite != nil {
		defer d.onFileWrite(name)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	f.store.vars[key] = text
	if d.writer == f.store {
		d.vars[key] = text
	}
	return nil
}

func (f simFiles) Remove(name string) error { return f.Write(name, "") }

// setFile writes a small file while the replica is down.
func (d *simDisk) setFile(name, text string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.vars[string(fileKey(name))] = text
}

// file returns the durable content of a small file.
func (d *simDisk) file(name string) string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.vars[string(fileKey(name))]
}

// simSnapshots is the snapshot store of one process. It retains the two newest complete snapshots.
type simSnapshots struct {
	disk  *simDisk
	store *simStore
}

var _ disk.SnapshotStore = simSnapshots{}

func (simSnapshots) TransferSize() int64 { return 0 }

type simSnapshot struct {
	meta raft.SnapshotMeta
	data []byte
}

// simSink is a snapshot being written.
type simSink struct {
	simSnapshot
	store simSnapshots
	buf   bytes.Buffer
	done  bool
}

func (s simSnapshots) Create(version raft.SnapshotVersion, index, term uint64, conf raft.Configuration,
	confIndex uint64, _ raft.Transport) (raft.SnapshotSink, error) {
	return &simSink{store: s, meta: raft.SnapshotMeta{
		Version: version, ID: fmt.Sprintf("%d-%d-%d", term, index, time.Now().UnixNano()),
		Index: index, Term: term, Configuration: conf, ConfigurationIndex: confIndex,
	}}, nil
}

func (s simSnapshots) List() ([]*raft.SnapshotMeta, error) {
	s.disk.mu.Lock()
	defer s.disk.mu.Unlock()
	var out []*raft.SnapshotMeta
	for _, snap := range s.disk.snaps {
		meta := snap.meta
		out = append(out, &meta)
	}
	return out, nil
}

func (s simSnapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	s.disk.mu.Lock()
	defer s.disk.mu.Unlock()
	for _, snap := range s.disk.snaps {
		if snap.meta.ID == id {
			meta := snap.meta
			return &meta, io.NopCloser(bytes.NewReader(snap.data)), nil
		}
	}
	return nil, nil, fmt.Errorf("no snapshot %q", id)
}

func (s simSnapshots) DeleteFunc(del func(id string) bool) error {
	s.disk.mu.Lock()
	defer s.disk.mu.Unlock()
	if s.disk.writer == s.store {
		s.disk.snaps = slices.DeleteFunc(s.disk.snaps, func(snap *simSnapshot) bool { return del(snap.meta.ID) })
	}
	return nil
}

func (sink *simSink) ID() string                  { return sink.meta.ID }
func (sink *simSink) Write(b []byte) (int, error) { return sink.buf.Write(b) }
func (sink *simSink) Cancel() error               { sink.done = true; return nil }

func (sink *simSink) Close() error {
	if sink.done {
		return nil
	}
	sink.done = true
	snap := sink.simSnapshot
	snap.data = sink.buf.Bytes()
	snap.meta.Size = int64(len(snap.data))
	d := sink.store.disk
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.writer != sink.store.store {
		return nil
	}
	d.snaps = append(d.snaps, &snap)
	slices.SortStableFunc(d.snaps, func(a, b *simSnapshot) int { return int(b.meta.Index) - int(a.meta.Index) })
	d.snaps = d.snaps[:min(len(d.snaps), 2)]
	return nil
}

// simCommitted is the committedStore of one process.
type simCommitted struct{ store *simStore }

func (s simCommitted) Load() (disk.EntryID, error) {
	s.store.disk.mu.Lock()
	defer s.store.disk.mu.Unlock()
	return s.store.disk.committed, nil
}

func (s simCommitted) Save(e disk.EntryID) error {
	d := s.store.disk
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.writer == s.store {
		d.committed = e
	}
	return nil
}

func (simCommitted) Sync() error  { return nil }
func (simCommitted) Close() error { return nil }
