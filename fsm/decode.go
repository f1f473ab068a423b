package fsm

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// Entry is a decoded log entry, for tests and for people who look at a log; the
// FSM itself does not build one. Value is a WorkerBatch, registry.TermBegin,
// registry.LivenessReport, registry.EventCreate, registry.EventRun, registry.EventFinish,
// registry.Member, RemoveMember, RaiseLevel or Replace, and nil for an ignorable type that this
// build does not know.
type Entry struct {
	Type    Type
	Version uint8
	Value   any
}

// WorkerBatch is a batch of what workers sent. A record is a registry.Ops,
// registry.Registration, Deregistration, registry.SyncStart, registry.SyncBatch or
// registry.SyncEnd.
type WorkerBatch struct {
	Session registry.SessionID
	Number  uint64
	At      registry.Micros
	Records []any
}

// Deregistration says that a worker leaves.
type Deregistration struct {
	registry.WorkerRef
	At registry.Micros
}

// Decode reads an entry. The result shares no memory with it. The error is a
// *RefusedError.
func Decode(entry []byte) (Entry, error) {
	var d decoder
	_, value, r := d.read(entry, registry.NewestLevel)
	if r != nil {
		return Entry{}, r.at(0, entry)
	}
	if batch, ok := value.(*codec.Reader); ok {
		value = d.collect(batch)
	}
	env := envelopeOf(entry)
	return Entry{Type: env.typ, Version: env.version, Value: value}, nil
}

// Check returns an error if an FSM of this build would refuse the entry. A leader calls
// it before it proposes, because an entry that is refused after it has been committed
// stops every replica. The error is a *RefusedError.
//
// It knows no planes; use the method for their entries.
func Check(entry []byte) error { return (&decoder{}).check(entry, registry.NewestLevel) }

func (d *decoder) check(entry []byte, level int) error {
	if _, _, r := d.read(entry, level); r != nil {
		return r.at(0, entry)
	}
	return nil
}

// Check is the package's Check for those who propose entries to this FSM. It also knows its
// planes, and refuses their entries before the format level that these belong to.
func (f *FSM) Check(entry []byte) error {
	d := decoder{planes: f.opts.Planes}
	return d.check(entry, f.Registry().Level())
}

// Since returns the format level from which on an entry may be in the log.
func (f *FSM) Since(entry []byte) int {
	d := decoder{planes: f.opts.Planes}
	return max(d.kind(envelopeOf(entry)).since, registry.Level1)
}

// decoder holds memory that is reused for decoding.
type decoder struct {
	planes []Plane
	records
}

// kind returns what this build knows of an entry; it has no versions if that is nothing.
func (d *decoder) kind(env envelope) kind {
	if env.ofPlane() {
		return planeKind(d.planes, env)
	}
	k := kinds[env.typ]
	if env.version != k.newest {
		k.since = registry.Level1
	}
	return k
}

// read checks all of an entry for a cluster of a format level, and decodes its body. A worker batch is only
// checked: its value is the reader of its body, to be read record by record. An entry that may be skipped has none.
func (d *decoder) read(entry []byte, level int) (k kind, value any, r *RefusedError) {
	body, r := unseal(entry)
	if r != nil {
		return k, nil, r
	}
	env := envelopeOf(entry)
	switch k = d.kind(env); {
	case k.newest == 0 && env.typ >= TypeIgnorable:
	case env.typ == typeInvalid:
		r = refuse(damaged, "type 0 is not valid")
	case level < k.since:
		r = refuse(unknown, "not before format level %d, the cluster writes level %d", k.since, level)
	case env.ofPlane() && k.decode == nil:
		r = refuse(unknown, "this build does not know plane %d", env.plane)
	case env.ofPlane() && k.newest == 0:
		r = refuse(unknown, "this build does not know this type of plane %d", env.plane)
	case k.newest == 0:
		r = refuse(unknown, "this build knows the types 1 to %d", len(kinds))
	case env.version == 0:
		r = refuse(damaged, "version 0 is not valid")
	case env.version < k.oldest:
		r = refuse(outdated, "this build reads a %s from version %d on", k.name, k.oldest)
	case env.version > k.newest:
		r = refuse(unknown, "this build reads a %s up to version %d", k.name, k.newest)
	case !env.ofPlane() && (env.plane != planeInProcess || entry[3] != keyWidth):
		r = refuse(unknown, "plane %d with keys of %d bytes, this build knows plane %d with keys of %d bytes",
			env.plane, entry[3], planeInProcess, keyWidth)
	default:
		value = k.decode(d, body, env.version)
		body.End()
		r = refusalOf(body)
	}
	return k, value, r
}

// openBatch reads the body of an entry up to the first record.
func (d *decoder) openBatch(c *codec.Reader) (b WorkerBatch, records int) {
	c.Off = headerSize // also the second time
	d.f, d.lastAt = codec.Fields{In: c}, 0
	records = d.head(&d.f, &b, 0)
	return b, records
}

// checkBatch reads all records and keeps nothing: after it, reading them again
// cannot fail. It does not touch the keys, so it costs a few nanoseconds a record.
func (d *decoder) checkBatch(c *codec.Reader, _ uint8) any {
	d.skipKeys = true
	_, records := d.openBatch(c)
	for range records {
		if d.next(); c.Err != nil {
			break
		}
	}
	d.skipKeys = false
	return c
}

// collect copies all records of a batch that has been checked.
func (d *decoder) collect(c *codec.Reader) WorkerBatch {
	b, records := d.openBatch(c)
	for range records {
		d.scratch = nil // each has keys of its own
		record := d.next()
		if o, ok := record.(*registry.Ops); ok {
			o.Evict = slices.Clone(o.Evict)
			record = *o
		}
		b.Records = append(b.Records, record)
	}
	return b
}
