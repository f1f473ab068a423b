package directory

import (
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file applies batches of cache events: it rejects duplicate and stale batches, advances the
// server's stream, and detects gaps.

// Apply is ApplyAt with an unknown time.
func (d *Directory) Apply(b *Batch) Verdict { return d.ApplyAt(b, 0) }

// ApplyAt applies a batch of an entry that was written below format level 4, unless the batch is stale
// or a duplicate. now is the time of the entry in Unix seconds, or 0 if it is unknown.
func (d *Directory) ApplyAt(b *Batch, now int64) Verdict {
	return d.applyBatch(b, now, clockRule{directory: d, proposedAt: now})
}

// ApplyOrdered is ApplyAt for entries from format level 4 on. It never compares the server's clock with
// the clock of a replica.
func (d *Directory) ApplyOrdered(b *Batch, now int64) Verdict {
	return d.applyBatch(b, now, orderRule{})
}

func (d *Directory) applyBatch(b *Batch, now int64, rule incarnationRule) Verdict {
	if b.Seq == 0 && len(b.Runs) == 0 {
		d.learn(b)
		return Learned
	}
	d.mu.Lock()
	verdict := d.admitBatch(b, now, rule)
	*d.counts.counter(verdict)++
	if verdict == Applied {
		d.recordChangedChunks(b)
		d.recordLastBatch(b, now)
	}
	d.mu.Unlock()
	if verdict == Applied {
		d.learn(b)
		d.notifyDeletes(b)
		b.applyTo(d.Chunks()) // The table has its own lock, which it releases between groups of chunks.
		d.renew(b, now)
		d.renewPinObjects(b, now)
		d.notifyStreamObservers(b)
	}
	d.notifyBatch(b, verdict)
	return verdict
}

// applyTo applies the stores, deletes or accesses of a batch to a table.
func (b *Batch) applyTo(t *chunks.Table) {
	switch b.Type {
	case Store:
		t.Store(b.Holder, b.Families, b.Runs)
	case Delete:
		t.Delete(b.Holder, b.Families, b.Runs)
	case Access:
		t.Access(b.Tier, b.Families, b.Runs)
	}
}

// Position returns the position of the batch in its stream.
func (b *Batch) Position() Place { return Place{Seq: b.Seq, Part: b.Part} }

// NextPosition returns the position that follows the batch in its stream.
func (b *Batch) NextPosition() Place {
	if b.More {
		return Place{Seq: b.Seq, Part: b.Part + 1}
	}
	return Place{Seq: b.Seq + 1}
}

// Refuse counts batches that were rejected without being read.
func (d *Directory) Refuse(batches int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.counts.Refused += uint64(batches)
}

// admitBatch decides whether a batch is applied, and advances the server's stream. The first batch of a
// new process removes the previous process's L1 from the index. The caller holds d.mu.
func (d *Directory) admitBatch(b *Batch, now int64, rule incarnationRule) Verdict {
	before, tracked := d.streams.get(b.Instance)
	if !tracked && !d.admitStream(b, now) {
		return Refused
	}
	var c Cursor
	newProcess := false
	switch {
	case !tracked:
		c = newCursor(b.Instance, b.Incarnation)
	case before.Incarnation < 0: // The server deregistered before this first batch arrived.
		c = *before
		c.Incarnation = b.Incarnation
		tracked = false
	case before.Incarnation != b.Incarnation:
		if !rule.startsProcess(before, b) {
			return Stale
		}
		c = before.forNewProcess(b.Incarnation)
		c.Renewed = before.Renewed
		newProcess = true
	default:
		c = *before
	}

	// The L1 and the capacities of a deregistered server are gone. Its L2 outlives it.
	obsolete := c.Left && (b.Tier == chunks.L1 || b.Type == Config)
	if b.Position().before(c.Next) {
		switch {
		case obsolete:
			return Stale
		case c.skipped(b.Position()):
			return Late
		}
		return Duplicate
	}
	if !obsolete {
		if limit := d.batchLimit(&c, b); limit != "" {
			d.recordRejection(b.Instance, limit, now)
			return Refused
		}
		if b.Type == Config {
			c.declare(b)
		}
	}

	if newProcess {
		d.markPoolsAfterRestart(&c, b.Sent)
		d.Chunks().Drop(b.Instance)
	}
	d.advance(&c, b, tracked)
	d.recordMount(&c, b)
	if tracked && b.Type == Config && !slices.Equal(before.pools(), c.pools()) {
		d.joined.Add(1)
	}
	if obsolete {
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
	if c.Renewed {
		c.Renewed = !rule.followsRegistration(before, b)
	}
	if c.Renewed && announcesProcess(before, b) {
		d.recordGreeting(b)
	}
	d.streams.set(b.Instance, c)
	return Applied
}

// advance moves the cursor past the batch and records any loss that the batch reveals. Skipped batches
// are counted only if tracked is true, because a new stream may start long after its server did.
func (d *Directory) advance(c *Cursor, b *Batch, tracked bool) {
	missingBefore, droppedBefore := c.Missing, c.Dropped
	gap := c.Next.before(b.Position())
	if gap {
		c.Holes = append(slices.Clone(c.Holes), Hole{From: c.Next, To: b.Position()})
		c.Holes = c.Holes[max(0, len(c.Holes)-maxHoles):]
	}
	if gap && tracked {
		lost := b.Seq - c.Next.Seq
		if b.Part > 0 { // The beginning of this batch is missing too.
			lost++
		}
		c.Missing += lost
		d.counts.Missing += uint64(lost)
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
		c.markGap(c.Sent)
		for _, m := range c.Mounts {
			d.markPoolIncomplete(c.pool(m), true, c.Sent, c.Missing-missingBefore, c.Dropped-droppedBefore)
		}
	}
	c.Next = b.NextPosition()
}

// admitStream makes room for the stream that begins with b, or records the limit that prevents it. From format level 4
// on, it evicts no other stream for a batch that exceeds another limit.
func (d *Directory) admitStream(b *Batch, now int64) bool {
	limit := ""
	if d.KnowsLevel4() {
		c := newCursor(b.Instance, b.Incarnation)
		limit = d.batchLimit(&c, b)
	}
	if limit == "" && !d.makeRoomForStream() {
		limit = fmt.Sprintf("at most %d servers can report events", MaxStreams)
	}
	if limit != "" {
		d.recordRejection(b.Instance, limit, now)
	}
	return limit == ""
}

// makeRoomForStream reports whether another stream can be added. At MaxStreams, it removes the stream of
// the server that has been absent for the longest time.
func (d *Directory) makeRoomForStream() bool {
	if d.streams.len() < MaxStreams {
		return true
	}
	var oldest *Cursor
	for c := range d.streams.each() {
		if !c.Silent {
			continue
		}
		if oldest == nil || c.Since < oldest.Since || c.Since == oldest.Since && c.Instance < oldest.Instance {
			oldest = c
		}
	}
	if oldest == nil {
		return false
	}
	d.drop(oldest.Instance)
	return true
}
