package wire

import (
	"encoding/hex"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// This file reads any body as LMCache does: pydantic converts the fields and
// collects their faults; if an object has none, LMCache checks its values, and reports the
// first that is wrong. It looks at the keys last, if there is no fault at all.

func decodeEvents(body []byte, wanted func(hash []byte) bool) (batches []directory.Batch, err error) {
	whole, err := rest.Document(body)
	if err != nil {
		return nil, err
	}
	var d decoder
	loc, list := []any{"body", "batches"}, rest.Schema{{Name: "batches"}}.Find(whole)[0].Raw
	d.list(loc, list, func(loc []any, raw []byte) { batches = append(batches, d.batch(loc, raw, wanted)) })
	if len(d.faults) == 0 && d.invalid != nil {
		d.refuse(loc, list, d.invalid)
	}
	if len(d.faults) > 0 {
		return nil, d.faults
	}
	return batches, nil
}

// The fields of a batch, in the order in which their faults are reported.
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
		name("instance_id"), integer("incarnation", true),
		{Name: "seq", Kind: rest.KindInt, Required: true, Least: math.MinInt64, Most: directory.MaxSeq},
		{Name: "event_type", Required: true, Words: eventTypes}, {Name: "tier", Required: true, Words: tiers},
		name("backend"), {Name: "entries", Kind: rest.KindAny},
		{Name: "shared", Kind: rest.KindBool}, {Name: "ts", Kind: rest.KindFloat},
		integer("capacity_bytes", false), integer("capacity_revision", false), integer("dropped_events", false),
	}
	batchNames = batchFields.Names()

	// eventTypes and tiers are in the order of directory.EventType and chunks.Tier.
	eventTypes = []string{"store", "delete", "access", "config"}
	tiers      = []string{"l1", "l2", "all"}
)

// batch reads a batch with its entries.
func (d *decoder) batch(loc []any, raw []byte, wanted func([]byte) bool) (b directory.Batch) {
	before, entries := len(d.faults), 0
	v := d.open("CacheEventBatch", batchFields, loc, raw)
	if v == nil {
		return b
	}
	batchFields[:fieldEntries].Read(v, raw, loc, &d.faults)
	g := newGroups(eventType(v), wanted)
	d.list(within(loc, "entries"), v[fieldEntries].Raw, func(loc []any, raw []byte) {
		entries++
		d.entry(loc, raw, g)
	})
	batchFields[fieldShared:].Read(v[fieldShared:], raw, loc, &d.faults)
	if len(d.faults) > before {
		return b
	}
	b = batchOf(v)
	if err := check(&b, v, entries); err != nil {
		d.refuse(loc, raw, err)
		return b
	}
	g.fill(&b)
	return b
}

func eventType(v []rest.Value) directory.EventType {
	return directory.EventType(slices.Index(eventTypes, v[fieldType].Str) + 1)
}

// batchOf returns a batch without its entries.
func batchOf(v []rest.Value) directory.Batch {
	return directory.Batch{
		Holder: chunks.Holder{Instance: v[fieldInstance].Str, Incarnation: v[fieldIncarnation].Int(),
			Tier: chunks.Tier(slices.Index(tiers, v[fieldTier].Str) + 1), Backend: v[fieldBackend].Str,
			Shared: v[fieldShared].Boolean},
		Seq: v[fieldSeq].Int(), Type: eventType(v), Sent: micros(v[fieldSent].Float), Dropped: v[fieldDropped].Int(),
		Capacity: v[fieldCapacity].Int(), Revision: v[fieldRevision].Int(),
	}
}

// check checks the values in LMCache's order.
func check(b *directory.Batch, v []rest.Value, entries int) error {
	switch {
	case b.Instance == "":
		return errors.New("instance_id must be non-empty")
	case b.Backend == "" && b.Type != directory.Access:
		return fmt.Errorf("backend must be non-empty for %s batches", eventTypes[b.Type-1])
	case b.Type == directory.Config && entries > 0:
		return errors.New("config batches declare capacity and carry no entries")
	case b.Capacity < 0:
		return atLeast(0, "capacity_bytes", b.Capacity)
	case b.Revision < 0:
		return atLeast(0, "capacity_revision", b.Revision)
	case b.Incarnation < 0:
		return atLeast(0, "incarnation", b.Incarnation)
	case b.Seq < 1:
		return atLeast(1, "seq", b.Seq)
	case b.Tier > chunks.L2:
		return errors.New("cache events must target a concrete tier (got 'all')")
	case b.Sent < 0:
		return fmt.Errorf("ts must be >= 0 (got %s)", rest.Float(v[fieldSent].Float))
	case b.Dropped < 0:
		return atLeast(0, "dropped_events", b.Dropped)
	}
	return nil
}

func atLeast(least int, name string, got int64) error {
	return fmt.Errorf("%s must be >= %d (got %d)", name, least, got)
}

// micros converts a time in seconds. A negative one stays negative, and one that no clock shows
// is unknown.
func micros(seconds float64) registry.Micros {
	switch us := seconds * 1e6; {
	case seconds < 0:
		return registry.Micros(min(-1, max(us, math.MinInt64)))
	case us < 1<<62:
		return registry.Micros(us)
	}
	return 0 // also for NaN
}

// decoder collects what is wrong with a body.
type decoder struct {
	faults rest.Faults
	// invalid says what is wrong with the first key that is none.
	invalid error
}

// open finds the fields of an object. It returns nil if the value is none.
func (d *decoder) open(class string, fields rest.Schema, loc []any, raw []byte) []rest.Value {
	if raw[0] == '{' {
		return fields.Find(raw)
	}
	d.fault(loc, raw, rest.Fault{Type: "dataclass_type",
		Msg: "Input should be a dictionary or an instance of " + class, Ctx: rest.CtxOf("class_name", class)})
	return nil
}

// list calls f for each element of a list, if there is one, until there are enough faults.
func (d *decoder) list(loc []any, raw []byte, f func(loc []any, raw []byte)) {
	switch {
	case raw == nil:
	case raw[0] != '[':
		d.fault(loc, raw, rest.Fault{Type: "list_type", Msg: "Input should be a valid list"})
	default:
		rest.EachElement(raw, func(i int, raw []byte) bool {
			f(within(loc, i), raw)
			return len(d.faults) < rest.MaxFaults
		})
	}
}

// fault reports a fault of the value at loc.
func (d *decoder) fault(loc []any, raw []byte, f rest.Fault) {
	f.Loc, f.Input = loc, raw
	d.faults.Add(f)
}

// refuse reports what LMCache's own code finds.
func (d *decoder) refuse(loc []any, raw []byte, err error) {
	d.fault(loc, raw, rest.Fault{Type: "value_error", Msg: "Value error, " + err.Error()})
}

// within returns the loc of something within what is at loc.
func within(loc []any, place any) []any { return append(loc[:len(loc):len(loc)], place) }

// name is a field with a name that must fit into the log.
func name(field string) rest.Field {
	return rest.Field{Name: field, Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName}
}

// integer is a field with one of 64 bits.
func integer(field string, required bool) rest.Field {
	return rest.Field{Name: field, Kind: rest.KindInt, Required: required, Least: math.MinInt64, Most: math.MaxInt64}
}

// maxSalt is how many characters a tenant's salt may have.
const maxSalt = 128

var (
	entryFields = rest.Schema{{Name: "key", Kind: rest.KindAny, Required: true}, integer("size_bytes", false),
		{Name: "token_ids", Kind: rest.KindInts}, integer("token_offset", false)}
	parentField = rest.Schema{{Name: "parent_hash_hex", Kind: rest.KindAny}}
	entryNames  = append(entryFields.Names(), parentField.Names()...)
	keyFields   = rest.Schema{{Name: "chunk_hash_hex", Kind: rest.KindString, Required: true}, name("model_name"),
		integer("kv_rank", true), integer("object_group_id", false), {Name: "cache_salt", Kind: rest.KindString},
		{Name: "tags", Kind: rest.KindTexts}}
)

// entry reads an entry and adds it to g.
func (d *decoder) entry(loc []any, raw []byte, g *groups) {
	before := len(d.faults)
	v := d.open("CacheEventEntry", entryFields, loc, raw)
	if v == nil {
		return
	}
	var k Key
	var invalid error
	if entryFields[:1].Read(v, raw, loc, &d.faults); v[0].Present {
		k, invalid = d.key(within(loc, "key"), v[0].Raw)
	}
	entryFields[1:].Read(v[1:], raw, loc, &d.faults)
	size, offset := v[1].Int(), int64(-1)
	if v[3].Present {
		offset = v[3].Int()
	}
	switch {
	case len(d.faults) > before:
	case size < 0:
		d.refuse(loc, raw, atLeast(0, "size_bytes", size))
	case offset < -1:
		d.refuse(loc, raw, fmt.Errorf("token_offset must be >= 0 or UNKNOWN_TOKEN_OFFSET (-1), got %d", offset))
	case invalid == nil:
		family, rank := g.family(&k.Key)
		c := g.add(family, rank, k.Hash, size)
		// LMCache takes any integers as token ids, but can use them only if all fit into 32 bits.
		if ids, odd := rest.TokenIDs(v[2].Ints, nil); odd < 0 && !v[2].Beyond() && len(ids) > 0 && g.wants(c, k.Hash) {
			g.content(k.Hash, offset, ids)
			g.claimParent(parentField.Find(raw)[0].Raw)
		}
	case d.invalid == nil:
		d.invalid = invalid
	}
}

// key reads a key. The error says why it is none, although its fields have the right types.
func (d *decoder) key(loc []any, raw []byte) (k Key, err error) {
	before := len(d.faults)
	v := d.open("EncodedObjectKey", keyFields, loc, raw)
	if v == nil {
		return k, nil
	}
	keyFields.Read(v, raw, loc, &d.faults)
	if len(d.faults) > before {
		return k, nil
	}
	k = Key{Digits: v[0].Str, Key: chunks.Key{Model: v[1].Str, Rank: v[2].Int(), Group: v[3].Int(), Salt: v[4].Str}}
	if k.Tags, err = TagsOf(v[5].Texts); err != nil {
		d.refuse(loc, raw, err)
	}
	if k.Hash, err = fromHex(k.Digits); err == nil {
		err = CheckModel(k.Model)
	}
	if err == nil && k.Group < 0 {
		err = errors.New("object_group_id must be >= 0")
	}
	if err == nil {
		err = CheckSalt(k.Salt)
	}
	if n := len(k.Hash); err == nil && (n < 1 || n > chunks.MaxHash) {
		err = fmt.Errorf("chunk_hash_hex must have 1 to %d bytes (got %d)", chunks.MaxHash, n)
	}
	return k, err
}

// CheckModel says what is wrong with the name of a model, in LMCache's words.
func CheckModel(name string) error {
	if strings.Contains(name, "@") {
		return errors.New("model_name must not contain '@'")
	}
	return nil
}

// CheckSalt says what is wrong with a tenant's salt.
func CheckSalt(salt string) error {
	switch {
	case strings.ContainsAny(salt, "@/\\\x00"):
		return errors.New(`cache_salt must not contain '@', '/', '\' or NUL`)
	case utf8.RuneCountInString(salt) > maxSalt:
		return fmt.Errorf("cache_salt exceeds max length %d", maxSalt)
	}
	return nil
}

// fromHex is Python's bytes.fromhex: pairs of digits, which may have white space around them.
func fromHex(s string) ([]byte, error) {
	if b, err := hex.DecodeString(s); err == nil {
		return b, nil
	}
	wrong := func(at int) error {
		return fmt.Errorf("non-hexadecimal number found in fromhex() arg at position %d", at)
	}
	if at := strings.IndexFunc(s, func(r rune) bool { return r >= utf8.RuneSelf }); at >= 0 {
		return nil, wrong(at)
	}
	var b []byte
	for i := 0; i < len(s); {
		if strings.IndexByte(" \t\n\v\f\r", s[i]) >= 0 {
			i++
			continue
		}
		for end := i + 2; i < end; i++ {
			if i >= len(s) || !strings.Contains("0123456789abcdefABCDEF", s[i:i+1]) {
				return nil, wrong(i)
			}
		}
		pair, _ := hex.DecodeString(s[i-2 : i])
		b = append(b, pair...)
	}
	return b, nil
}
