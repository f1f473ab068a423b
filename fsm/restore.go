package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"runtime/debug"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// Restore replaces the state with a snapshot's. If it fails, the state stays as it is;
// the error is a *SnapshotError if the snapshot's bytes are at fault. The new registry is
// built separately and compared with the snapshot's digest. Swapping it in is the last
// step, after which nothing can fail. The caller closes the source.
//
// A snapshot older than the state changes nothing, because the applied index must never decrease. Such a snapshot
// can arrive late over a connection that the leader has abandoned, or from a leader that does not yet know this
// replica's progress. Raft continues after the snapshot's index, and ApplyBatch skips the entries that it then
// repeats. Only the repair of a diverged replica goes back to an older state.
func (f *FSM) Restore(source io.ReadCloser) error {
	if f.failure != nil {
		return fmt.Errorf("cannot restore a snapshot into a stopped state machine: %w", f.failure)
	}
	r := newSnapshotReader(&f.opts)
	r.localDir = readLocally(source)
	if err := r.readAll(source); err != nil {
		_ = r.companionLoad.Wait() // The first error is enough.
		return err
	}
	if _, repair := source.(statecheck.Replacement); r.Index < f.index && !repair {
		f.logger.Info("ignored a snapshot that is older than the current state", "index", r.Index, "applied", f.index)
		return nil
	}
	f.mu.Lock()
	f.install(r)
	f.index, f.term = r.Index, r.Term
	f.incoming = nil // snapshots are never taken while a backup is being received
	f.counts.Restores++
	f.mu.Unlock()
	f.applied.Publish(f.index)
	f.logger.Info("snapshot restored", "index", r.Index, "term", r.Term)
	return nil
}

// install makes the state that r has loaded the current state. The caller must hold f.mu.
func (f *FSM) install(r *snapshotReader) {
	f.registry.Store(r.reg)
	for _, install := range r.installs {
		install()
	}
}

// Contents summarizes a snapshot.
type Contents struct {
	Level       int    // format level
	Index, Term uint64 // log index and term of the last entry included
	Digest      registry.Digest
	Keys        uint64          // number of distinct keys in the registry's index
	Size        int64           // size of the snapshot in bytes
	State       *registry.State // the registry's state without its keys
	Planes      map[uint8]int64 // plane number -> size of the plane's state in bytes
}

// Scan reads a snapshot to its end and checks everything but its digest: each section's checksum,
// that none is missing, and that nothing follows. It needs no memory for the keys.
func Scan(source io.Reader) (Contents, error) {
	r := newSnapshotReader(nil)
	err := r.readAll(source)
	return r.Contents, err
}

// snapshotReader incrementally decodes a snapshot from a file or from the steps of a Replace. A part is the header
// or one section. Contents is complete only after the end section. Until then, Size counts the bytes decoded so
// far.
type snapshotReader struct {
	Contents
	pending bytes.Buffer // bytes received but not yet decoded
	parts   int          // number of parts decoded
	ended   bool         // true after the end section
	state   []byte       // payloads of the state sections, buffered until another section type follows

	opts    *Options         // nil if the snapshot is only validated, not loaded
	loader  *registry.Loader // created after the last state section
	planes  []PlaneLoader    // parallel to opts.Planes
	keys    uint64           // number of keys loaded
	holders []uint32         // reused buffer for the holders of one key

	localDir      string // the directory of a local snapshot with a companion file, or ""
	companionLoad errgroup.Group

	// Set after the end section.
	reg      *registry.Registry
	installs []func() // the install function of each plane
}

// newSnapshotReader returns a reader that loads a new state with opts. If opts is nil, the reader only validates.
func newSnapshotReader(opts *Options) *snapshotReader {
	r := &snapshotReader{opts: opts, Planes: map[uint8]int64{}}
	if opts != nil {
		for _, p := range opts.Planes {
			r.planes = append(r.planes, p.Loader())
		}
	}
	return r
}

// readAll decodes a whole snapshot from source. It buffers one section at a time.
func (r *snapshotReader) readAll(source io.Reader) error {
	for {
		_, err := io.CopyN(&r.pending, source, int64(r.nextPartSize()-r.pending.Len()))
		switch {
		case err != nil && !errors.Is(err, io.EOF):
			return r.wrapError(err)
		case err != nil || r.ended:
			return r.checkComplete()
		}
		if err := r.readBuffered(); err != nil {
			return err
		}
	}
}

// nextPartSize returns the number of bytes needed to decode the next part. Until a section's header is buffered,
// that is the size of the header.
func (r *snapshotReader) nextPartSize() int {
	switch b := r.pending.Bytes(); {
	case r.parts == 0:
		return snapshotHeaderSize
	case len(b) < sectionHeaderSize || sectionLength(b) > maxSection: // openSection rejects an oversized one
		return sectionHeaderSize
	default:
		return sectionHeaderSize + int(sectionLength(b))
	}
}

// readBuffered decodes all parts that are completely buffered in r.pending.
func (r *snapshotReader) readBuffered() error {
	for !r.ended && r.pending.Len() >= r.nextPartSize() {
		part := r.pending.Next(r.nextPartSize())
		if err := r.readPart(part); err != nil {
			return r.wrapError(err)
		}
		r.parts++
		r.Size += int64(len(part))
	}
	return nil
}

// checkComplete returns an error if the snapshot is truncated or has data after its end section.
func (r *snapshotReader) checkComplete() error {
	switch {
	case !r.ended:
		return r.wrapError(fmt.Errorf("cut off after %d of %d bytes: %w",
			r.pending.Len(), r.nextPartSize(), io.ErrUnexpectedEOF))
	case r.pending.Len() > 0:
		return r.wrapError(errors.New("bytes after the end section"))
	}
	return nil
}

// wrapError returns err as a *SnapshotError with the current section number and offset.
func (r *snapshotReader) wrapError(err error) error {
	return &SnapshotError{Section: r.parts, Offset: r.Size, Err: err}
}

// readPart verifies and decodes the snapshot header or one section. It converts a panic to an error.
func (r *snapshotReader) readPart(part []byte) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("bug: panic while restoring: %v\n%s", p, debug.Stack())
		}
	}()
	if r.parts == 0 {
		return r.readHeader(part)
	}
	typ, payload, err := openSection(part)
	if err != nil {
		return err
	}
	if err := r.readSection(typ, payload); err != nil {
		return fmt.Errorf("%v section: %w", typ, err)
	}
	return nil
}

// readSection decodes the payload of a section whose checksum has been verified.
func (r *snapshotReader) readSection(typ sectionType, payload []byte) error {
	switch {
	case typ == sectionCompanion:
		return r.startCompanionLoad(payload)
	case typ >= sectionIgnorable: // an optional section from a newer build
		return nil
	case typ == sectionState && r.State != nil:
		return errors.New("state after keys")
	case typ == sectionState:
		r.state = append(r.state, payload...)
		return nil
	}
	if err := r.finishState(); err != nil {
		return fmt.Errorf("state before it: %w", err)
	}
	switch typ {
	case sectionKeys:
		return r.addKeys(payload)
	case sectionPlane:
		return r.addPlane(payload)
	case sectionEnd:
		return r.readEndSection(payload)
	}
	return fmt.Errorf("this build does not know %v: use a newer build", typ)
}

// finishState decodes the buffered state sections and creates the registry loader. Only the first call has an
// effect.
func (r *snapshotReader) finishState() (err error) {
	if r.State != nil {
		return nil
	}
	c := codec.Reader{Data: r.state}
	r.State = readState(&c, r.Level)
	r.state = nil
	if c.Err == nil && r.opts != nil {
		r.loader, err = registry.NewLoader(*r.State, r.opts.Registry)
	}
	return errors.Join(c.Err, err)
}

// addKeys loads the keys and holders of a keys section into the new registry.
func (r *snapshotReader) addKeys(payload []byte) error {
	if r.opts == nil {
		return nil
	}
	c := codec.Reader{Data: payload}
	for c.Left() > 0 {
		k := registry.Key(c.Fixed64())
		r.holders = r.holders[:0]
		for range c.Count("holders", 1) {
			r.holders = append(r.holders, c.Uint32("holder"))
		}
		if c.Err != nil {
			return c.Err
		}
		if err := r.loader.Add(k, r.holders); err != nil {
			return fmt.Errorf("before byte %d: %w", c.Off, err)
		}
		r.keys++
	}
	return nil
}

// addPlane passes the payload of a plane section to the loader of the plane that its first byte identifies.
func (r *snapshotReader) addPlane(payload []byte) error {
	if len(payload) == 0 {
		return errors.New("no plane")
	}
	r.Planes[payload[0]] += int64(len(payload) - 1)
	if r.opts == nil {
		return nil
	}
	if i := planeIndex(r.opts.Planes, payload[0]); i >= 0 {
		return r.planes[i].Add(payload[1:])
	}
	return fmt.Errorf("this build does not know plane %d: use a newer build", payload[0])
}

// readEndSection verifies the section and key counts and, if a state is being loaded, finishes it.
func (r *snapshotReader) readEndSection(payload []byte) error {
	c := codec.Reader{Data: payload}
	var want uint64
	r.codeEndSection(&codec.Fields{In: &c}, &want)
	c.End()
	switch sections := uint64(r.parts - 1); {
	case c.Err != nil:
		return c.Err
	case want != sections:
		return fmt.Errorf("%d sections, want %d", sections, want)
	case r.opts != nil && r.Keys != r.keys:
		return fmt.Errorf("%d keys, want %d", r.keys, r.Keys)
	}
	r.ended = true
	if r.opts == nil {
		return nil
	}
	return r.finish()
}

// finish builds the state, and compares its digest with the snapshot's.
func (r *snapshotReader) finish() (err error) {
	if err := r.companionLoad.Wait(); err != nil {
		return err
	}
	if r.reg, err = r.loader.Finish(); err != nil {
		return err
	}
	built := r.reg.Digest()
	if state := r.State.Digest(); built != state {
		return fmt.Errorf("digest %v of what was loaded, and %v of its state: it contradicts itself", built, state)
	}
	for i, p := range r.opts.Planes {
		planeDigest, install, err := r.planes[i].Finish()
		if err != nil {
			return fmt.Errorf("plane %d: %w", p.Number(), err)
		}
		if _, hadSections := r.Planes[p.Number()]; hadSections {
			built = chainPlaneDigest(built, p.Number(), planeDigest)
		}
		r.installs = append(r.installs, install)
	}
	if built != r.Digest && r.formerDigest() != r.Digest {
		return fmt.Errorf("digest %v, want %v", built, r.Digest)
	}
	return nil
}

// formerDigest returns the digest that releases up to 0.15 have stored for the state that finish has built.
func (r *snapshotReader) formerDigest() registry.Digest {
	d := r.reg.Digest()
	for i, p := range r.opts.Planes {
		if _, hadSections := r.Planes[p.Number()]; hadSections {
			d = chainPlaneDigest(d, p.Number(), r.planes[i].FormerDigest())
		}
	}
	return d
}
