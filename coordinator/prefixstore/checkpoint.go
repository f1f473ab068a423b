package prefixstore

import (
	"cmp"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/fsm/companion"
	"github.com/kvctrl/kvctrl/internal/osutil/atomicfile"
)

// A checkpoint lists every stored chunk with the place of its token IDs in the file. It holds the token IDs itself only
// for segments that are not written yet, so it never waits for the writer, and needs no room in the file. Three rules
// make it durable:
//
//  1. A slot is pinned under the same lock under which the checkpoint first refers to it.
//  2. The file is synced before the snapshot is complete, and thus before the log is truncated.
//  3. A slot is unpinned only after the snapshot's removal is durable.

// minImportForHint is the size of imported records from which TakeSnapshotHint asks for a snapshot.
const minImportForHint = 64 << 20

var _ companion.Store = (*Store)(nil)

// checkpoint is the claim of one snapshot on the file. Store.mu guards all fields.
type checkpoint struct {
	// snapshot is the path of the snapshot's directory.
	snapshot string
	// pinned holds the slots that the snapshot refers to. WriteCheckpoint adds to it while holding Store.mu only for
	// reading, so everyone else needs the write lock.
	pinned slotSet
	// erasures is the value of Store.erasures when the checkpoint began, or 0 if an earlier process wrote it.
	erasures uint64
	// readers is the number of open readers from OpenContent. They keep the slots pinned after the snapshot is deleted.
	readers int
	// deleted is true once the snapshot is known to be gone.
	deleted bool
	// revoked is true if Wipe has unpinned the slots in spite of readers.
	revoked bool
}

// isPinned reports whether a checkpoint refers to a slot. The caller holds Store.mu for writing.
func (s *Store) isPinned(slot int) bool {
	return slices.ContainsFunc(s.checkpoints, func(c *checkpoint) bool { return c.pinned.has(slot) })
}

// findCheckpoints returns the checkpoints of the snapshots in a directory. One that cannot be read pins the whole file
// of numSlots slots, because the error may be temporary.
func findCheckpoints(snapshotsDir string, numSlots int) (found []*checkpoint, err error) {
	entries, err := os.ReadDir(snapshotsDir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	for _, e := range entries {
		if !e.IsDir() || filepath.Ext(e.Name()) == companion.UnfinishedSuffix {
			continue
		}
		c := &checkpoint{snapshot: filepath.Join(snapshotsDir, e.Name())}
		switch r, err := openCheckpoint(c.snapshot); {
		case errors.Is(err, fs.ErrNotExist):
			continue
		case err != nil:
			c.pinned = slices.Repeat(slotSet{true}, numSlots)
		default:
			c.pinned = r.pinned
			_ = r.file.Close() // The file was only read.
		}
		found = append(found, c)
	}
	return found, nil
}

// Prune implements companion.Store. It unpins the slots of snapshots whose directories no longer exist.
func (s *Store) Prune() {
	s.mu.RLock()
	known := slices.Clone(s.checkpoints)
	s.mu.RUnlock()
	isMissing := func(path string) bool {
		_, err := os.Lstat(path)
		return errors.Is(err, fs.ErrNotExist)
	}
	for _, c := range known {
		// In this order, the checks cannot both miss a directory that is being renamed.
		if isMissing(c.snapshot+companion.UnfinishedSuffix) && isMissing(c.snapshot) &&
			atomicfile.SyncDir(filepath.Dir(c.snapshot)) == nil {
			s.mu.Lock()
			c.deleted = true
			s.dropUnusedCheckpoints()
			s.mu.Unlock()
		}
	}
}

// dropUnusedCheckpoints unpins the slots that neither a snapshot nor a reader needs. The caller holds Store.mu for
// writing.
func (s *Store) dropUnusedCheckpoints() {
	s.checkpoints = slices.DeleteFunc(s.checkpoints, func(c *checkpoint) bool {
		return c.deleted && (c.readers == 0 || c.revoked)
	})
	signal(s.writeNeeded) // The file may shrink.
}

// TakeSnapshotHint implements companion.Store.
func (s *Store) TakeSnapshotHint() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.IsDurable() || s.importedBytes < minImportForHint || s.isImporting() {
		return false
	}
	s.importedBytes = 0
	return true
}

// WriteCheckpoint is a companion.Writer. It writes the checkpoint of the snapshot with the given directory to w, and
// syncs the file. The slots stay pinned until Prune finds the directory gone, even after an error.
func (s *Store) WriteCheckpoint(snapshot string, w io.Writer) (err error) {
	s.mu.Lock()
	cw := checkpointWriter{store: s, checkpoint: &checkpoint{snapshot: snapshot, erasures: s.erasures}}
	s.checkpoints = append(s.checkpoints, cw.checkpoint)
	s.importedBytes = 0
	s.mu.Unlock()

	var written int64
	s.scan(s.mu.RLocker(), cw.add, func() bool {
		cw.previous = 0 // The node ID may be reused while the lock is released.
		_, err = w.Write(cw.frames)
		written += int64(len(cw.frames))
		cw.frames = cw.frames[:0]
		return err == nil
	})
	if err != nil {
		return err
	}
	cw.endFrame()
	cw.pinned = cw.checkpoint.pinned
	if _, err := w.Write(appendSummary(cw.frames, cw.summary, written+int64(len(cw.frames)))); err != nil {
		return err
	}
	return s.syncFile()
}

// checkpointWriter encodes nodes as frames of entries.
type checkpointWriter struct {
	store      *Store
	checkpoint *checkpoint
	// frames holds the complete frames that have not been written yet.
	frames []byte
	// entries is the payload of the current frame, and recordBytes is the size of the records that it stands for.
	entries     []byte
	recordBytes int
	// previous is the node of the current frame's last entry, or 0.
	previous nodeID
	summary
}

// add encodes node n, whose ID is id, unless it is a placeholder. The caller holds Store.mu.
func (cw *checkpointWriter) add(id nodeID, n *node) {
	if !n.hasTokens() {
		return
	}
	s := cw.store
	e := entry{localOnly: n.localOnly,
		Hash:        s.index.borrowHash(id),
		Offset:      n.offset,
		Width:       int(n.width),
		ParentKnown: n.parentKnown()}
	if n.parent != 0 {
		e.Parent = s.index.borrowHash(n.parent)
	}
	if slot := s.byID[n.segment].slot; slot == noSlot {
		e.Packed = s.refOf(n).memory
	} else {
		e.at = n.location
		e.at.segment = uint32(slot)
		cw.checkpoint.pinned.add(slot)
	}
	cw.entries = appendEntry(cw.entries, &e, n.parent != 0 && n.parent == cw.previous)
	cw.previous = id
	cw.numEntries++
	cw.recordBytes += recordSize(&e.Chunk, int(n.size))
	if cw.recordBytes >= recordBlockBytes {
		cw.endFrame()
	}
}

func (cw *checkpointWriter) endFrame() {
	if len(cw.entries) > 0 {
		cw.frames = appendFrame(cw.frames, cw.entries)
		cw.contentSize += int64(1 + sizeWithLength(cw.recordBytes))
		cw.entries = cw.entries[:0]
		cw.recordBytes = 0
		cw.previous = 0
	}
}

// LoadCheckpoint adds the chunks of a snapshot that Recover has found, without reading their token IDs from the file.
// Neither the budget nor the free disk space limits it. Chunks beyond the end of a truncated file count as damaged.
// Like Import, it pauses garbage collection.
func (s *Store) LoadCheckpoint(snapshot string) error {
	if s.opts.Discard {
		return nil
	}
	r, err := openCheckpoint(snapshot)
	if err != nil {
		return err
	}
	defer r.file.Close()
	s.mu.Lock()
	c := s.findCheckpoint(snapshot)
	s.index.nodes.Reserve(r.numEntries)
	s.mu.Unlock()
	if c == nil {
		return errUnknownSnapshot
	}
	for err == nil {
		err = r.next(func(frame []byte) error {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.lastImportAt = time.Now()
			return readEntries(frame, r.pinned, s.loadEntry)
		})
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.notifyAll()
	if s.fragments.enabled {
		s.fragments.rebuildPending = true
		signal(s.rebuildNeeded)
	}
	if err == io.EOF {
		return nil
	}
	return err
}

var errUnknownSnapshot = errors.New("the prefix store no longer has the token IDs of this snapshot")

// findCheckpoint returns the checkpoint of an existing snapshot, or nil. The caller holds Store.mu.
func (s *Store) findCheckpoint(snapshot string) *checkpoint {
	for _, c := range s.checkpoints {
		if c.snapshot == snapshot && !c.deleted {
			return c
		}
	}
	return nil
}

// loadEntry adds the chunk of an entry, unless the store already has it. The caller holds Store.mu for writing.
func (s *Store) loadEntry(e *entry) {
	id, n := s.index.find(e.Hash)
	if !e.replacesTokensOf(n) {
		return
	}
	var at location
	switch {
	case e.Packed != nil:
		at = s.appendTokens(e.Packed)
	case e.fileEnd() <= s.file.recoveredBytes && int(e.at.segment) < len(s.file.slots):
		at = s.adoptTokens(e.at)
	default:
		s.recordDamage()
		return
	}
	if n == nil {
		id, n = s.index.insert(e.Hash)
	}
	likelyParent := cmp.Or(n.parent, s.lastChanged)
	s.setTokens(id, n, &e.Chunk, at)
	n.localOnly = e.localOnly
	n.lastUsedCycle = s.currentCycle
	s.linkOrOrphan(id, n, &e.Chunk, likelyParent)
}

// adoptTokens makes token IDs in a pinned slot live again, and returns their location. inFile.segment is the slot. The
// caller holds Store.mu for writing.
func (s *Store) adoptTokens(inFile location) location {
	slot := &s.file.slots[inFile.segment]
	if slot.segment == nil {
		slot.segment = s.newSegment()
		slot.segment.slot = int(inFile.segment)
	}
	slot.segment.liveBytes += int(inFile.size)
	s.liveBytes += int64(inFile.size)
	inFile.segment = slot.segment.id
	return inFile
}
