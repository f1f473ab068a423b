package directory

import (
	"errors"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// State is the fleet: its chunk size and its members.
type State struct {
	ChunkSize int64 // 0 until it is bound
	Changes   Changes
	Servers   []Server // in the order in which they came
}

// Server is a registered MP server.
type Server struct {
	Registration
	// Again: it was registered already when it registered last.
	Again bool

	restored restoreMark // see Unverified
}

// Registration is what an MP server says of itself.
type Registration struct {
	ID       string
	IP       string
	HTTPPort int64
	Metadata map[string]string
	P2PURL   string // "" for none
	MQPort   int64  // 0 for none
	// Lease names this registration: whoever proposes it draws a random number. What is
	// judged later, such as a silence, is judged about a lease, so that a server which has
	// registered again meanwhile is left alone.
	Lease uint64
	At    registry.Micros
}

// Changes count what has happened to the members since the cluster began.
type Changes struct {
	Registered, Again, Deregistered, Expired uint64
}

// Whole is everything in a Directory but the table of placements.
type Whole struct {
	State
	Counts       Counts
	Cursors      []Cursor   // by instance
	Quotas       []Quota    // by salt
	DefaultQuota int64      // or None
	Positions    []Position // by source
	Pins         []Pin      // legacy pins, in the order in which they were first pinned
	Once         []uint64   // the changes of pins that are remembered
	Generation   uint64
	Old, Young   []Content // packed, in the order in which they came
	Losses       []Loss    // in the order in which they came
	Healing      Healing
	Jobs         []Job // in order of creation
	Tickets      Tickets
	PinObjects   PinState
	Restored     Restored
	// PrefixStoreOnly is true after Directory.DropGenerations. Old and Young are then empty.
	PrefixStoreOnly bool
}

// Captured is a Directory between two changes, to be read beside later ones.
type Captured struct {
	*chunks.Frozen // the table of placements; the field keeps its name
	state
}

// Capture returns what is there now, or nil if nothing has ever changed it. It takes little
// time. Only whoever changes the directory may call it, and has to call Release.
func (d *Directory) Capture() *Captured {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.untouched() {
		return nil
	}
	c := &Captured{d.Chunks().Snapshot(), d.state}
	c.servers, c.streams, c.quotas = d.servers.capture(), d.streams.capture(), d.quotas.capture()
	c.positions, c.pins, c.losses = d.positions.capture(), d.pins.capture(), d.losses.capture()
	c.jobs = jobTable{all: d.jobs.all.capture()}
	c.pinTable = d.pinTable.capture()
	c.contents.old.pages = slices.Clone(d.contents.old.pages)
	c.contents.young.pages = slices.Clone(d.contents.young.pages)
	c.tickets.Recent = slices.Clone(d.tickets.Recent)
	c.healing.Listing.Filter = slices.Clone(d.healing.Listing.Filter)
	return c
}

func (d *Directory) untouched() bool {
	if len(d.tickets.Recent) > 0 || d.prefixStoreOnly {
		return false
	}
	return d.chunkSize == 0 && d.changes == (Changes{}) && d.counts == (Counts{}) && d.defaultQuota == 0 &&
		len(d.once) == 0 && d.contents.generation == 0 && d.healing.untouched() && d.pinTable.untouched() &&
		d.streams.len()+d.quotas.len()+d.positions.len()+d.losses.len() == 0
}

// Whole returns everything but the table of placements.
func (c *Captured) Whole() *Whole {
	w := &Whole{
		State:  State{ChunkSize: c.chunkSize, Changes: c.changes, Servers: c.servers.all()},
		Counts: c.counts, Cursors: c.streams.all(), Quotas: bySalt(c.quotas.all()), DefaultQuota: c.defaultQuota - 1,
		Positions: c.positions.all(), Pins: c.pins.all(), Once: c.once, Losses: c.losses.all(), Healing: c.healing,
		Generation: c.contents.generation, Old: c.contents.old.pages.public(), Young: c.contents.young.pages.public(),
		PinObjects: c.pinTable.export(),
	}
	w.Tickets = c.tickets
	w.PrefixStoreOnly = c.prefixStoreOnly
	w.Restored = c.replicatedMarks()
	w.Jobs = c.jobs.all.all()
	slices.SortFunc(w.Cursors, func(a, b Cursor) int { return strings.Compare(a.Instance, b.Instance) })
	slices.SortFunc(w.Positions, func(a, b Position) int { return strings.Compare(a.Source, b.Source) })
	return w
}

// Load checks what Whole has returned, and returns what makes it and the table the state.
func (d *Directory) Load(w *Whole, table *chunks.Table) (install func(), err error) {
	s := state{
		chunkSize: w.ChunkSize, changes: w.Changes, counts: w.Counts, defaultQuota: w.DefaultQuota + 1, once: w.Once,
		healing: w.Healing,
	}
	err = errors.Join(
		s.servers.load("server", w.Servers, MaxServers, func(s *Server) string { return s.ID }),
		s.streams.load("stream", w.Cursors, MaxStreams, func(c *Cursor) string { return c.Instance }),
		s.quotas.load("quota", w.Quotas, MaxQuotas, func(q *Quota) string { return q.Salt }),
		s.positions.load("position", w.Positions, MaxPositions, func(p *Position) string { return p.Source }),
		s.losses.load("loss", w.Losses, maxLosses, func(l *Loss) Pool { return l.Pool }),
		w.Healing.check(),
		s.jobs.load(w.Jobs),
		s.pinTable.load(&w.PinObjects),
		s.loadMarks(w.Restored),
		s.pins.load("pin", w.Pins, MaxPins, func(p *Pin) chunks.Name { return pinOf(p.Key) }),
	)
	if err != nil {
		return nil, err
	}
	for p := range s.pins.each() {
		s.leases.add(pinOf(p.Key), p.Lease)
	}
	s.tickets = w.Tickets
	s.prefixStoreOnly = w.PrefixStoreOnly
	index := d.indexed(w.ChunkSize)
	s.contents.put(w.Old, index)
	s.contents.turn(w.Generation)
	s.contents.put(w.Young, index)
	return func() {
		d.replace(s, table)
		d.Prefixes().ImportDone()
		d.storePrefixes(w.Old)
		d.storePrefixes(w.Young)
	}, nil
}

// Reset makes the state that of a new Directory.
func (d *Directory) Reset() {
	d.replace(state{}, nil)
	d.Prefixes().Reset()
}

func (d *Directory) replace(s state, table *chunks.Table) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.state, d.dropped = s, nil
	d.joined.Add(1)
	d.noted.Add(1)
	d.loads++
	d.table.Store(table)
	d.indexPrefixFragments(d.chunkSize)
	d.Applied()
}
