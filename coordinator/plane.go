package coordinator

import (
	"errors"
	"fmt"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// Number is the plane's number in entries and snapshots.
const Number = 1

// The plane's entry types.
const (
	TypeRegister      = fsm.TypePlane + 0
	TypeDeregister    = fsm.TypePlane + 1
	TypeExpire        = fsm.TypePlane + 2
	TypeBindChunkSize = fsm.TypePlane + 3
	TypeEvents        = fsm.TypePlane + 4
	TypeQuota         = fsm.TypePlane + 5
	TypeDefaultQuota  = fsm.TypePlane + 6
	TypePins          = fsm.TypePlane + 7
	TypeWarm          = fsm.TypePlane + 8
	TypeLost          = fsm.TypePlane + 9
	TypeRepair        = fsm.TypePlane + 10
	TypeForget        = fsm.TypePlane + 11
	TypeLease         = fsm.TypePlane + 12
	TypeCopying       = fsm.TypePlane + 13
	TypeGuarded       = fsm.TypePlane + 14
	TypeCreateJob     = fsm.TypePlane + 15
	TypePin           = fsm.TypePlane + 16
	TypePinRelease    = fsm.TypePlane + 17
	TypePinUpload     = fsm.TypePlane + 18
	TypeIssueTicket   = fsm.TypePlane + 19
	TypeTicketed      = fsm.TypePlane + 20
	TypeJobPrompt     = fsm.TypePlane + 22
	TypeUpdateJob     = fsm.TypePlane + 23
	TypeControlJob    = fsm.TypePlane + 24
	TypeL1Repair      = fsm.TypePlane + 25
	TypeAdoption      = fsm.TypePlane + 26
)

const (
	version = 1
	// version2 is that of an entry with anything of format level 3, such as tags, a store without a size, another chunk
	// size, a lease or a drain. Without any, it is written as before.
	version2 = 2
	// version3 is the version of entries and snapshot blocks that need format level 4.
	version3 = 3
	// version4 is the version of the events entries that are written at format level 4. They choose between the
	// processes of a server without comparing clocks.
	version4 = 4
)

// entry is a change of the state.
type entry interface {
	fields(f *codec.Fields)
	apply(d *directory.Directory) fsm.PlaneResult
}

// entryTypes has all types, with the newest version of each.
var entryTypes = map[fsm.Type]struct {
	newest uint8
	empty  func() entry
}{
	TypeRegister:      {version, func() entry { return new(register) }},
	TypeDeregister:    {version, func() entry { return new(deregister) }},
	TypeExpire:        {version, func() entry { return new(expire) }},
	TypeBindChunkSize: {version2, func() entry { return new(bind) }},
	TypeEvents:        {version4, func() entry { return new(events) }},
	TypeQuota:         {version, func() entry { return new(quota) }},
	TypeDefaultQuota:  {version, func() entry { return new(defaultQuota) }},
	TypePins:          {version2, func() entry { return new(pins) }},
	TypeWarm:          {version2, func() entry { return new(warm) }},
	TypeLost:          {version2, func() entry { return new(lost) }},
	TypeRepair:        {version2, func() entry { return new(repair) }},
	TypeForget:        {version, func() entry { return new(forget) }},
	TypeLease:         {version2, func() entry { return new(lease) }},
	TypeCopying:       {version2, func() entry { return new(copying) }},
	TypeGuarded:       {version2, func() entry { return new(guarded) }},
	TypeCreateJob:     {version3, func() entry { return new(createJob) }},
	TypeJobPrompt:     {version3, func() entry { return new(jobPrompt) }},
	TypeUpdateJob:     {version3, func() entry { return new(updateJob) }},
	TypeControlJob:    {version3, func() entry { return new(controlJob) }},
	TypePin:           {version3, func() entry { return new(pinRequest) }},
	TypePinRelease:    {version3, func() entry { return new(releaseRequest) }},
	TypePinUpload:     {version3, func() entry { return new(pinUpload) }},
	TypeIssueTicket:   {version3, func() entry { return new(issueTicket) }},
	TypeTicketed:      {version3, func() entry { return new(ticketed) }},
	TypeL1Repair:      {version3, func() entry { return new(l1Repair) }},
	TypeAdoption:      {version3, func() entry { return new(adoption) }},
}

func encode(t fsm.Type, version int, e entry) []byte {
	return fsm.EncodePlane(Number, t, uint8(version), func(b []byte) []byte {
		f := codec.Fields{Out: b, Version: version}
		e.fields(&f)
		return f.Out
	})
}

// Plane applies the plane's entries to a directory, and keeps it in snapshots.
type Plane struct{ Directory *directory.Directory }

var (
	_ fsm.Plane   = Plane{}
	_ fsm.Leveled = Plane{}
)

// Number is part of fsm.Plane.
func (Plane) Number() uint8 { return Number }

// Newest is part of fsm.Plane.
func (Plane) Newest(t fsm.Type) uint8 { return entryTypes[t].newest }

// Since is part of fsm.Leveled.
func (Plane) Since(_ fsm.Type, v uint8) int {
	switch v {
	case version2:
		return registry.Level3
	case version3, version4:
		return registry.Level4
	}
	return fsm.PlaneLevel
}

// Decode is part of fsm.Plane.
func (Plane) Decode(t fsm.Type, version uint8, c *codec.Reader) any {
	e := entryTypes[t].empty()
	e.fields(&codec.Fields{In: c, Version: int(version)})
	return e
}

// Doubt is part of fsm.Plane.
func (p Plane) Doubt() {
	p.Directory.Doubt()
	p.Directory.RevokeTickets()
}

// DoubtAtLevel is called by the state machine instead of Doubt. The effect depends on the format level,
// and a directory that replays a log offline has no other way to learn it.
func (p Plane) DoubtAtLevel(level int) {
	p.Directory.DoubtAtLevel(level)
	p.Directory.RevokeTickets()
}

// sweepRows is how many rows each entry sweeps for what was dropped: that takes some ten
// microseconds if there is any, else nothing. The number may change between builds, because a
// sweep changes no answer and no digest.
const sweepRows = 4096

// Apply is part of fsm.Plane.
func (p Plane) Apply(value any) fsm.PlaneResult {
	result := value.(entry).apply(p.Directory)
	p.Directory.Chunks().Sweep(sweepRows)
	p.Directory.Applied()
	return result
}

// result writes what an entry returns.
func result[T any](v T, fieldsOf func(f *codec.Fields, v *T)) fsm.PlaneResult {
	f := codec.Fields{}
	fieldsOf(&f, &v)
	return f.Out
}

// read reads it.
func read[T any](result any, fieldsOf func(f *codec.Fields, v *T)) (v T, err error) {
	b, ok := result.(fsm.PlaneResult)
	if !ok {
		if err, is := result.(error); is {
			return v, err
		}
		return v, fmt.Errorf("bug: a result of type %T", result)
	}
	c := codec.Reader{Data: b}
	fieldsOf(&codec.Fields{In: &c}, &v)
	if c.End(); c.Err != nil {
		return v, errors.Join(errors.New("result of a change"), c.Err)
	}
	return v, nil
}

func number(f *codec.Fields, v *int64) { f.Int(v) }
