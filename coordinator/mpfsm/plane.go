package mpfsm

import (
	"errors"
	"fmt"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// Number identifies this plane in log entries and snapshots.
const Number = 1

// The plane's entry types. fsm/FORMATS.md specifies the body of each.
const (
	TypeRegister         = fsm.TypePlane + 0
	TypeDeregister       = fsm.TypePlane + 1
	TypeExpire           = fsm.TypePlane + 2
	TypeBindChunkSize    = fsm.TypePlane + 3
	TypeEvents           = fsm.TypePlane + 4
	TypeQuota            = fsm.TypePlane + 5
	TypeDefaultQuota     = fsm.TypePlane + 6
	TypePins             = fsm.TypePlane + 7
	TypeCheckpointImport = fsm.TypePlane + 8
	TypeLost             = fsm.TypePlane + 9
	TypeRepair           = fsm.TypePlane + 10
	TypeForget           = fsm.TypePlane + 11
	TypeLease            = fsm.TypePlane + 12
	TypeCopying          = fsm.TypePlane + 13
	TypeGuarded          = fsm.TypePlane + 14
	TypeCreateJob        = fsm.TypePlane + 15
	TypePin              = fsm.TypePlane + 16
	TypePinRelease       = fsm.TypePlane + 17
	TypePinUpload        = fsm.TypePlane + 18
	TypeIssueTicket      = fsm.TypePlane + 19
	TypeTicketed         = fsm.TypePlane + 20
	TypeJobPrompt        = fsm.TypePlane + 22
	TypeUpdateJob        = fsm.TypePlane + 23
	TypeControlJob       = fsm.TypePlane + 24
	TypeL1Repair         = fsm.TypePlane + 25
	TypeAdoption         = fsm.TypePlane + 26
	typePurgeStep        = fsm.TypePlane + 30
	typeKeyCounts        = fsm.TypePlane + 35
)

const (
	// version1 is the version of entries and snapshot blocks that format level 2 can read.
	version1 = 1
	// version2 is the version of entries and snapshot blocks that use a feature of format level 3, such as tags, a
	// store without a size, a chunk size change, a lease or a drain. All others are still written as version1.
	version2 = 2
	// version3 is the version of entries and snapshot blocks that need format level 4.
	version3 = 3
	// version4 is the version of the events entries that are written at format level 4. They choose between the
	// processes of a server without comparing clocks.
	version4 = 4
	// version5 is the version of entries and snapshot blocks that need format level 5.
	version5 = 5
	// version6 is the version of entries and snapshot blocks that need format level 6.
	version6 = 6
	// version7 is the version of entries and snapshot blocks that need format level 7.
	version7 = 7
	// version8 is the version of entries that need format level 14.
	version8 = 8
)

// entry is the decoded body of a log entry.
type entry interface {
	// fields encodes or decodes the entry's body.
	fields(f *codec.Fields)
	// apply changes the state and returns the encoded result. It must be deterministic and idempotent.
	apply(d *directory.Directory) fsm.PlaneResult
}

// entryTypes lists every entry type of the plane.
var entryTypes = map[fsm.Type]struct {
	newest uint8        // the newest version that this build can decode
	empty  func() entry // returns a value to decode into
}{
	TypeRegister:         {version1, func() entry { return new(register) }},
	TypeDeregister:       {version1, func() entry { return new(deregister) }},
	TypeExpire:           {version1, func() entry { return new(expire) }},
	TypeBindChunkSize:    {version2, func() entry { return new(setChunkSize) }},
	TypeEvents:           {version7, func() entry { return new(events) }},
	TypeQuota:            {version1, func() entry { return new(quota) }},
	TypeDefaultQuota:     {version1, func() entry { return new(defaultQuota) }},
	TypePins:             {version2, func() entry { return new(changeKeyPins) }},
	TypeCheckpointImport: {version2, func() entry { return new(checkpointImport) }},
	TypeLost:             {version2, func() entry { return new(removeLostKeys) }},
	TypeRepair:           {version5, func() entry { return new(repair) }},
	TypeForget:           {version1, func() entry { return new(forget) }},
	TypeLease:            {version2, func() entry { return new(leaseKeys) }},
	TypeCopying:          {version2, func() entry { return new(setCopyMark) }},
	TypeGuarded:          {version2, func() entry { return new(guarded) }},
	TypeCreateJob:        {version7, func() entry { return new(createJob) }},
	TypeJobPrompt:        {version3, func() entry { return new(jobPrompt) }},
	TypeUpdateJob:        {version7, func() entry { return new(updateJob) }},
	TypeControlJob:       {version3, func() entry { return new(controlJob) }},
	TypePin:              {version8, func() entry { return new(pinRequest) }},
	TypePinRelease:       {version6, func() entry { return new(releaseRequest) }},
	TypePinUpload:        {version3, func() entry { return new(pinUpload) }},
	TypeIssueTicket:      {version3, func() entry { return new(issueTicket) }},
	TypeTicketed:         {version3, func() entry { return new(ticketed) }},
	TypeL1Repair:         {version3, func() entry { return new(l1Repair) }},
	typeDisks:            {version5, func() entry { return new(changeDisks) }},
	typeLayout:           {version7, func() entry { return new(updateLayout) }},
	TypeAdoption:         {version3, func() entry { return new(adoption) }},
	typePurgeStep:        {version5, func() entry { return new(purgeStep) }},
	typeVanished:         {version6, func() entry { return new(changeVanished) }},
	typeKeyCounts:        {version8, func() entry { return new(keyCounts) }},
}

// encode returns the complete log entry for a body, in the given version of its type.
func encode(t fsm.Type, version int, e entry) []byte {
	return fsm.EncodePlane(Number, t, uint8(version), func(b []byte) []byte {
		f := codec.Fields{Out: b, Version: version}
		e.fields(&f)
		return f.Out
	})
}

// Plane implements fsm.Plane for MP servers. It applies log entries to a directory, and saves and loads its
// snapshots.
type Plane struct{ Directory *directory.Directory }

var _ fsm.Plane = Plane{}

// Number implements fsm.Plane.
func (Plane) Number() uint8 { return Number }

// Newest implements fsm.Plane. It returns the newest version of an entry type, or 0 for an unknown type.
func (Plane) Newest(t fsm.Type) uint8 { return entryTypes[t].newest }

// Since implements fsm.Plane. It returns the lowest format level at which an entry version may be written.
func (Plane) Since(_ fsm.Type, v uint8) int {
	switch v {
	case version2:
		return registry.Level3
	case version3, version4:
		return registry.Level4
	case version5:
		return registry.Level5
	case version6:
		return registry.Level6
	case version7:
		return registry.Level7
	case version8:
		return registry.Level14
	}
	return fsm.PlaneLevel
}

// Decode implements fsm.Plane. It decodes the body of an entry, and reports errors through the reader.
func (Plane) Decode(t fsm.Type, version uint8, c *codec.Reader) any {
	e := entryTypes[t].empty()
	e.fields(&codec.Fields{In: c, Version: int(version)})
	return e
}

// Doubt implements fsm.Plane. It marks the state as restored from a backup: events may be missing, and all write
// tickets are invalid.
func (p Plane) Doubt(level int) {
	p.Directory.MarkRestored(level)
	p.Directory.RevokeTickets()
}

// sweepRows is the number of table rows that Apply scans for dropped placements after each entry. A scan takes
// about 10 µs, and nothing if no placements were dropped. Builds may use different values, because a sweep changes
// no response and no digest.
const sweepRows = 4096

// Apply implements fsm.Plane. It applies an entry from Decode.
func (p Plane) Apply(value any) fsm.PlaneResult {
	result := value.(entry).apply(p.Directory)
	p.Directory.Chunks().Sweep(sweepRows)
	p.Directory.NotifyWatcher()
	return result
}

// encodeResult encodes the result of an entry.
func encodeResult[T any](value T, fieldsOf func(f *codec.Fields, value *T)) fsm.PlaneResult {
	f := codec.Fields{}
	fieldsOf(&f, &value)
	return f.Out
}

// decodeResult decodes the result of an entry. If the state machine returned an error instead of a result, it returns
// that error.
func decodeResult[T any](result any, fieldsOf func(f *codec.Fields, value *T)) (value T, err error) {
	encoded, ok := result.(fsm.PlaneResult)
	if !ok {
		if err, isError := result.(error); isError {
			return value, err
		}
		return value, fmt.Errorf("bug: a result of type %T", result)
	}
	reader := codec.Reader{Data: encoded}
	fieldsOf(&codec.Fields{In: &reader}, &value)
	reader.End()
	if reader.Err != nil {
		return value, errors.Join(errors.New("cannot decode the result of a write"), reader.Err)
	}
	return value, nil
}

// int64Fields encodes or decodes a result that is a single integer.
func int64Fields(f *codec.Fields, value *int64) { f.Int(value) }
