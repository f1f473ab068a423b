package fsm

import (
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// entrySpec describes how this build decodes and applies one entry type. To add a type, add its spec to entrySpecs
// and write its Encode function.
type entrySpec struct {
	name string
	// oldest and newest are the range of versions that this build reads. Versions from before the first release are
	// not supported.
	oldest, newest uint8
	// minLevel is the lowest format level at which the newest version may be written to the log. A replica of a
	// release below that level would stop at such an entry.
	minLevel int
	// decode decodes the entry's body. Errors are recorded in body.
	decode func(d *decoder, body *codec.Reader, version uint8) any
	// apply applies the value that decode returned, and returns the entry's result.
	apply func(f *FSM, value any) any
}

// newEntrySpec returns the spec of an entry type whose body is a T. The fields function encodes or decodes the
// body.
func newEntrySpec[T any](
	name string, oldest, newest uint8, minLevel int, fields func(*T, *codec.Fields), apply func(*FSM, T) any,
) entrySpec {
	return entrySpec{
		name: name, oldest: oldest, newest: newest, minLevel: minLevel,
		decode: func(_ *decoder, body *codec.Reader, version uint8) any {
			var value T
			fields(&value, &codec.Fields{In: body, Version: int(version)})
			return value
		},
		apply: func(f *FSM, value any) any { return apply(f, value.(T)) },
	}
}

// entrySpecs holds the spec of each core entry type. For the entry types of planes, see planeEntrySpec. The two numbers
// in each call of newEntrySpec are the oldest and the newest version that this build reads.
var entrySpecs = map[Type]entrySpec{
	TypeWorkerBatch: {
		name: "worker batch", oldest: 1, newest: 1, minLevel: registry.Level1,
		decode: (*decoder).checkBatch,
		apply:  func(f *FSM, body any) any { return f.applyWorkerBatch(body.(*codec.Reader)) },
	},

	TypeTermBegin: newEntrySpec("term begin", 1, 1, registry.Level1, (*registry.TermBegin).Fields,
		func(f *FSM, t registry.TermBegin) any { return f.Registry().BeginTerm(t) }),

	TypeLivenessReport: {
		name: "lease", oldest: 1, newest: 1, minLevel: registry.Level1,
		decode: (*decoder).decodeLivenessReport,
		apply: func(f *FSM, report any) any {
			f.Registry().ApplyLivenessReport(report.(registry.LivenessReport))
			return nil
		},
	},

	// Version 2 adds the command's options.
	TypeCreateEvent: newEntrySpec("create event", 1, 2, registry.Level11, (*registry.EventCreate).Fields,
		func(f *FSM, e registry.EventCreate) any { return f.Registry().CreateEvent(e) }),

	TypeRunEvent: newEntrySpec("run event", 1, 1, registry.Level1, (*registry.EventRun).Fields,
		func(f *FSM, e registry.EventRun) any { return f.Registry().RunEvent(e) }),

	// Version 2 adds the data that is needed to confirm the operation by cache events.
	TypeFinishEvent: newEntrySpec("finish event", 1, 2, registry.Level1, (*registry.EventFinish).Fields,
		func(f *FSM, e registry.EventFinish) any { return f.Registry().FinishEvent(e) }),

	TypeSetMember: newEntrySpec("set member", 2, 2, registry.Level1, (*registry.Member).Fields,
		func(f *FSM, m registry.Member) any {
			f.Registry().SetMember(m)
			return nil
		}),

	TypeRemoveMember: newEntrySpec("remove member", 1, 1, registry.Level1, (*RemoveMember).fields,
		func(f *FSM, m RemoveMember) any {
			f.Registry().RemoveMember(m.NodeID)
			return nil
		}),

	TypeRaiseLevel: newEntrySpec("raise level", 1, 1, registry.Level1, (*RaiseLevel).fields,
		func(f *FSM, r RaiseLevel) any {
			f.Registry().RaiseLevel(r.Level)
			return nil
		}),

	TypeReplace: newEntrySpec("replace state", 1, 1, registry.Level2, (*Replace).fields, (*FSM).applyReplace),

	TypeEventEffects: newEntrySpec("event effects", 1, 1, registry.Level8, (*registry.EventEffects).Fields,
		func(f *FSM, e registry.EventEffects) any { return f.Registry().RecordEffects(e) }),
}

// encode returns a complete log entry for value, in the newest version of type t.
func encode[T any](t Type, value T, fields func(*T, *codec.Fields)) []byte {
	return encodeVersion(t, entrySpecs[t].newest, value, fields)
}

func encodeVersion[T any](t Type, version uint8, value T, fields func(*T, *codec.Fields)) []byte {
	f := codec.Fields{Out: []byte{byte(t), version, planeInProcess, keyWidth}, Version: int(version)}
	fields(&value, &f)
	return seal(f.Out)
}

// EncodeTermBegin returns the entry that opens a leader's term.
func EncodeTermBegin(t registry.TermBegin) []byte {
	return encode(TypeTermBegin, t, (*registry.TermBegin).Fields)
}

// EncodeCreateEvent returns the entry that creates the record of an operation (a registry.Event). Without options, it
// has version 1, which every format level allows.
func EncodeCreateEvent(e registry.EventCreate) []byte {
	if e.Options == (registry.CommandOptions{}) {
		return encodeVersion(TypeCreateEvent, 1, e, (*registry.EventCreate).Fields)
	}
	return encode(TypeCreateEvent, e, (*registry.EventCreate).Fields)
}

// EncodeRunEvent returns the entry that marks an operation as about to be sent.
func EncodeRunEvent(e registry.EventRun) []byte {
	return encode(TypeRunEvent, e, (*registry.EventRun).Fields)
}

// EncodeFinishEvent returns the entry that records the outcome of an operation. Cause, Detail and the
// workers' errors are cut to MaxText.
func EncodeFinishEvent(e registry.EventFinish) []byte {
	return encode(TypeFinishEvent, e, (*registry.EventFinish).Fields)
}

// EncodeEventEffects returns the entry that records the warnings and marks of an open operation.
func EncodeEventEffects(e registry.EventEffects) []byte {
	return encode(TypeEventEffects, e, (*registry.EventEffects).Fields)
}

// EncodeSetMember returns the entry that records a replica's addresses and whether it should vote.
func EncodeSetMember(m registry.Member) []byte {
	return encode(TypeSetMember, m, (*registry.Member).Fields)
}

// RemoveMember is the log entry that removes a replica from the registry's member list.
type RemoveMember struct{ NodeID string }

// fields encodes or decodes the entry's body.
func (m *RemoveMember) fields(f *codec.Fields) { f.Name("node", &m.NodeID) }

// EncodeRemoveMember returns the entry that removes a replica from the members.
func EncodeRemoveMember(nodeID string) []byte {
	return encode(TypeRemoveMember, RemoveMember{nodeID}, (*RemoveMember).fields)
}

// RaiseLevel is the log entry that raises the cluster's format level. See registry.Level1 for the levels.
type RaiseLevel struct{ Level int }

// fields encodes or decodes the entry's body. Decoding rejects Level1, which is the initial level and is never
// written.
func (r *RaiseLevel) fields(f *codec.Fields) {
	level := uint64(r.Level)
	f.Uint(&level)
	f.Require(level > registry.Level1, "format level %d is never written", level)
	if f.In != nil && level > registry.NewestLevel {
		f.In.FailNewer("format level %d, this build knows 1 to %d", level, registry.NewestLevel)
	}
	r.Level = int(level)
}

// EncodeRaiseLevel returns the entry that raises the format level. A build that does not support the level stops at
// this entry, so propose it only after every replica has reported support for the level.
func EncodeRaiseLevel(level int) []byte {
	return encode(TypeRaiseLevel, RaiseLevel{level}, (*RaiseLevel).fields)
}
