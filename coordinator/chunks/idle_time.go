package chunks

import (
	"cmp"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Each row has a stamp: the minute at which its chunk was last stored or read, in any tier. A stamp wraps around after
// eight years. Snapshots below format level 5 have only short stamps, which wrap around after eleven days. The table
// interprets those relative to the first minute that it learns after loading them.

// MaxWindow is the longest time window of a query, in minutes: one week.
const MaxWindow = 7 * minutesPerDay

// minutesPerDay is also the largest clock skew that short stamps tolerate.
const minutesPerDay = 24 * 60

// minutes holds the Unix minutes that give the stamps their meaning. Each is 0 until the table learns the time.
type minutes struct {
	first     int64 // the first minute that the table knew
	reference int64 // the first minute that it knew since it loaded short stamps
	latest    int64 // the minute of the latest entry that had one
	// silentFrom and silentUntil are the minutes before and after the most recent period in which no entry recorded a
	// use. Snapshots do not keep them.
	silentFrom, silentUntil int64
}

// SetMinute sets the time that the following Store and Access calls record as their chunks' last use. now is in Unix
// minutes, or 0 if the time is unknown, in which case those calls leave the recorded times unchanged. Only the writer
// may call SetMinute.
func (t *Table) SetMinute(now int64) {
	if now <= 0 {
		t.stamp = 0
		return
	}
	t.stamp = rows.StampOf(now)
	if m := t.minutes; now != m.latest {
		if m.latest != 0 && now > m.latest+1 {
			m.silentFrom = m.latest
			m.silentUntil = now
		}
		m.first = cmp.Or(m.first, now)
		m.reference = cmp.Or(m.reference, now)
		m.latest = now
		t.mu.Lock()
		t.minutes = m
		t.mu.Unlock()
	}
}

// LastSilence returns the two Unix minutes between which the table has most recently recorded no use at all, or zeros.
// until is nowMinute if the silence continues.
func (t *Table) LastSilence(nowMinute int64) (from, until int64) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if m := t.minutes; m.latest != 0 && nowMinute > m.latest+1 {
		return m.latest, nowMinute
	}
	return t.minutes.silentFrom, t.minutes.silentUntil
}

// stampMinute records the current minute as the time of a row's last use. If the time is unknown, as in a repair, a new
// row gets an estimate: the latest known minute.
func (t *Table) stampMinute(row *rows.Row) {
	switch {
	case t.stamp != 0:
		row.SetStamp(t.stamp)
	case row.Empty() && t.minutes.latest != 0:
		row.SetStamp(rows.StampOf(t.minutes.latest) | rows.Estimated)
	}
}

// lastUse returns the latest Unix minute in which a chunk with the given stamp can have been used. now is the current
// minute.
func (m minutes) lastUse(stamp rows.Stamp, now int64) int64 {
	reference := cmp.Or(m.reference, now)
	switch {
	case stamp.IsLong():
		return stamp.Nearest(now)
	case stamp != 0:
		// A short stamp is a position in a cycle of MaxMinute minutes. Return the latest minute at that position that
		// is at most a day after the reference, which allows for clock skew.
		latest := reference + minutesPerDay
		position := int64(stamp) - 1
		return latest - (latest-position)%rows.MaxMinute
	}
	return reference // The chunk was indexed without a time, or its short stamp has been cleared.
}

// shorten returns a stamp as snapshots below format level 5 store it: 0 for an estimate or after MaxWindow.
func (m minutes) shorten(stamp rows.Stamp) uint16 {
	if stamp&rows.Estimated != 0 {
		return 0
	}
	if m.latest != 0 && m.latest-m.lastUse(stamp, m.latest) > MaxWindow {
		return 0
	}
	return stamp.Short()
}

// idleMinutes returns the number of minutes from the last store or read of a row's chunk until nowMinute, a Unix
// minute. The result is negative if the stamp came from a clock that is ahead. A chunk without a known use counts as
// idle since the first minute that the table knew, or as just used if the table has never known the time.
func (t *Table) idleMinutes(row *rows.Row, nowMinute int64) int64 {
	if stamp := row.Stamp(); stamp != 0 && stamp&rows.Estimated == 0 {
		return nowMinute - t.minutes.lastUse(stamp, nowMinute)
	}
	return nowMinute - cmp.Or(t.minutes.first, nowMinute)
}
