package fsm

import (
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// kind is what there is to know of an entry type: a new one needs a row here, and its Encode function.
type kind struct {
	name string
	// The versions that this build reads. The oldest is that of the first release; anything before it is not read.
	oldest, newest uint8
	// since is the format level from which on the newest version may be in the log: replicas of a release that does not
	// know it would stop at it.
	since int
	// decode reads the body. What is wrong with it becomes the reader's error.
	decode func(d *decoder, body *codec.Reader, version uint8) any
	apply  func(f *FSM, value any) any
}

// kindOf is an entry type that has a list of its fields.
func kindOf[T any](
	name string, oldest, newest uint8, since int, fields func(*T, *codec.Fields), apply func(*FSM, T) any,
) kind {
	return kind{name, oldest, newest, since, func(_ *decoder, body *codec.Reader, version uint8) any {
		var value T
		fields(&value, &codec.Fields{In: body, Version: int(version)})
		return value
	}, func(f *FSM, value any) any { return apply(f, value.(T)) }}
}

var kinds = map[Type]kind{
	TypeWorkerBatch: {"worker batch", 1, 1, registry.Level1, (*decoder).checkBatch,
		func(f *FSM, v any) any { return f.applyBatch(v.(*codec.Reader)) }},
	TypeTermBegin: kindOf("term begin", 1, 1, registry.Level1, (*registry.TermBegin).Fields,
		func(f *FSM, t registry.TermBegin) any { return f.Registry().BeginTerm(t) }),
	TypeLivenessReport: {"lease", 1, 1, registry.Level1, (*decoder).lease,
		func(f *FSM, v any) any { f.Registry().ApplyLivenessReport(v.(registry.LivenessReport)); return nil }},
	TypeCreateEvent: kindOf("create event", 1, 1, registry.Level1, (*registry.EventCreate).Fields,
		func(f *FSM, e registry.EventCreate) any { return f.Registry().CreateEvent(e) }),
	TypeRunEvent: kindOf("run event", 1, 1, registry.Level1, (*registry.EventRun).Fields,
		func(f *FSM, e registry.EventRun) any { return f.Registry().RunEvent(e) }),
	// From version 2 on with what is to be confirmed.
	TypeFinishEvent: kindOf("finish event", 1, 2, registry.Level1, (*registry.EventFinish).Fields,
		func(f *FSM, e registry.EventFinish) any { return f.Registry().FinishEvent(e) }),
	TypeSetMember: kindOf("set member", 2, 2, registry.Level1, (*registry.Member).Fields,
		func(f *FSM, m registry.Member) any { f.Registry().SetMember(m); return nil }),
	TypeRemoveMember: kindOf("remove member", 1, 1, registry.Level1, (*RemoveMember).fields,
		func(f *FSM, m RemoveMember) any { f.Registry().RemoveMember(m.NodeID); return nil }),
	TypeRaiseLevel: kindOf("raise level", 1, 1, registry.Level1, (*RaiseLevel).fields,
		func(f *FSM, r RaiseLevel) any { f.Registry().RaiseLevel(r.Level); return nil }),
	TypeReplace: kindOf("replace state", 1, 1, registry.Level2, (*Replace).fields, (*FSM).replace),
}

// encode returns an entry of the newest version of its type.
func encode[T any](t Type, value T, fields func(*T, *codec.Fields)) []byte {
	f := codec.Fields{Out: appendHeader(nil, t), Version: int(kinds[t].newest)}
	fields(&value, &f)
	return seal(f.Out)
}

// EncodeTermBegin returns the entry that opens a leader's term.
func EncodeTermBegin(t registry.TermBegin) []byte {
	return encode(TypeTermBegin, t, (*registry.TermBegin).Fields)
}

// EncodeCreateEvent returns the entry that opens an event.
func EncodeCreateEvent(e registry.EventCreate) []byte {
	return encode(TypeCreateEvent, e, (*registry.EventCreate).Fields)
}

// EncodeRunEvent returns the entry that marks an event as about to be sent.
func EncodeRunEvent(e registry.EventRun) []byte {
	return encode(TypeRunEvent, e, (*registry.EventRun).Fields)
}

// EncodeFinishEvent returns the entry that closes an event. Cause, Detail and the
// workers' errors are cut to MaxText.
func EncodeFinishEvent(e registry.EventFinish) []byte {
	return encode(TypeFinishEvent, e, (*registry.EventFinish).Fields)
}

// EncodeSetMember returns the entry that says how a replica is reached.
func EncodeSetMember(m registry.Member) []byte {
	return encode(TypeSetMember, m, (*registry.Member).Fields)
}

// RemoveMember says that a replica is no longer a member.
type RemoveMember struct{ NodeID string }

func (m *RemoveMember) fields(f *codec.Fields) { f.Name("node", &m.NodeID) }

// EncodeRemoveMember returns the entry that removes a replica from the members.
func EncodeRemoveMember(nodeID string) []byte {
	return encode(TypeRemoveMember, RemoveMember{nodeID}, (*RemoveMember).fields)
}

// RaiseLevel says that every replica can read a format level (registry.Level1).
type RaiseLevel struct{ Level int }

// fields refuse the first level, which is never written: a state without a level has it.
func (r *RaiseLevel) fields(f *codec.Fields) {
	level := uint64(r.Level)
	f.Uint(&level)
	f.Require(level > registry.Level1, "format level %d is never written", level)
	if f.In != nil && level > registry.NewestLevel {
		f.In.FailNewer("format level %d, this build knows 1 to %d", level, registry.NewestLevel)
	}
	r.Level = int(level)
}

// EncodeRaiseLevel returns the entry that raises the format level. Builds that do not know
// the level stop there, so only propose it once every replica has said that it can read it.
func EncodeRaiseLevel(level int) []byte {
	return encode(TypeRaiseLevel, RaiseLevel{level}, (*RaiseLevel).fields)
}
