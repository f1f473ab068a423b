package directory

import (
	"errors"
	"fmt"
	"math"
	"slices"
)

// PinState is the replicated state of the pin objects, as snapshots store it.
type PinState struct {
	Level5   bool          // a pin entry of format level 5 has been applied; Chunks then omits the chunks of leases
	Revision uint64        // number of history records that were ever added
	History  []PinRecord   // oldest first; the last record has Revision
	Uploads  []PinUpload   // pending uploads, oldest first
	Scopes   []*PinScope   // the scopes that Objects and Chunks point to, in order of first use by an object
	Objects  []PinObject   // in order of creation
	Chunks   []PinnedChunk // in the order in which they were first pinned
}

// capture returns a read-only copy of the table without its indexes.
func (t *pinTable) capture() pinTable {
	return pinTable{
		objects: t.objects.capture(),
		chunks:  t.chunks.capture(),
		history: pinHistory{revision: t.history.revision, records: t.history.records},
		uploads: t.uploads,
		level5:  t.level5,
	}
}

// isInitial reports whether the table has never applied a request and has no pending upload.
func (t *pinTable) isInitial() bool {
	return t.history.revision == 0 && len(t.uploads) == 0 && !t.level5
}

// export returns the table's replicated state in the form that snapshots store.
func (t *pinTable) export() PinState {
	s := PinState{
		Level5:   t.level5,
		Revision: t.history.revision,
		History:  t.history.records,
		Uploads:  t.uploads,
		Objects:  t.objects.toSlice(),
		Chunks:   t.chunks.toSlice(),
	}
	seen := map[*PinScope]bool{}
	for o := range t.objects.each() {
		if !seen[o.Scope] {
			seen[o.Scope] = true
			s.Scopes = append(s.Scopes, o.Scope)
		}
	}
	return s
}

// load fills an empty table from a snapshot, and checks that the parts of the snapshot agree with each other.
func (t *pinTable) load(s *PinState) error {
	t.init()
	t.level5 = s.Level5
	if err := t.loadHistoryAndUploads(s); err != nil {
		return err
	}
	if err := t.loadChunkOrder(s); err != nil {
		return err
	}
	if err := t.loadObjects(s); err != nil {
		return err
	}
	return t.loadLeasedBytes(s)
}

func (t *pinTable) loadHistoryAndUploads(s *PinState) error {
	if len(s.History) > MaxPinHistory || uint64(len(s.History)) > s.Revision || len(s.Uploads) > MaxPinUploads {
		return fmt.Errorf("%d pin records and %d uploads at revision %d", len(s.History), len(s.Uploads), s.Revision)
	}
	t.history.revision = s.Revision - uint64(len(s.History))
	for _, r := range s.History {
		t.history.add(r.Key, r.Status)
	}
	for _, u := range s.Uploads {
		u.Data = slices.Clone(u.Data) // later parts are appended in place
		t.uploads = append(t.uploads, u)
	}

	return nil
}

// loadChunkOrder adds the pinned chunks with all counters at zero. It precedes loadObjects, which sets the counters, so
// that the chunks keep the order in which they were first pinned.
func (t *pinTable) loadChunkOrder(s *PinState) error {
	err := t.chunks.load("pinned chunk", s.Chunks, MaxPins, func(c *PinnedChunk) chunkRef {
		return chunkRef{scope: c.Scope, hash: c.Hash}
	})
	if err != nil {
		return err
	}
	for c := range t.chunks.each() {
		*c = PinnedChunk{Scope: c.Scope, Hash: c.Hash}
		t.numKeys += c.Scope.keysPerChunk()
	}
	return nil
}

// loadObjects adds the pin objects. They must use exactly the scopes that the snapshot lists, and no other chunks.
func (t *pinTable) loadObjects(s *PinState) error {
	var scopes []*PinScope // in order of first use
	for _, o := range s.Objects {
		shared := t.sharedScope(*o.Scope)
		if shared == nil {
			scopes = append(scopes, o.Scope)
		}
		owner := pinOwner{scope: o.Scope, prompt: o.Prompt}
		duplicate := t.holderOfID(o.Scope.Salt, o.ID) != nil || t.unnamedObject(owner, o.Kind) != nil
		duplicateScope := shared != nil && shared != o.Scope
		_, isRevisionTaken := t.counted[o.Created]
		impossibleRevision := o.Created == 0 || o.Created > min(s.Revision, math.MaxInt64) ||
			o.Kind == PinCounted && isRevisionTaken
		if duplicate || duplicateScope || impossibleRevision {
			return fmt.Errorf("pin %q has a duplicate ID, prompt or scope, or an impossible revision", o.ID)
		}
		if !t.hasValidWeights(&o) {
			return fmt.Errorf("the weights of pin %q do not match its chunks", o.ID)
		}
		t.put(o)
	}
	if !slices.Equal(scopes, s.Scopes) || t.chunks.len() != len(s.Chunks) {
		return errors.New("the pin objects do not match the list of scopes or the list of pinned chunks")
	}
	return nil
}

// loadLeasedBytes restores the size of each leased chunk, and checks that an object accounts for every chunk.
func (t *pinTable) loadLeasedBytes(s *PinState) error {
	for _, saved := range s.Chunks {
		c := t.chunks.edit(chunkRef{scope: saved.Scope, hash: saved.Hash})
		unreferenced := c.leases == 0 && c.pins == 0
		bytesWithoutLease := c.leases == 0 && saved.LeasedBytes != 0
		if unreferenced || bytesWithoutLease {
			return fmt.Errorf("no pin object accounts for pinned chunk %x", saved.Hash)
		}
		t.setLeasedBytes(c, saved.LeasedBytes)
	}
	return nil
}
