package fsm

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// A backup replaces the state of a running cluster through the log, in steps. Each replica
// builds the new state beside the current one, and all change over at the same entry.
// cluster/DESIGN.md says why raft's own Restore is not used.

// ErrReplacing is why there is no snapshot while a backup is being read.
var ErrReplacing = errors.New("a backup is replacing the state: a snapshot can be taken afterwards")

// MaxReplaceData is how many bytes of a backup fit into one step.
const MaxReplaceData = MaxEntry - 1024

// Replace is a step of replacing the state with a backup's. Its result is an error if the
// backup cannot be used; then the state stays as it is. The same step once more changes nothing.
type Replace struct {
	ID     [16]byte // random; names the attempt
	Step   ReplaceStep
	At     registry.Micros
	Offset uint64 // of Data in the snapshot that the backup has
	Data   []byte
}

// ReplaceStep is what a step does.
type ReplaceStep uint8

const (
	ReplaceBegin  ReplaceStep = 1
	ReplaceData   ReplaceStep = 2
	ReplaceFinish ReplaceStep = 3 // everything was sent: the state changes over
	ReplaceAbort  ReplaceStep = 4
	// ReplaceDoubt is for a cluster that has begun with a backup: only now it can have a log.
	ReplaceDoubt ReplaceStep = 5
)

// fields end with the data, which has no length of its own.
func (r *Replace) fields(f *codec.Fields) {
	f.Array16(&r.ID)
	f.Byte((*uint8)(&r.Step))
	codec.Ints(f, &r.At)
	f.Uint(&r.Offset)
	if f.In == nil {
		f.Out = append(f.Out, r.Data...)
		return
	}
	if f.In.Err == nil && (r.Step < ReplaceBegin || r.Step > ReplaceDoubt) {
		f.In.FailNewer("step %d, this build knows 1 to %d", r.Step, ReplaceDoubt)
	}
	r.Data = bytes.Clone(f.In.Bytes(f.In.Left()))
}

// EncodeReplace returns the entry of a step.
func EncodeReplace(r Replace) []byte { return encode(TypeReplace, r, (*Replace).fields) }

// incoming is a backup of which the log has the beginning.
type incoming struct {
	id [16]byte
	*reading
}

func (in *incoming) received() uint64 { return uint64(in.Size) + uint64(in.pending.Len()) }

// Replacing returns the attempt to replace the state that is under way, and how many bytes of
// the backup there are so far.
func (f *FSM) Replacing() (id [16]byte, received uint64, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.incoming == nil {
		return id, 0, false
	}
	return f.incoming.id, f.incoming.received(), true
}

// Replaced returns how often a backup has replaced the state since this process started.
func (f *FSM) Replaced() uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.replacings
}

// AbortReplace forgets the attempt to replace the state. It is for a log that ends with it.
func (f *FSM) AbortReplace() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.incoming = nil
}

// replace applies a step. What it does depends on f.incoming and the step alone, which are the
// same at every replica.
func (f *FSM) replace(r Replace) any {
	in := f.incoming
	mine := in != nil && in.id == r.ID
	done := PlaneResult{}
	switch {
	case r.Step == ReplaceDoubt:
		f.markAllLossy(r.At)
		return done
	case r.Step == ReplaceAbort:
		if mine {
			f.incoming = nil
		}
		return done
	case r.Step == ReplaceBegin && in == nil:
		f.incoming = &incoming{r.ID, newReading(&f.opts)}
		return done
	case r.Step == ReplaceBegin && mine:
		return done
	case r.Step == ReplaceBegin:
		return fmt.Errorf("another backup is replacing the state, and has sent %d bytes: try again when it is done",
			in.received())
	case !mine && r.Step == ReplaceFinish && f.replaced == r.ID: // the first result was lost
		return done
	case !mine:
		return errors.New("the attempt to replace the state has ended: begin again")
	}
	err := in.add(r, f.Registry().Level())
	if err == nil && r.Step == ReplaceFinish {
		if err = in.complete(); err == nil {
			f.changeOver(in.reading, r.At)
			f.replaced, f.incoming = r.ID, nil
		}
	}
	if err != nil {
		f.incoming = nil
		return err
	}
	return done
}

// changeOver makes the state of a backup the current one. Who leads, which replicas there are,
// and what has been received from them stays.
func (f *FSM) changeOver(backup *reading, at registry.Micros) {
	backup.reg.Succeed(f.Registry(), at)
	f.install(backup)
	f.markAllLossy(at)
	f.replacings++
	f.logger.Warn("cluster state replaced from a backup", "index", f.index+1)
}

func (f *FSM) markAllLossy(at registry.Micros) {
	f.Registry().MarkAllLossy(at)
	for _, p := range f.opts.Planes {
		if leveled, ok := p.(interface{ DoubtAtLevel(level int) }); ok {
			leveled.DoubtAtLevel(f.Registry().Level())
		} else {
			p.Doubt()
		}
	}
}

// add reads as many whole sections as there are. The level is the cluster's.
func (in *incoming) add(r Replace, level int) error {
	if r.Offset+uint64(len(r.Data)) <= in.received() {
		return nil // once more
	}
	if r.Offset != in.received() {
		return fmt.Errorf("bytes from %d on after the first %d", r.Offset, in.received())
	}
	in.pending.Write(r.Data)
	err := in.advance()
	if in.Level > level {
		return fmt.Errorf("the backup has format level %d, and this cluster writes level %d: "+
			"upgrade all replicas first", in.Level, level)
	}
	return err
}
