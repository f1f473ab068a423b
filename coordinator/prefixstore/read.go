package prefixstore

import (
	"slices"
	"sync"
)

// Lookup returns the offset, length and parent of a chunk, without disk I/O. It returns false if the store lacks the
// chunk's token IDs.
func (s *Store) Lookup(hash []byte) (Info, bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, n := s.index.find(hash)
	if n == nil || !n.hasTokens() {
		return Info{}, false
	}
	info := Info{Offset: n.offset, NumTokens: n.numTokens(), ParentKnown: n.parentKnown()}
	if n.parent != 0 {
		info.Parent = s.index.hash(n.parent)
	}
	return info, true
}

// Needs reports whether a report of a chunk must include the chunk's token IDs in its Raft log entry. When it returns
// false, Needs also extends the chunk's retention, so it is not a read-only query.
//
// Needs returns false only if all of these conditions hold:
//   - The store has the chunk's token IDs and parent.
//   - The chunk was not only learned from an engine (see Learn), so the other replicas have received it too.
//   - The chunk was marked in the last collection cycle that finished marking, or was stored since that cycle began.
//
// After a false result, the store keeps the chunk for 30 collection cycles (omittedGraceCycles) after its last use
// instead of 2 (graceCycles). The extension ends when a cycle finds the chunk in use. A replica that collects the chunk
// before the report is applied can therefore fetch the chunk from this replica.
func (s *Store) Needs(hash []byte) bool {
	needed := func(n *node) bool {
		return n == nil || !n.hasTokens() || !n.parentKnown() || n.localOnly || n.lastUsedCycle < s.lastMarkedCycle
	}
	// The write lock is needed only to extend the retention, so check under the read lock first.
	isNeeded, isRetained := func() (bool, bool) {
		s.mu.RLock()
		defer s.mu.RUnlock()
		_, n := s.index.find(hash)
		return needed(n), n != nil && n.omittedFromReport
	}()
	if isNeeded || isRetained {
		return isNeeded
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	_, n := s.index.find(hash)
	if needed(n) {
		return true
	}
	n.omittedFromReport = true
	return false
}

// AppendPacked appends a chunk's token IDs to dst in the encoding of blend.Pack, and returns the result and the number
// of bytes per token. It may read the file. ok is false if the store lacks the token IDs. Token IDs that cannot be read
// or fail their checksum are dropped from the store, so that Fetch requests them from a peer.
func (s *Store) AppendPacked(dst, hash []byte) (packed []byte, width int, ok bool) {
	r := s.readers.Get().(*reader)
	defer s.readers.Put(r)
	for {
		ref, found := s.findTokens(hash, &r.cursor)
		if !found {
			return dst, 0, false
		}
		if packed, ok = r.read(dst, &ref); ok {
			return packed, ref.width, true
		}
		s.dropIfUnmoved(hash, ref.location)
	}
}

// findTokens returns where the token IDs of a chunk are stored.
func (s *Store) findTokens(hash []byte, cursor *nodeID) (ref tokenRef, found bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, n := s.index.findNear(hash, cursor)
	if n == nil || !n.hasTokens() {
		return tokenRef{}, false
	}
	return s.refOf(n), true
}

// readAheadBytes is how much a reader reads at once when it finds that its reads are sequential.
const readAheadBytes = 8 << 10

// reader speeds up the reading of a prompt's chunks, which are usually adjacent in the index and in the file.
type reader struct {
	cursor nodeID
	// ahead is a copy of the file from aheadOffset on. It may be out of date, which a chunk's checksum reveals.
	ahead       []byte
	aheadOffset int64
	// end is the offset in the file at which the last chunk ended.
	end int64
}

// read is like tokenRef.read.
func (r *reader) read(dst []byte, ref *tokenRef) ([]byte, bool) {
	if ref.memory != nil || ref.size > readAheadBytes/2 {
		return ref.read(dst)
	}
	sequential := ref.fileOffset == r.end
	start := ref.fileOffset - r.aheadOffset
	r.end = ref.fileOffset + int64(ref.size)
	if start < 0 || start+int64(ref.size) > int64(len(r.ahead)) {
		if !sequential {
			return ref.read(dst)
		}
		r.ahead = slices.Grow(r.ahead[:0], readAheadBytes)[:readAheadBytes]
		_, _ = ref.file.ReadAt(r.ahead, ref.fileOffset) // The checksum detects a failure.
		r.aheadOffset = ref.fileOffset
		start = 0
	}
	if packed := r.ahead[start : start+int64(ref.size)]; ref.matchesChecksum(packed) {
		return append(dst, packed...), true
	}
	r.ahead = r.ahead[:0]
	return ref.read(dst)
}

// dropIfUnmoved handles a failed read of a chunk's token IDs from the location at. If the token IDs have since moved,
// been removed, or are in memory, it does nothing. Otherwise the file is damaged: dropIfUnmoved drops the token IDs,
// counts the damage and notifies the watchers. The caller must not hold Store.mu.
func (s *Store) dropIfUnmoved(hash []byte, at location) {
	s.mu.Lock()
	defer s.mu.Unlock()
	id, n := s.index.find(hash)
	if n == nil || !n.hasTokens() || n.location != at || s.byID[at.segment].data != nil {
		return
	}
	s.dropTokens(id, n)
	s.recordDamage()
	s.notify(hash)
}

// recordDamage counts a chunk whose token IDs were lost. The caller holds Store.mu for writing.
func (s *Store) recordDamage() {
	s.counters.damaged++
	s.counters.setCondition(Damaged)
	s.ExpectGaps()
}

// packedBuffers pools the *[]byte buffers into which AppendTokens reads packed token IDs.
var packedBuffers = sync.Pool{New: func() any { return new([]byte) }}

// AppendTokens is like AppendPacked, but appends the decoded token IDs to dst. It returns dst and false if the store
// lacks the chunk's token IDs.
func (s *Store) AppendTokens(dst []uint32, hash []byte) ([]uint32, bool) {
	buffer := packedBuffers.Get().(*[]byte)
	defer packedBuffers.Put(buffer)
	packed, width, ok := s.AppendPacked((*buffer)[:0], hash)
	if !ok {
		return dst, false
	}
	*buffer = packed
	return unpack(dst, packed, width), true
}
