package prefixstore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Garbage collection only forgets token IDs: their bytes stay in the file until the slot is reused. Erasing them takes
// three steps, because existing snapshots must stay intact until a newer one can replace them:
//
//  1. Erase removes the unused chunks and finds the dead bytes.
//  2. The caller takes a new snapshot, and deletes all others.
//  3. Wipe overwrites the dead bytes with zeros.
//
// Live bytes are neither moved nor changed, so erasure needs no free disk space, and a crash loses nothing.

// eraseSettleTime is the pause between the two marking passes of Erase. It lets reports take effect whose token IDs are
// already stored, or were omitted because they are (see Store.Needs).
const eraseSettleTime = 2 * time.Second

var (
	errOldSnapshot = errors.New("cannot erase token IDs that an older snapshot refers to")
	errNotWritable = errors.New("cannot erase token IDs while the data directory is not open")
)

// span is a range of bytes in a segment.
type span struct{ start, end uint32 }

// Erase removes every chunk that inUse does not yield and that has no descendant in use, regardless of retention
// periods. Chunks that are stored during the call stay. No snapshot that begins after Erase has returned nil contains
// the removed token IDs or refers to them, and Wipe can then remove them from the file.
//
// Erase takes at least 2 seconds, and iterates over inUse twice. It waits while a snapshot is being imported, and
// for importGrace after an import that was abandoned.
func (s *Store) Erase(ctx context.Context, inUse iter.Seq[[]byte]) error {
	return s.erase(ctx, inUse, func(*node, uint32) bool { return false })
}

// EraseUnlessOmitted is like Erase, but keeps the chunks that a queued report may need (see Store.Needs).
func (s *Store) EraseUnlessOmitted(ctx context.Context, inUse iter.Seq[[]byte]) error {
	return s.erase(ctx, inUse, (*node).awaitsReport)
}

func (s *Store) erase(ctx context.Context, inUse iter.Seq[[]byte], keep func(n *node, idleCycles uint32) bool) error {
	if err := s.beginCollecting(ctx); err != nil {
		return err
	}
	defer s.endCollecting()
	for passes := 0; ; {
		s.mu.RLock()
		importing := s.isImporting()
		s.mu.RUnlock()
		if importing {
			passes = 0
		} else {
			if err := s.mark(ctx, inUse); err != nil {
				return err
			}
			passes++
			if passes == 2 {
				break
			}
		}
		if !backoff.Sleep(ctx, eraseSettleTime) {
			return ctx.Err()
		}
	}
	// An import that starts now is safe, because it restarts the retention period of each of its chunks.
	s.sweep(ctx, func(n *node, idleCycles uint32) bool { return idleCycles >= 2 && !keep(n, idleCycles) })

	s.mu.Lock()
	if _, _, stale := s.fragments.totals(); stale > 0 {
		s.fragments.rebuildPending = true
	}
	s.mu.Unlock()
	s.refreshFragments(ctx)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	s.recordDeadBytes(s.findDeadBytes())
	return nil
}

// Scrub is like Erase, but removes no chunk. It covers the token IDs that garbage collection has already removed.
func (s *Store) Scrub(ctx context.Context) error {
	if err := s.beginCollecting(ctx); err != nil {
		return err
	}
	defer s.endCollecting()
	s.recordDeadBytes(s.findDeadBytes())
	return ctx.Err()
}

// findDeadBytes returns the ranges of each segment that no node refers to. Dead bytes never become live again, so the
// result stays valid. The caller holds collecting, which keeps chunks from moving.
func (s *Store) findDeadBytes() map[*segment][]span {
	ends := map[*segment]uint32{} // Bytes that are appended during the scan are not examined.
	s.mu.RLock()
	for _, seg := range s.byID {
		if seg != nil && seg.data == nil {
			ends[seg] = segmentSize
		} else if seg != nil {
			ends[seg] = uint32(len(seg.data))
		}
	}
	s.mu.RUnlock()
	live := map[*segment][]span{}
	s.scan(s.mu.RLocker(), func(_ nodeID, n *node) {
		if !n.hasTokens() {
			return
		}
		seg := s.byID[n.segment]
		if spans := live[seg]; len(spans) > 0 && spans[len(spans)-1].end == n.position {
			spans[len(spans)-1].end += n.size
		} else {
			live[seg] = append(spans, span{n.position, n.position + n.size})
		}
	}, nil)

	dead := map[*segment][]span{}
	for seg, end := range ends {
		slices.SortFunc(live[seg], func(a, b span) int { return cmp.Compare(a.start, b.start) })
		var position uint32
		for _, used := range append(live[seg], span{end, end}) {
			if gapEnd := min(used.start, end); position < gapEnd {
				dead[seg] = append(dead[seg], span{position, gapEnd})
			}
			position = max(position, used.end)
		}
	}
	return dead
}

// recordDeadBytes clears dead bytes in memory, and leaves those in the file for Wipe, along with all slots that have no
// segment. It completes an erasure.
func (s *Store) recordDeadBytes(dead map[*segment][]span) {
	s.lockFile() // No segment is on its way to the file.
	defer s.unlockFile()
	for seg, spans := range dead {
		s.mu.Lock()
		if s.isAllocated(seg) && seg.data != nil {
			seg.data = slices.Clone(seg.data) // Readers use the old bytes without the lock.
			for _, r := range spans {
				clear(seg.data[r.start:r.end])
			}
		}
		if s.isAllocated(seg) && seg.slot != noSlot {
			s.file.slots[seg.slot].toWipe = spans
		}
		s.mu.Unlock()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := range s.file.slots {
		if slot := &s.file.slots[i]; slot.segment == nil {
			slot.toWipe = []span{{0, segmentSize}}
		}
	}
	s.erasures++
}

// Wipe overwrites the dead bytes that Erase or Scrub has found with zeros, and syncs the file. It fails while a
// checkpoint from before that call still has a snapshot. It aborts the transfers of such snapshots that were deleted.
func (s *Store) Wipe(ctx context.Context) error {
	if s.opts.Path == "" {
		return nil
	}
	if err := s.beginCollecting(ctx); err != nil { // Erase would add bytes that newer snapshots refer to.
		return err
	}
	defer s.endCollecting()
	s.Prune()
	if err := s.revokeOldCheckpoints(); err != nil {
		return err
	}
	buffers := make([]byte, 2*segmentSize)
	done := false
	for slot := 0; !done; slot++ {
		var err error
		if done, err = s.wipeSlot(slot, buffers[:segmentSize], buffers[segmentSize:]); err != nil {
			return fmt.Errorf("erase token IDs from the prefix store: %w", err)
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
	return s.syncFile()
}

// revokeOldCheckpoints unpins the slots of deleted snapshots from before the last erasure, even if they have readers.
// It fails if such a snapshot has not been deleted.
func (s *Store) revokeOldCheckpoints() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.checkpoints {
		if c.erasures < s.erasures && !c.deleted {
			return fmt.Errorf("%w: %s", errOldSnapshot, c.snapshot)
		}
	}
	for _, c := range s.checkpoints {
		c.revoked = c.erasures < s.erasures
	}
	s.dropUnusedCheckpoints()
	return nil
}

// wipeSlot overwrites the dead bytes of one slot, unless they are already zero. done is true if the slot is beyond the
// end of the file. scratch and zeros each have the size of a segment.
func (s *Store) wipeSlot(slot int, scratch, zeros []byte) (done bool, err error) {
	s.lockFile()
	defer s.unlockFile()
	f := &s.file
	if !f.writable {
		return false, errNotWritable
	}
	if slot >= len(f.slots) || f.handle == nil {
		return true, nil
	}
	s.mu.RLock()
	spans := f.slots[slot].toWipe
	s.mu.RUnlock()
	for _, r := range spans {
		offset := slotOffset(slot) + int64(r.start)
		n, err := f.handle.ReadAt(scratch[:r.end-r.start], offset)
		if err != nil && err != io.EOF {
			return false, err
		}
		if !bytes.Equal(scratch[:n], zeros[:n]) {
			if _, err := f.handle.WriteAt(zeros[:n], offset); err != nil {
				return false, err
			}
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	f.slots[slot].toWipe = nil
	return false, nil
}
