package fsm

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// Entry is a decoded log entry, for tests and for people who look at a log; the
// FSM itself does not build one. Value is a WorkerBatch, registry.TermBegin,
// registry.Lease, registry.EventCreate, registry.EventRun, registry.EventFinish,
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
	env, c, r := open(entry)
	if r == nil && !env.ignored {
		var value any
		if value, r = d.value(env, c); r == nil {
			if batch, ok := value.(*codec.Reader); ok {
				value = d.collect(batch)
			}
			return Entry{Type: env.typ, Version: env.version, Value: value}, nil
		}
	}
	if r != nil {
		return Entry{}, r.at(0, env)
	}
	return Entry{Type: env.typ, Version: env.version}, nil
}

// Check returns an error if an FSM of this build would refuse the entry. A leader calls
// it before it proposes, because an entry that is refused after it has been committed
// stops every replica. The error is a *RefusedError.
//
// It knows no planes; use the method for their entries.
func Check(entry []byte) error { return (&decoder{}).check(entry, registry.NewestLevel) }

func (d *decoder) check(entry []byte, level int) error {
	env, c, r := open(entry)
	if since := d.since(env); r == nil && level < since {
		r = refuse(unknown, "not before format level %d, the cluster writes level %d", since, level)
	}
	if r == nil && !env.ignored {
		_, r = d.value(env, c)
	}
	if r != nil {
		return r.at(0, env)
	}
	return nil
}

// since returns the format level from which on an entry may be in the log.
func (d *decoder) since(env envelope) int {
	if !env.ofPlane() {
		if k := kinds[env.typ]; env.version == k.newest {
			return max(k.since, registry.Level1)
		}
		return registry.Level1
	}
	for _, p := range d.planes {
		if l, ok := p.(Leveled); ok && p.Number() == env.plane {
			return max(PlaneLevel, l.Since(env.typ, env.version))
		}
	}
	return PlaneLevel
}

// Check is the package's Check for those who propose entries to this FSM. It also knows its
// planes, and refuses their entries before the format level that these belong to.
func (f *FSM) Check(entry []byte) error {
	d := decoder{planes: f.opts.Planes}
	return d.check(entry, f.Registry().Level())
}

// Since returns the format level from which on an entry may be in the log.
func (f *FSM) Since(entry []byte) int {
	if len(entry) < headerSize {
		return registry.Level1
	}
	d := decoder{planes: f.opts.Planes}
	return d.since(envelope{typ: Type(entry[0]), version: entry[1], plane: entry[2]})
}

// value decodes and checks the body of an entry. A worker batch is only checked;
// its value is the reader of its body, to be read record by record.
func (d *decoder) value(env envelope, c codec.Reader) (any, *RefusedError) {
	if env.ofPlane() {
		return d.ofPlane(env, c)
	}
	value := kinds[env.typ].decode(d, &c, env.version)
	c.End()
	return value, refusalOf(&c)
}

// decoder holds memory that is reused for decoding.
type decoder struct {
	planes []Plane
	records
}

// openBatch reads the body of an entry up to the first record.
func (d *decoder) openBatch(c *codec.Reader) (h batchHead) {
	c.Off = headerSize // also the second time
	d.f, d.lastAt = codec.Fields{In: c}, 0
	d.names.batch(&d.f, &h)
	return h
}

// checkBatch reads all records and keeps nothing: after it, reading them again
// cannot fail. It does not touch the keys, so it costs a few nanoseconds a record.
func (d *decoder) checkBatch(c *codec.Reader, _ uint8) any {
	d.skipKeys = true
	for range d.openBatch(c).records {
		if d.next(); c.Err != nil {
			break
		}
	}
	d.skipKeys = false
	return c
}

// collect copies all records of a batch that has been checked.
func (d *decoder) collect(c *codec.Reader) WorkerBatch {
	h := d.openBatch(c)
	b := WorkerBatch{Session: h.session, Number: h.number, At: h.at}
	for range h.records {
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
