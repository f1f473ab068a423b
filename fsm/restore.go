package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"runtime/debug"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// Restore replaces the state with a snapshot's. If it fails, the state stays as it is;
// the error is a *SnapshotError if the snapshot's bytes are at fault. The new registry is
// built separately and compared with the snapshot's digest. Swapping it in is the last
// step, after which nothing can fail. The caller closes the source.
//
// A snapshot older than the state changes nothing, because the state must not go back.
// Such a snapshot took a long time to arrive, over a connection that the leader has given
// up meanwhile, or the leader does not know yet how far this replica is. Raft continues
// after the snapshot's index, and ApplyBatch skips the entries that it then repeats.
func (f *FSM) Restore(source io.ReadCloser) error {
	if f.failure != nil {
		return fmt.Errorf("cannot restore a snapshot into a stopped state machine: %w", f.failure)
	}
	r := newReading(&f.opts)
	if err := r.all(source); err != nil {
		return err
	}
	if r.Index < f.index {
		f.logger.Info("ignored a snapshot that is older than the current state", "index", r.Index, "applied", f.index)
		return nil
	}
	f.mu.Lock()
	f.install(r)
	f.index, f.term = r.Index, r.Term
	f.incoming = nil // no snapshot is taken while there is one
	f.counts.Restores++
	f.mu.Unlock()
	f.applied.Publish(f.index)
	f.logger.Info("snapshot restored", "index", r.Index, "term", r.Term)
	return nil
}

// install makes the state that was read the current one. The caller holds mu.
func (f *FSM) install(r *reading) {
	f.registry.Store(r.reg)
	for _, install := range r.installs {
		install()
	}
}

// Contents is what a snapshot says of itself.
type Contents struct {
	Level       int
	Index, Term uint64
	Digest      registry.Digest
	Keys        uint64
	Size        int64
	State       *registry.State // all but the keys
	Planes      map[uint8]int64 // bytes of each plane's state
}

// Scan reads a snapshot to its end and checks everything but its digest: each section's checksum,
// that none is missing, and that nothing follows. It needs no memory for the keys.
func Scan(source io.Reader) (Contents, error) {
	r := newReading(nil)
	err := r.all(source)
	return r.Contents, err
}

// reading is a snapshot that is being read, from a file or from the steps of a Replace. Its contents are complete once
// it has ended; until then, Size is that of what has been read.
type reading struct {
	Contents
	pending bytes.Buffer // has come, and has not been read
	parts   int          // that have been read: the header, and sections
	ended   bool
	state   []byte // of the state sections, until another one comes

	opts    *Options         // nil to build nothing
	loader  *registry.Loader // made when the state is complete
	planes  []PlaneLoader    // as in opts
	keys    uint64
	holders []uint32 // scratch

	// Once it has ended.
	reg      *registry.Registry
	installs []func() // of the planes
}

func newReading(opts *Options) *reading {
	r := &reading{opts: opts, Contents: Contents{Planes: map[uint8]int64{}}}
	if opts != nil {
		for _, p := range opts.Planes {
			r.planes = append(r.planes, p.Loader())
		}
	}
	return r
}

// all reads a source to its end. It holds one section at a time.
func (r *reading) all(source io.Reader) error {
	for {
		_, err := io.CopyN(&r.pending, source, int64(r.wanted()-r.pending.Len()))
		switch {
		case err != nil && !errors.Is(err, io.EOF):
			return r.fault(err)
		case err != nil || r.ended:
			return r.complete()
		}
		if err := r.advance(); err != nil {
			return err
		}
	}
}

// wanted returns the size of the next part, as far as what is pending shows it.
func (r *reading) wanted() int {
	switch b := r.pending.Bytes(); {
	case r.parts == 0:
		return snapshotHeaderSize
	case len(b) < sectionHeaderSize || sectionLength(b) > maxSection: // which is refused by its header
		return sectionHeaderSize
	default:
		return sectionHeaderSize + int(sectionLength(b))
	}
}

// advance reads all parts that are pending whole.
func (r *reading) advance() error {
	for !r.ended && r.pending.Len() >= r.wanted() {
		part := r.pending.Next(r.wanted())
		if err := r.read(part); err != nil {
			return r.fault(err)
		}
		r.parts++
		r.Size += int64(len(part))
	}
	return nil
}

// complete returns an error if the snapshot has not come to its end, or goes on after it.
func (r *reading) complete() error {
	switch {
	case !r.ended:
		return r.fault(fmt.Errorf("cut off after %d of %d bytes: %w", r.pending.Len(), r.wanted(), io.ErrUnexpectedEOF))
	case r.pending.Len() > 0:
		return r.fault(errors.New("bytes after the end section"))
	}
	return nil
}

// fault adds the position to err.
func (r *reading) fault(err error) error {
	return &SnapshotError{Section: r.parts, Offset: r.Size, Err: err}
}

// read reads the header, or a section.
func (r *reading) read(part []byte) (err error) {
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
	if err := r.section(typ, payload); err != nil {
		return fmt.Errorf("%v section: %w", typ, err)
	}
	return nil
}

func (r *reading) section(typ sectionType, payload []byte) error {
	switch {
	case typ >= sectionIgnorable: // a newer build's, safe to skip
		return nil
	case typ == sectionState && r.State != nil:
		return errors.New("state after keys")
	case typ == sectionState:
		r.state = append(r.state, payload...)
		return nil
	}
	if err := r.endState(); err != nil {
		return fmt.Errorf("state before it: %w", err)
	}
	switch typ {
	case sectionKeys:
		return r.addKeys(payload)
	case sectionPlane:
		return r.addPlane(payload)
	case sectionEnd:
		return r.end(payload)
	}
	return fmt.Errorf("this build does not know %v: use a newer build", typ)
}

// endState is called at each section that is not state.
func (r *reading) endState() (err error) {
	if r.State != nil {
		return nil
	}
	c := codec.Reader{Data: r.state}
	r.State, r.state = readState(&c, r.Level), nil
	if c.Err == nil && r.opts != nil {
		r.loader, err = registry.NewLoader(*r.State, r.opts.Registry)
	}
	return errors.Join(c.Err, err)
}

func (r *reading) addKeys(payload []byte) error {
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

// addPlane reads a plane's number and a part of its state.
func (r *reading) addPlane(payload []byte) error {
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

// end checks by the counts that nothing is missing.
func (r *reading) end(payload []byte) error {
	c := codec.Reader{Data: payload}
	var want uint64
	r.last(&codec.Fields{In: &c}, &want)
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
func (r *reading) finish() (err error) {
	if r.reg, err = r.loader.Finish(); err != nil {
		return err
	}
	built := r.reg.Digest()
	if state := r.State.Digest(); built != state {
		return fmt.Errorf("digest %v of what was loaded, and %v of its state: it contradicts itself", built, state)
	}
	for i, p := range r.opts.Planes {
		own, install, err := r.planes[i].Finish()
		if err != nil {
			return fmt.Errorf("plane %d: %w", p.Number(), err)
		}
		if _, hadSections := r.Planes[p.Number()]; hadSections {
			built = withPlane(built, p.Number(), own)
		}
		r.installs = append(r.installs, install)
	}
	if built != r.Digest {
		return fmt.Errorf("digest %v, want %v", built, r.Digest)
	}
	return nil
}
