package directory

import (
	"fmt"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// Limits of what is remembered of the servers' reports. They are part of the state's rules.
const (
	// MaxStreams is how many servers' reports are followed, those that have left included.
	MaxStreams = 2 * MaxServers
	// MaxCapacities is how many holders a server can declare a capacity for.
	MaxCapacities = 64

	maxHoles = 16 // of a stream; the oldest is forgotten first
	maxEnded = 8  // incarnations of a server, likewise

	// silentFor is how long what a silent server holds in L1 is kept, in case that it comes
	// back, and leftFor how long one that has deregistered is remembered.
	silentFor registry.Micros = 3600e6
	leftFor   registry.Micros = 24 * 3600e6
)

// Cursor is how far the reports of one server have come.
type Cursor struct {
	Instance    string
	Incarnation int64           // -1: it left before its first report
	Next        Place           // of what comes next if nothing is lost
	Gap         bool            // something was lost
	GapSince    registry.Micros // by the server's clock; 0 if unknown
	// Missing are batches that never came, and Dropped events that the server lost, since
	// the incarnation began, or the cursor.
	Missing, Dropped int64
	Reported         int64 // the server's own count of lost events; -1 if it is not known yet
	Sent             registry.Micros
	Holes            []Hole  // ascending
	Ended            []int64 // earlier incarnations, the newest last

	// Left: it has deregistered. Until it registers again, or a new process speaks, its
	// reports on L1 and its capacities are refused.
	Left bool
	// Silent: nothing was heard from it within the timeout. Its L1 is hidden until it is.
	Silent bool
	Since  registry.Micros // when it left or fell silent
	// Renewed: it has registered, and sent no report since that came here. So its next one may
	// come from a new process, even one whose clock was set back.
	Renewed bool

	Revision   int64 // of the capacities; -1 if the next ones replace them
	Capacities []Declared
	Mounts     []Mount // the pools of L2 that it has reported anything of
}

// Place is that of a part of a batch in a stream.
type Place struct{ Seq, Part int64 }

func (p Place) before(q Place) bool { return p.Seq < q.Seq || p.Seq == q.Seq && p.Part < q.Part }

// Hole is a range of places that were skipped: from the first one, and before the second.
type Hole struct{ From, To Place }

// Declared is the capacity of one of a server's holders.
type Declared struct {
	Tier    chunks.Tier
	Backend string
	Shared  bool
	Bytes   int64
}

// Counts are verdicts on batches, and losses, since the cluster began.
type Counts struct {
	Applied, Duplicate, Late, Stale, Refused uint64
	Missing, Dropped                         uint64
}

func (n *Counts) of(v Verdict) *uint64 {
	return [...]*uint64{
		Applied: &n.Applied, Duplicate: &n.Duplicate, Late: &n.Late, Stale: &n.Stale, Refused: &n.Refused,
	}[v]
}

// Stream is what is known of the reports of one server that speaks.
type Stream struct {
	Instance    string          `json:"-"`
	Incarnation int64           `json:"incarnation"`
	Seq         int64           `json:"last_seq"` // the newest batch
	Gap         bool            `json:"gap_detected"`
	Missing     int64           `json:"missing_batches"`
	Dropped     int64           `json:"events_dropped"`
	Sent        registry.Micros `json:"-"` // the newest batch that said so
	GapSince    registry.Micros `json:"-"` // by the server's clock; 0 if unknown
}

func newCursor(instance string, incarnation int64) Cursor {
	return Cursor{Instance: instance, Incarnation: incarnation, Next: Place{Seq: 1}, Reported: -1, Revision: -1}
}

// Apply is ApplyAt an unknown time.
func (d *Directory) Apply(b *Batch) Verdict { return d.ApplyAt(b, 0) }

// ApplyAt applies a batch, unless it is too old or was applied before. now is when it was proposed, in Unix seconds; 0
// if unknown.
func (d *Directory) ApplyAt(b *Batch, now int64) Verdict {
	if b.Seq == 0 && len(b.Runs) == 0 {
		d.learn(b)
		return Learned
	}
	d.mu.Lock()
	v := d.judge(b, now)
	*d.counts.of(v)++
	if v == Applied {
		d.touch(b)
	}
	d.mu.Unlock()
	if v == Applied {
		d.learn(b)
		d.notifyDeletes(b)
		b.change(d.Chunks()) // which has locks of its own, and is not changed at once
		d.renew(b, now)
		d.renewPinObjects(b, now)
	}
	return v
}

// change applies what a batch says of placements.
func (b *Batch) change(t *chunks.Table) {
	switch b.Type {
	case Store:
		t.Store(b.Holder, b.Families, b.Runs)
	case Delete:
		t.Delete(b.Holder, b.Families, b.Runs)
	case Access:
		t.Access(b.Tier, b.Families, b.Runs)
	}
}

// Refuse counts batches that are refused unseen.
func (d *Directory) Refuse(batches int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.counts.Refused += uint64(batches)
}

// judge decides about a batch, and moves the cursor. If it comes from a new process, what the one before held in L1
// is gone; if the server was silent, it is not any more.
func (d *Directory) judge(b *Batch, now int64) Verdict {
	known, tracked := d.streams.get(b.Instance)
	if !tracked && !d.admitStream(b, now) {
		return Refused
	}
	var c Cursor
	ended := false
	switch {
	case !tracked:
		c = newCursor(b.Instance, b.Incarnation)
	case known.Incarnation < 0: // it left before its first report: this is from then
		c = *known
		c.Incarnation, tracked = b.Incarnation, false
	case known.Incarnation != b.Incarnation:
		over := slices.Contains(known.Ended, b.Incarnation) || b.Incarnation < known.Incarnation && !known.Renewed
		if over && !d.outlives(b, known, now) {
			return Stale
		}
		c = known.next(b.Incarnation)
		c.Renewed = known.Renewed
		ended = true
	default:
		c = *known
	}
	at := Place{b.Seq, b.Part}
	barred := c.Left && (b.Tier == chunks.L1 || b.Type == Config)
	switch {
	case at.before(c.Next):
		switch {
		case barred:
			return Stale
		case c.skipped(at):
			return Late
		}
		return Duplicate
	case barred:
	default:
		if limit := d.batchLimit(&c, b); limit != "" {
			d.recordRejection(b.Instance, limit, now)
			return Refused
		}
		if b.Type == Config {
			c.declare(b)
		}
	}
	if ended {
		d.restarted(&c, b.Sent)
		d.Chunks().Drop(b.Instance)
	}
	d.advance(&c, b, tracked)
	d.mount(&c, b)
	if tracked && b.Type == Config && !slices.Equal(known.pools(), c.pools()) {
		d.joined.Add(1)
	}
	if barred {
		d.streams.set(b.Instance, c)
		return Stale
	}
	if c.Silent {
		c.Silent = false
		d.Chunks().Show(b.Instance)
	}
	if !c.Left {
		c.Since = 0
	}
	c.Renewed = c.Renewed && d.isOlder(b)
	if c.Renewed && (ended || b.Type == Config) {
		d.recordGreeting(b)
	}
	d.streams.set(b.Instance, c)
	return Applied
}

// isOlder reports whether a batch was sent before its server registered last, so that it may
// come from the process before.
func (d *Directory) isOlder(b *Batch) bool {
	s, ok := d.servers.get(b.Instance)
	return ok && b.Sent != 0 && b.Sent <= s.At
}

// lately is for how many seconds a batch shows that its process lives. Clocks must agree within that.
const lately = 30

// outlives reports whether a batch comes from the process that lives, although the cursor is that of another one: it
// was sent just now, and after the server has registered, while the other one has sent nothing since then, nor lately.
func (d *Directory) outlives(b *Batch, other *Cursor, now int64) bool {
	recent := func(sent registry.Micros) bool { return max(now-int64(sent/1e6), int64(sent/1e6)-now) <= lately }
	s, registered := d.servers.get(b.Instance)
	return now != 0 && registered && b.Sent > s.At && recent(b.Sent) &&
		other.Sent != 0 && other.Sent <= s.At && !recent(other.Sent)
}

// next returns the cursor of a new process of the same server.
func (c *Cursor) next(incarnation int64) Cursor {
	n := newCursor(c.Instance, incarnation)
	n.Reported = 0
	n.Ended = append(slices.Clone(c.Ended), c.Incarnation)
	n.Ended = n.Ended[max(0, len(n.Ended)-maxEnded):]
	n.Capacities, n.Mounts = c.Capacities, c.Mounts
	return n
}

func (c *Cursor) skipped(at Place) bool {
	return slices.ContainsFunc(c.Holes, func(h Hole) bool { return !at.before(h.From) && at.before(h.To) })
}

// advance moves the cursor behind the batch, and notes what is missing before it. tracked:
// the stream was followed before, so what was skipped was lost.
func (d *Directory) advance(c *Cursor, b *Batch, tracked bool) {
	at := Place{b.Seq, b.Part}
	missing, dropped, gap := c.Missing, c.Dropped, false
	if c.Next.before(at) {
		gap = true
		c.Holes = append(slices.Clone(c.Holes), Hole{c.Next, at})
		c.Holes = c.Holes[max(0, len(c.Holes)-maxHoles):]
		if tracked {
			lost := b.Seq - c.Next.Seq
			if b.Part > 0 { // of this one, too, something is missing
				lost++
			}
			c.Missing += lost
			d.counts.Missing += uint64(lost)
		}
	}
	if c.Reported < 0 && b.Seq == 1 {
		c.Reported = 0
	}
	if lost := b.Dropped - c.Reported; c.Reported >= 0 && lost > 0 {
		gap = true
		d.addLost(&c.Dropped, lost)
		d.counts.Dropped += uint64(lost)
	}
	c.Reported = b.Dropped
	if b.Sent != 0 {
		c.Sent = b.Sent
	}
	if gap {
		if !c.Gap {
			c.Gap, c.GapSince = true, c.Sent
		}
		for _, m := range c.Mounts {
			d.lose(c.pool(m), true, c.Sent, c.Missing-missing, c.Dropped-dropped)
		}
	}
	if c.Next = (Place{b.Seq + 1, 0}); b.More {
		c.Next = Place{b.Seq, b.Part + 1}
	}
}

// declare records a capacity that capacityLimit has accepted. A declaration consists of the batches with one revision,
// and a newer revision replaces it.
func (c *Cursor) declare(b *Batch) {
	if b.Revision < c.Revision {
		return
	}
	var all []Declared
	if b.Revision == c.Revision {
		all = slices.Clone(c.Capacities)
	}
	one := Declared{b.Tier, b.Backend, b.Shared, b.Capacity}
	i := slices.IndexFunc(all, func(o Declared) bool {
		o.Bytes = one.Bytes
		return o == one
	})
	if i >= 0 {
		all[i] = one
	} else {
		all = append(all, one)
	}
	c.Revision, c.Capacities = b.Revision, all
}

// admitStream makes room for the stream that begins with b, or records the limit that prevents it. From format level 4
// on, it evicts no other stream for a batch that exceeds another limit.
func (d *Directory) admitStream(b *Batch, now int64) bool {
	limit := ""
	if d.KnowsLevel4() {
		c := newCursor(b.Instance, b.Incarnation)
		limit = d.batchLimit(&c, b)
	}
	if limit == "" && !d.room() {
		limit = fmt.Sprintf("at most %d servers can report events", MaxStreams)
	}
	if limit != "" {
		d.recordRejection(b.Instance, limit, now)
	}
	return limit == ""
}

// room reports whether another stream can be followed. If there are MaxStreams, the server that
// has been away for longest is forgotten for it.
func (d *Directory) room() bool {
	if d.streams.len() < MaxStreams {
		return true
	}
	var oldest *Cursor
	for c := range d.streams.each() {
		if c.Silent &&
			(oldest == nil || c.Since < oldest.Since || c.Since == oldest.Since && c.Instance < oldest.Instance) {
			oldest = c
		}
	}
	if oldest == nil {
		return false
	}
	d.drop(oldest.Instance)
	return true
}

// cursors returns all streams, by instance, to be read only.
func (d *Directory) cursors() []*Cursor {
	byInstance := func(a, b *Cursor) int { return strings.Compare(a.Instance, b.Instance) }
	return slices.SortedFunc(listed(d, &d.streams).each(), byInstance)
}

// Streams returns the streams of all servers that speak, by instance.
func (d *Directory) Streams() []Stream {
	var out []Stream
	for _, c := range d.cursors() {
		if c.Silent || c.Incarnation < 0 {
			continue
		}
		s := Stream{c.Instance, c.Incarnation, c.Next.Seq, c.Gap, c.Missing, c.Dropped, c.Sent, c.GapSince}
		if c.Next.Part == 0 {
			s.Seq--
		}
		out = append(out, s)
	}
	return out
}

// Counts returns what became of all batches.
func (d *Directory) Counts() Counts {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.counts
}

// Capacity is what a server has declared of one of its holders.
type Capacity struct {
	chunks.Holder
	Bytes int64
}

// Capacities returns all that are declared, by instance.
func (d *Directory) Capacities() []Capacity {
	var out []Capacity
	for _, c := range d.cursors() {
		for _, o := range c.Capacities {
			h := chunks.Holder{Instance: c.Instance, Incarnation: c.Incarnation, Tier: o.Tier, Backend: o.Backend}
			h.Shared = o.Shared
			out = append(out, Capacity{h, o.Bytes})
		}
	}
	return out
}

// pools returns the pools of L2 that a server has now: those that its process has declared, which says all there are
// after each registration. Without a declaration, they are those of which it has reported anything.
func (c *Cursor) pools() (all []Mount) {
	if len(c.Capacities) == 0 {
		return c.Mounts
	}
	for _, o := range c.Capacities {
		if m := (Mount{o.Backend, o.Shared}); o.Tier == chunks.L2 && !slices.Contains(all, m) {
			all = append(all, m)
		}
	}
	return all
}

// Incarnation returns which process of a server has reported last, or -1.
func (d *Directory) Incarnation(instance string) int64 {
	if c, ok := find(d, &d.streams, instance); ok {
		return c.Incarnation
	}
	return -1
}

// Adapters returns the backends in L2 that a server has, in its own order.
func (d *Directory) Adapters(instance string) (all []string) {
	c, _ := find(d, &d.streams, instance)
	for _, m := range c.pools() {
		if m.Backend != peers && !slices.Contains(all, m.Backend) {
			all = append(all, m.Backend)
		}
	}
	return all
}
