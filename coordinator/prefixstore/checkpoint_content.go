package prefixstore

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"sync"
)

// errErased ends the transfer of a snapshot whose token IDs Wipe may have overwritten.
var errErased = errors.New("token IDs were erased while the snapshot was being read; try again")

// OpenContent implements companion.Store. It returns the chunks of a snapshot's checkpoint as snapshot blocks of
// records. The size is known in advance, so a chunk that has been lost to damage becomes an invalid record of the same
// size, which readers skip.
func (s *Store) OpenContent(snapshot string) (io.ReadCloser, int64, error) {
	if s.opts.Discard {
		return io.NopCloser(new(bytes.Reader)), 0, nil
	}
	frames, err := openCheckpoint(snapshot)
	if err != nil {
		return nil, 0, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.findCheckpoint(snapshot)
	if c == nil {
		return nil, 0, errors.Join(fmt.Errorf("%w: %w", errUnknownSnapshot, fs.ErrNotExist), frames.file.Close())
	}
	c.readers++
	r := &contentReader{store: s, checkpoint: c, frames: frames, file: new(bytes.Reader)}
	if s.file.handle != nil {
		r.file = s.file.handle
	}
	return r, frames.contentSize, nil
}

// contentReader turns each frame of a checkpoint into a snapshot block.
type contentReader struct {
	exporter
	checkpoint *checkpoint
	frames     *checkpointReader
	file       io.ReaderAt
	// encoded is the last block with its header, and unread is the part of it that Read has yet to return.
	encoded, unread []byte
	closeOnce       sync.Once
}

func (r *contentReader) Read(p []byte) (int, error) {
	if len(r.unread) == 0 {
		r.block = r.block[:0]
		err := r.frames.next(func(frame []byte) error { return readEntries(frame, r.frames.pinned, r.addEntry) })
		if err != nil {
			return 0, err
		}
		r.flush(r.replaceDamaged)
		if err := r.checkValid(); err != nil {
			return 0, err
		}
		r.encoded = appendBytes(append(r.encoded[:0], BlockKind), r.block)
		r.unread = r.encoded
	}
	n := copy(p, r.unread)
	r.unread = r.unread[n:]
	return n, nil
}

// checkValid returns an error if reads from the file may have failed for another reason than damage. The transfer must
// then fail, because it would lack token IDs.
func (r *contentReader) checkValid() error {
	select {
	case <-r.store.closing:
		return fs.ErrClosed
	default:
	}
	r.store.mu.RLock()
	defer r.store.mu.RUnlock()
	if r.checkpoint.revoked {
		return errErased
	}
	return nil
}

func (r *contentReader) addEntry(e *entry) {
	if e.Packed != nil {
		r.block = appendRecord(r.block, &e.Chunk)
		return
	}
	ref := tokenRef{location: e.at, width: e.Width, file: r.file, fileOffset: e.fileEnd() - int64(e.at.size)}
	r.batch = append(r.batch, exportedChunk{e.Chunk, ref})
}

// replaceDamaged appends the record of a chunk whose token IDs are damaged in the checkpoint's slot. The store may have
// fetched them again. If it still refers to the same slot, the lookup makes it notice the damage.
func (r *contentReader) replaceDamaged(c *exportedChunk) {
	c.Packed, _, _ = r.store.AppendPacked(nil, c.Hash)
	if len(c.Packed) != int(c.ref.size) ||
		!c.ref.matchesChecksum(c.Packed) {
		c.Packed = make([]byte, c.ref.size)
		c.Width = 0
	}
	r.block = appendRecord(r.block, &c.Chunk)
}

func (r *contentReader) Close() (err error) {
	r.closeOnce.Do(func() {
		err = r.frames.file.Close()
		r.store.mu.Lock()
		defer r.store.mu.Unlock()
		r.checkpoint.readers--
		r.store.dropUnusedCheckpoints()
	})
	return err
}
