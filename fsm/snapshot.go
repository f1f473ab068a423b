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

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// Snapshot captures the current state; Persist writes it while entries go on. A stopped
// FSM returns an error: raft would trim the log up to an index that the state has not
// reached. So it does while a backup replaces the state, of which only the log has the beginning.
func (f *FSM) Snapshot() (raft.FSMSnapshot, error) {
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
// goroutine, beside Apply.
type snapshot struct {
	Contents // Keys are those written so far
	reg      *registry.Snapshot
	planes   []capturedPlane // those that have a state
}

type capturedPlane struct {
	number uint8
	PlaneState
}

// capture is called with mu held.
func (f *FSM) capture() *snapshot {
	reg := f.Registry()
	s := &snapshot{Contents: Contents{Level: reg.Level(), Index: f.index, Term: f.term}, reg: reg.Snapshot()}
	for _, p := range f.opts.Planes {
		if state := p.Capture(); state != nil {
			s.planes = append(s.planes, capturedPlane{p.Number(), state})
		}
	}
	return s
}

// digest returns that of the whole state. Without planes it is the registry's.
func (s *snapshot) digest() registry.Digest {
	d := s.reg.Digest()
	for _, p := range s.planes {
		d = withPlane(d, p.number, p.Digest())
	}
	return d
}

// yieldAfter is after how many keys Persist gives way, some 0.1 ms: Go would let it run for 10 ms while
// an entry waits for a processor.
const yieldAfter = 1024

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

// Release frees what the registry and the planes keep for the snapshot. With many keys, these are tens of
// megabytes, which the collector would find minutes later if nothing else happens.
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
	state := s.reg.State()
	out.write(sectionState, appendState(nil, &state))
	out.end(sectionState)
	for shard := range s.reg.Shards() {
		s.reg.Shard(shard, func(k registry.Key, holders []uint32) {
			if s.Keys++; s.Keys%yieldAfter == 0 {
				runtime.Gosched()
			}
			out.buf = appendKey(out.buf, k, holders)
			if out.size() >= cutSection {
				out.flush(sectionKeys)
			}
		})
		if out.end(sectionKeys); out.err != nil {
			return out.err
		}
	}
	for _, p := range s.planes {
		for part := range p.Parts() {
			if out.write(sectionPlane, part, p.number); out.err != nil {
				return out.err
			}
		}
		out.end(sectionPlane)
	}
	s.Digest = s.digest()
	f := codec.Fields{Out: out.buf}
	s.last(&f, &out.sections)
	out.buf = f.Out
	out.flush(sectionEnd)
	return out.err
}

func appendKey(dst []byte, k registry.Key, holders []uint32) []byte {
	dst = binary.LittleEndian.AppendUint64(dst, uint64(k))
	dst = codec.AppendUint(dst, uint64(len(holders)))
	for _, h := range holders {
		dst = codec.AppendUint(dst, uint64(h))
	}
	return dst
}

// The state sections have registry.State, which is everything in a registry except its index, by the list of its
// fields and not by reflection: a reader must not allocate according to a damaged length (DESIGN.md, D4).

// stateVersion is in front of a state of registry.Level1. The level says which fields the others have.
const stateVersion = 3

func appendState(b []byte, s *registry.State) []byte {
	if s.Level <= registry.Level1 {
		b = codec.AppendUint(b, stateVersion)
	}
	f := codec.Fields{Out: b, Version: max(s.Level, registry.Level1)}
	s.Fields(&f)
	return f.Out
}

// readState reads a state of the level in the snapshot's header. Strings have no length limit of their own here:
// everything that the registry held must come back.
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
