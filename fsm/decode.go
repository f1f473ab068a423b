package fsm

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// Entry is a decoded log entry, for tests and log inspection; the
// FSM itself does not build one. Value is a WorkerBatch, registry.TermBegin,
// registry.LivenessReport, registry.EventCreate, registry.EventRun, registry.EventFinish,
// registry.Member, RemoveMember, RaiseLevel or Replace, and nil for an ignorable type that this
// build does not know.
type Entry struct {
	Type    Type
	Version uint8
	Value   any
}

// WorkerBatch is a decoded batch of worker messages. A record is a registry.Ops,
// registry.Registration, Deregistration, registry.SyncStart, registry.SyncBatch or
// registry.SyncEnd.
type WorkerBatch struct {
	Session registry.SessionID
	Number  uint64
	At      registry.Micros
	Records []any
}

// Deregistration is the record that removes a worker from the registry.
type Deregistration struct {
	registry.WorkerRef
	At registry.Micros
}

// Decode reads an entry. The result shares no memory with it. The error is a
// *RejectedError.
func Decode(entry []byte) (Entry, error) {
	var d decoder
	_, value, r := d.read(entry, registry.NewestLevel)
	if r != nil {
		return Entry{}, r.withEntry(0, entry)
	}
	if batch, ok := value.(*codec.Reader); ok {
		value = d.collect(batch)
	}
	env := envelopeOf(entry)
	return Entry{Type: env.typ, Version: env.version, Value: value}, nil
}

// check returns a *RejectedError if the entry is invalid or requires a format level above level.
func (d *decoder) check(entry []byte, level int) error {
	if _, _, r := d.read(entry, level); r != nil {
		return r.withEntry(0, entry)
	}
	return nil
}

// Check returns a *RejectedError if this FSM or one of its planes would reject the entry, or if the entry requires a
// higher format level than the cluster has. A leader calls it before it proposes, because an entry that is rejected
// after it has been committed stops every replica.
func (f *FSM) Check(entry []byte) error {
	d := decoder{planes: f.opts.Planes}
	return d.check(entry, f.Registry().Level())
}

// Since returns the lowest format level at which the entry may be written to the log.
func (f *FSM) Since(entry []byte) int {
	d := decoder{planes: f.opts.Planes}
	return max(d.specFor(envelopeOf(entry)).minLevel, registry.Level1)
}

// decoder validates and decodes log entries. It reuses its buffers, so it is not safe for concurrent use.
type decoder struct {
	planes []Plane
	recordCodec
}

// specFor returns the spec for an entry's type and version. The spec's newest version is 0 if the type is unknown.
func (d *decoder) specFor(env envelope) entrySpec {
	if env.isPlaneEntry() {
		return planeEntrySpec(d.planes, env)
	}
	spec := entrySpecs[env.typ]
	if env.version != spec.newest {
		spec.minLevel = registry.Level1
	}
	return spec
}

// read validates an entry for a cluster at the given format level, and decodes its body. For a worker batch, value
// is the *codec.Reader of the validated body, from which the caller decodes one record at a time. For an unknown
// ignorable type, value is nil.
func (d *decoder) read(entry []byte, level int) (spec entrySpec, value any, r *RejectedError) {
	body, r := unseal(entry)
	if r != nil {
		return spec, nil, r
	}
	env := envelopeOf(entry)
	spec = d.specFor(env)
	hasKnownLayout := env.plane == planeInProcess && entry[3] == keyWidth
	switch {
	case spec.newest == 0 && env.typ >= TypeIgnorable:
	case env.typ == typeInvalid:
		r = refuse(damaged, "type 0 is not valid")
	case level < spec.minLevel:
		r = refuse(unknown, "not before format level %d, the cluster writes level %d", spec.minLevel, level)
	case env.isPlaneEntry() && spec.decode == nil:
		r = refuse(unknown, "this build does not know plane %d", env.plane)
	case env.isPlaneEntry() && spec.newest == 0:
		r = refuse(unknown, "this build does not know this type of plane %d", env.plane)
	case spec.newest == 0:
		r = refuse(unknown, "this build knows the types 1 to %d", len(entrySpecs))
	case env.version == 0:
		r = refuse(damaged, "version 0 is not valid")
	case env.version < spec.oldest:
		r = refuse(outdated, "this build reads a %s from version %d on", spec.name, spec.oldest)
	case env.version > spec.newest:
		r = refuse(unknown, "this build reads a %s up to version %d", spec.name, spec.newest)
	case !env.isPlaneEntry() && !hasKnownLayout:
		r = refuse(unknown, "plane %d with keys of %d bytes, this build knows plane %d with keys of %d bytes",
			env.plane, entry[3], planeInProcess, keyWidth)
	default:
		value = spec.decode(d, body, env.version)
		body.End()
		r = rejectionOf(body)
	}
	return spec, value, r
}

// openBatch decodes a worker batch up to its first record. It returns the batch's header and the number of records.
func (d *decoder) openBatch(c *codec.Reader) (b WorkerBatch, records int) {
	c.Off = headerSize // rewind: a batch is read once to validate it and once to apply it
	d.f = codec.Fields{In: c}
	d.lastAt = 0
	records = d.codeHeader(&d.f, &b, 0)
	return b, records
}

// checkBatch validates all records of a worker batch and returns c. If c has no error afterwards, decoding the
// records again cannot fail. Keys are skipped, so the check costs a few nanoseconds per record.
func (d *decoder) checkBatch(c *codec.Reader, _ uint8) any {
	d.skipKeys = true
	_, records := d.openBatch(c)
	for range records {
		d.decodeNext()
		if c.Err != nil {
			break
		}
	}
	d.skipKeys = false
	return c
}

// collect decodes a validated worker batch into a value that shares no memory with the entry or the decoder.
func (d *decoder) collect(c *codec.Reader) WorkerBatch {
	b, records := d.openBatch(c)
	for range records {
		d.keyBuf = nil // give each record its own key slice
		record := d.decodeNext()
		if o, ok := record.(*registry.Ops); ok {
			o.Evict = slices.Clone(o.Evict)
			record = *o
		}
		b.Records = append(b.Records, record)
	}
	return b
}
