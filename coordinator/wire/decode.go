package wire

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// decodeEvents reports the errors of a POST /events body as LMCache does. Pydantic first converts the fields and
// collects all type errors. For an object without type errors, LMCache reports the first invalid value. An invalid key
// is reported only if the body has no other error.
//
// For a valid body it returns the batches, which tests compare with the scanner's.
func decodeEvents(body []byte, wantTokens func(hash []byte) bool) (batches []directory.Batch, err error) {
	document, err := rest.Document(body)
	if err != nil {
		return nil, err
	}
	d := decoder{wantTokens: wantTokens}
	loc := []any{"body", "batches"}
	list := rest.Schema{{Name: "batches"}}.Find(document)[0].Raw
	d.eachElement(loc, list, func(loc []any, raw []byte) {
		batches = append(batches, d.decodeBatch(loc, raw))
	})
	if len(d.faults) == 0 && d.invalidKey != nil {
		d.addValueError(loc, list, d.invalidKey)
	}
	if len(d.faults) > 0 {
		return nil, d.faults
	}
	return batches, nil
}

// Indexes into batchFields. Validation errors are reported in this order.
const (
	fieldInstance = iota
	fieldIncarnation
	fieldSeq
	fieldType
	fieldTier
	fieldBackend
	fieldEntries
	fieldShared
	fieldSent
	fieldCapacity
	fieldRevision
	fieldDropped
)

var (
	batchFields = rest.Schema{
		nameField("instance_id"),
		int64Field("incarnation", true),
		{Name: "seq", Kind: rest.KindInt, Required: true, Min: math.MinInt64, Max: directory.MaxSeq},
		{Name: "event_type", Required: true, Words: eventTypes},
		{Name: "tier", Required: true, Words: tiers},
		nameField("backend"),
		{Name: "entries", Kind: rest.KindAny},
		{Name: "shared", Kind: rest.KindBool},
		{Name: "ts", Kind: rest.KindFloat},
		int64Field("capacity_bytes", false),
		int64Field("capacity_revision", false),
		int64Field("dropped_events", false),
	}
	batchNames = batchFields.Names()

	// eventTypes and tiers are the JSON names of directory.EventType and chunks.Tier. Index i is the name of value i+1.
	eventTypes = []string{"store", "delete", "access", "config"}
	tiers      = []string{"l1", "l2", "all"}
)

// decodeBatch decodes the batch object raw at location loc, including its entries. Errors are added to d.faults.
func (d *decoder) decodeBatch(loc []any, raw []byte) (b directory.Batch) {
	faultsBefore := len(d.faults)
	entries := 0
	v := d.findFields("CacheEventBatch", batchFields, loc, raw)
	if v == nil {
		return b
	}
	batchFields[:fieldEntries].Read(v, raw, loc, &d.faults)
	g := newChunkGrouper(eventType(v))
	d.contents = nil
	d.eachElement(childLoc(loc, "entries"), v[fieldEntries].Raw, func(loc []any, raw []byte) {
		entries++
		d.decodeEntry(loc, raw, g)
	})
	batchFields[fieldShared:].Read(v[fieldShared:], raw, loc, &d.faults)
	if len(d.faults) > faultsBefore {
		return b
	}
	b = batchHeader(v)
	if err := validateBatch(&b, v, entries); err != nil {
		d.addValueError(loc, raw, err)
		return b
	}
	g.finish(&b)
	b.Contents = d.contents
	return b
}

// eventType returns the event type in a batch's field values.
func eventType(v []rest.Value) directory.EventType {
	return directory.EventType(slices.Index(eventTypes, v[fieldType].Str) + 1)
}

// batchHeader converts a batch's field values to a Batch without entries.
func batchHeader(v []rest.Value) directory.Batch {
	return directory.Batch{
		Instance:    v[fieldInstance].Str,
		Incarnation: v[fieldIncarnation].Int(),
		Tier:        chunks.Tier(slices.Index(tiers, v[fieldTier].Str) + 1),
		Backend:     v[fieldBackend].Str,
		Shared:      v[fieldShared].Boolean,
		Seq:         v[fieldSeq].Int(),
		Type:        eventType(v),
		Sent:        secondsToMicros(v[fieldSent].Float),
		Dropped:     v[fieldDropped].Int(),
		Capacity:    v[fieldCapacity].Int(),
		Revision:    v[fieldRevision].Int(),
	}
}

// validateBatch returns the first invalid value of a batch, with LMCache's message and in LMCache's order. v holds
// the batch's field values, and entries is its number of entries.
func validateBatch(b *directory.Batch, v []rest.Value, entries int) error {
	switch {
	case b.Instance == "":
		return errors.New("instance_id must be non-empty")
	case b.Backend == "" && b.Type != directory.Access:
		return fmt.Errorf("backend must be non-empty for %s batches", eventTypes[b.Type-1])
	case b.Type == directory.Config && entries > 0:
		return errors.New("config batches declare capacity and carry no entries")
	case b.Capacity < 0:
		return errBelowMinimum(0, "capacity_bytes", b.Capacity)
	case b.Revision < 0:
		return errBelowMinimum(0, "capacity_revision", b.Revision)
	case b.Incarnation < 0:
		return errBelowMinimum(0, "incarnation", b.Incarnation)
	case b.Seq < 1:
		return errBelowMinimum(1, "seq", b.Seq)
	case b.Tier > chunks.L2:
		return errors.New("cache events must target a concrete tier (got 'all')")
	case b.Sent < 0:
		return fmt.Errorf("ts must be >= 0 (got %s)", rest.Float(v[fieldSent].Float))
	case b.Dropped < 0:
		return errBelowMinimum(0, "dropped_events", b.Dropped)
	}
	return nil
}

// errBelowMinimum returns LMCache's error for a field whose value is less than minimum.
func errBelowMinimum(minimum int, name string, got int64) error {
	return fmt.Errorf("%s must be >= %d (got %d)", name, minimum, got)
}

// secondsToMicros converts a Unix time in seconds to microseconds. A negative time stays negative, so that
// validation rejects it. NaN and times that would overflow become 0, which means unknown.
func secondsToMicros(seconds float64) registry.Micros {
	switch us := seconds * 1e6; {
	case seconds < 0:
		return registry.Micros(min(-1, max(us, math.MinInt64)))
	case us < 1<<62:
		return registry.Micros(us)
	}
	return 0
}

// decoder collects the validation errors of one request body.
type decoder struct {
	faults rest.Faults
	// invalidKey is the error of the first key with an invalid value. It is reported only if faults is empty.
	invalidKey error

	wantTokens func(hash []byte) bool  // see ReadEvents
	contents   []directory.ChunkTokens // of the current batch
}

// findFields locates the given fields in the object raw. If raw is not an object, findFields records pydantic's
// error for the named Python class and returns nil.
func (d *decoder) findFields(class string, fields rest.Schema, loc []any, raw []byte) []rest.Value {
	if raw[0] == '{' {
		return fields.Find(raw)
	}
	d.addFault(loc, raw, rest.Fault{Type: "dataclass_type",
		Msg: "Input should be a dictionary or an instance of " + class, Ctx: rest.CtxOf("class_name", class)})
	return nil
}

// eachElement calls f with the location and value of each element of the array raw, until the error limit is
// reached. A nil raw is an absent field. Any other non-array is recorded as an error.
func (d *decoder) eachElement(loc []any, raw []byte, f func(loc []any, raw []byte)) {
	switch {
	case raw == nil:
	case raw[0] != '[':
		d.addFault(loc, raw, rest.Fault{Type: "list_type", Msg: "Input should be a valid list"})
	default:
		rest.EachElement(raw, func(i int, raw []byte) bool {
			f(childLoc(loc, i), raw)
			return len(d.faults) < rest.MaxFaults
		})
	}
}

// addFault records a validation error for the value raw at location loc.
func (d *decoder) addFault(loc []any, raw []byte, f rest.Fault) {
	f.Loc = loc
	f.Input = raw
	d.faults.Add(f)
}

// addValueError records err in the form in which pydantic reports a ValueError of LMCache's own validators.
func (d *decoder) addValueError(loc []any, raw []byte, err error) {
	d.addFault(loc, raw, rest.Fault{Type: "value_error", Msg: "Value error, " + err.Error()})
}

// childLoc returns a copy of the error location loc, extended by a field name or an array index.
func childLoc(loc []any, element any) []any { return append(loc[:len(loc):len(loc)], element) }

// nameField returns the schema of a required string field that is limited to the name length of a log entry.
func nameField(field string) rest.Field {
	return rest.Field{Name: field, Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName}
}

// int64Field returns the schema of an integer field that must fit into an int64.
func int64Field(field string, required bool) rest.Field {
	return rest.Field{Name: field, Kind: rest.KindInt, Required: required, Min: math.MinInt64, Max: math.MaxInt64}
}

// Indexes into entryFields.
const (
	entryKey = iota
	entrySize
	entryTokens
	entryOffset
)

var (
	entryFields = rest.Schema{
		{Name: "key", Kind: rest.KindAny, Required: true},
		int64Field("size_bytes", false),
		{Name: "token_ids", Kind: rest.KindInts},
		int64Field("token_offset", false),
	}
	// parentField is separate from entryFields because an invalid value is ignored, not reported.
	parentField = rest.Schema{{Name: "parent_hash_hex", Kind: rest.KindAny}}
	keyFields   = rest.Schema{
		{Name: "chunk_hash_hex", Kind: rest.KindString, Required: true},
		nameField("model_name"),
		int64Field("kv_rank", true),
		int64Field("object_group_id", false),
		{Name: "cache_salt", Kind: rest.KindString},
		{Name: "tags", Kind: rest.KindTexts},
	}
	keyNames = keyFields.Names()
)

// decodeEntry decodes one entry of a batch and adds its key to g. Errors are recorded in d.
func (d *decoder) decodeEntry(loc []any, raw []byte, g *chunkGrouper) {
	faultsBefore := len(d.faults)
	v := d.findFields("CacheEventEntry", entryFields, loc, raw)
	if v == nil {
		return
	}
	var key Key
	var keyErr error
	entryFields[:entrySize].Read(v, raw, loc, &d.faults)
	if v[entryKey].Present {
		key, keyErr = d.decodeEventKey(childLoc(loc, "key"), v[entryKey].Raw)
	}
	entryFields[entrySize:].Read(v[entrySize:], raw, loc, &d.faults)
	if len(d.faults) > faultsBefore {
		return
	}
	size := v[entrySize].Int()
	offset := int64(-1)
	if v[entryOffset].Present {
		offset = v[entryOffset].Int()
	}
	switch {
	case size < 0:
		d.addValueError(loc, raw, errBelowMinimum(0, "size_bytes", size))
	case offset < -1:
		d.addValueError(loc, raw, fmt.Errorf("token_offset must be >= 0 or UNKNOWN_TOKEN_OFFSET (-1), got %d", offset))
	case keyErr == nil:
		family, rank := key.Family()
		c := g.addKey(g.internFamily(family), rank, key.Hash, size)
		// LMCache accepts any integers as token IDs, but uses them only if all fit into 32 bits.
		ids, invalidAt := rest.TokenIDs(v[entryTokens].Ints, nil)
		usable := len(ids) > 0 && invalidAt < 0 && !v[entryTokens].OverflowsInt64()
		if usable && d.wantTokens != nil && g.claimTokens(c) && d.wantTokens(key.Hash) {
			content := directory.ChunkTokens{Hash: key.Hash, Offset: offset,
				Parent: claimedParent(parentField.Find(raw)[0].Raw)}
			content.Packed, content.Width = directory.PackTokens(nil, ids)
			d.contents = append(d.contents, content)
		}
	case d.invalidKey == nil:
		d.invalidKey = keyErr
	}
}
