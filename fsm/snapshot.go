package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"runtime"
	"runtime/debug"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// Captured is the state at one index. It can be either written to a snapshot or hashed for a consistency check.
type Captured interface {
	raft.FSMSnapshot
	statecheck.Hasher
	statecheck.Redactor
}

// Snapshot is Capture for raft.
func (f *FSM) Snapshot() (raft.FSMSnapshot, error) { return f.Capture() }

// Capture returns the current state, which remains readable while further entries are applied.
//
// Capture fails if the FSM has stopped, because raft would truncate the log up to an index that was never applied.
// It also fails while a backup is being received, because the part received so far is stored only in the log.
func (f *FSM) Capture() (Captured, error) {
	if f.failure != nil {
		return nil, fmt.Errorf("cannot take a snapshot of a stopped state machine: %w", f.failure)
	}
	if f.incoming != nil {
		return nil, ErrReplacing
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.capture(), nil
}

// snapshot is the state at one index. Raft calls Persist and Release on its snapshot
// goroutine, concurrently with Apply.
type snapshot struct {
	Contents // Contents.Keys counts the keys written so far
	reg      *registry.Snapshot
	planes   []capturedPlane // omits planes that are in their initial state
}

// capturedPlane is a plane's captured state together with the plane's number.
type capturedPlane struct {
	number uint8
	PlaneState
}

// capture returns a point-in-time view of the registry and the planes. The caller must hold f.mu.
func (f *FSM) capture() *snapshot {
	reg := f.Registry()
	s := &snapshot{Level: reg.Level(), Index: f.index, Term: f.term, reg: reg.Snapshot()}
	for _, p := range f.opts.Planes {
		if state := p.Capture(); state != nil {
			s.planes = append(s.planes, capturedPlane{p.Number(), state})
		}
	}
	return s
}

// digest returns the combined digest of the registry and the captured planes.
func (s *snapshot) digest() registry.Digest {
	d := s.reg.Digest()
	for _, p := range s.planes {
		d = chainPlaneDigest(d, p.number, p.Digest())
	}
	return d
}

// keysPerYield is the number of keys, about 0.1 ms of work, after which Persist yields the processor. Otherwise the
// Go scheduler would let Persist run for 10 ms while Apply waits for a processor.
const keysPerYield = 1024

// Persist writes the snapshot and closes the sink, or cancels it and returns an error.
// After an unreported error, raft would trim the log although the snapshot is missing.
func (s *snapshot) Persist(sink raft.SnapshotSink) error {
	err := s.write(sink)
	if err != nil {
		return errors.Join(fmt.Errorf("write snapshot %q: %w", sink.ID(), err), sink.Cancel())
	}
	if err := sink.Close(); err != nil {
		return fmt.Errorf("close snapshot %q: %w", sink.ID(), err)
	}
	return nil
}

// Release frees the memory that the registry and the planes retain for the snapshot. For a large snapshot this is
// tens of megabytes, so Release forces a garbage collection. An idle process would otherwise keep the memory for
// minutes.
func (s *snapshot) Release() {
	s.reg.Release()
	for _, p := range s.planes {
		p.Release()
	}
	if s.Keys >= 1<<20 {
		debug.FreeOSMemory()
	}
}

// write writes the header, the state, the keys shard by shard, the planes, and the end. A panic in
// the registry becomes an error: reading has damaged nothing, and raft goes on with its
// log untrimmed.
func (s *snapshot) write(w io.Writer) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("bug: panic while reading the state: %v\n%s", p, debug.Stack())
		}
	}()
	if _, err := w.Write(s.appendHeader(nil)); err != nil {
		return err
	}
	out := newSectionWriter(w)
	if err := s.writeCompanion(out); err != nil {
		return err
	}
	state := s.reg.State()
	out.write(sectionState, appendState(nil, &state))
	out.flushIfNotEmpty(sectionState)
	for shard := range s.reg.Shards() {
		s.reg.Shard(shard, func(k registry.Key, holders []uint32) {
			s.Keys++
			if s.Keys%keysPerYield == 0 {
				runtime.Gosched()
			}
			out.buf = appendKey(out.buf, k, holders)
			if out.payloadSize() >= targetSectionSize {
				out.flush(sectionKeys)
			}
		})
		out.flushIfNotEmpty(sectionKeys)
		if out.err != nil {
			return out.err
		}
	}
	for _, p := range s.planes {
		for part := range p.Parts() {
			out.write(sectionPlane, part, p.number)
			if out.err != nil {
				return out.err
			}
		}
		out.flushIfNotEmpty(sectionPlane)
	}
	s.Digest = s.digest()
	f := codec.Fields{Out: out.buf}
	s.codeEndSection(&f, &out.sections)
	out.buf = f.Out
	out.flush(sectionEnd)
	return out.err
}

// appendKey appends one item of a keys section: the key, the number of holders, and the holders.
func appendKey(dst []byte, k registry.Key, holders []uint32) []byte {
	dst = binary.LittleEndian.AppendUint64(dst, uint64(k))
	dst = codec.AppendUint(dst, uint64(len(holders)))
	for _, h := range holders {
		dst = codec.AppendUint(dst, uint64(h))
	}
	return dst
}

// The state sections hold a registry.State, which is all of a registry except its index. The state is encoded by
// explicit field lists instead of reflection, so that a corrupt length cannot cause a large allocation.

// stateVersion precedes the encoded state at registry.Level1. At higher levels, the level itself determines the
// fields.
const stateVersion = 3

// appendState appends the encoding of s for the format level s.Level.
func appendState(b []byte, s *registry.State) []byte {
	if s.Level <= registry.Level1 {
		b = codec.AppendUint(b, stateVersion)
	}
	f := codec.Fields{Out: b, Version: max(s.Level, registry.Level1)}
	s.Fields(&f)
	return f.Out
}

// readState decodes a state at the format level given in the snapshot's header. The usual string length limits do
// not apply, because every string that the registry held must be restorable.
func readState(c *codec.Reader, level int) *registry.State {
	if level == registry.Level1 {
		if version := c.Uint(); c.Err == nil && version != stateVersion {
			c.Fail("state version %d, this build reads version %d", version, stateVersion)
		}
	}
	s := &registry.State{Level: level}
	s.Fields(&codec.Fields{In: c, Version: level, Longest: math.MaxInt32})
	c.End()
	return s
}
