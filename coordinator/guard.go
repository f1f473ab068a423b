package coordinator

import (
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/codec"
)

// guardable are the entries that replace what is there, whatever it is, with their versions. The others say what they
// are about: a lease, a place in a stream, a term, or a random number.
var guardable = map[fsm.Type]uint8{
	TypeRegister: version, TypeDeregister: version, TypeForget: version,
	TypeQuota: version, TypeDefaultQuota: version, TypeBindChunkSize: version2,
}

// guarded is such an entry, of which a late copy changes nothing.
type guarded struct {
	once   uint64
	of     fsm.Type
	change entry
}

// Guard returns an entry with the same effect and result, of which a copy that comes after a newer change does not
// undo that. once is a random number. It needs format level 3.
func Guard(once uint64, entry []byte) []byte {
	const header, checksum = 4, 4
	t := fsm.Type(entry[0])
	if guardable[t] != entry[1] {
		return entry
	}
	return fsm.EncodePlane(Number, TypeGuarded, version2, func(b []byte) []byte {
		f := codec.Fields{Out: b}
		f.Fixed(&once)
		return append(append(f.Out, byte(t)), entry[header:len(entry)-checksum]...)
	})
}

func (g *guarded) fields(f *codec.Fields) {
	f.Fixed(&g.once)
	f.Byte((*uint8)(&g.of))
	if f.In != nil {
		if guardable[g.of] == 0 {
			f.In.Fail("a guarded entry of type %d", g.of)
			return
		}
		g.change = entryTypes[g.of].empty()
	}
	f.Version = int(guardable[g.of])
	g.change.fields(f)
}

// apply goes by times for what servers do: a fleet that registers would drive all other numbers out of the state.
func (g *guarded) apply(d *directory.Directory) fsm.PlaneResult {
	switch e := g.change.(type) {
	case *register:
		if d.After(e.ID, e.At) != e.At {
			return result(directory.Registered{Late: true}, registered)
		}
		return e.apply(d)
	case *deregister:
		if e.lease == 0 && d.After(e.id, e.at) != e.at {
			return nil
		}
		return e.apply(d)
	}
	if d.Done(g.once) {
		return g.repeated(d)
	}
	out := g.change.apply(d)
	if _, is := g.change.(*quota); is {
		if _, full := readChanged(out); full != nil {
			return out // a copy has to say so, too
		}
	}
	d.SetDone(g.once)
	return out
}

// repeated is the result of a copy.
func (g *guarded) repeated(d *directory.Directory) fsm.PlaneResult {
	switch g.change.(type) {
	case *quota:
		return result(changed{}, changedFields)
	case *bind:
		return result(d.ChunkSize(), number)
	}
	return nil
}
