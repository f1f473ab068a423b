package chunks

import "github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"

// Each row has a minute stamp: the wall-clock minute at which its chunk was last stored or read, in any tier. The stamp
// has 14 bits and wraps around after eleven days. To keep old stamps from looking recent, Sweep makes an aging pass
// once a day, which clears the stamps that are older than MaxWindow.

// MaxWindow is the longest idle time, in minutes, that the table can measure for a chunk: one week.
const MaxWindow = 7 * minutesPerDay

// minutesPerDay is the interval between aging passes, and also the largest clock skew that minute stamps tolerate.
const minutesPerDay = 24 * 60

// SetMinute sets the time that the following Store and Access calls record as their chunks' last use. now is in Unix
// minutes, or 0 if the time is unknown, in which case those calls leave the recorded times unchanged. Only the writer
// may call SetMinute.
func (t *Table) SetMinute(now int64) {
	if now <= 0 {
		t.minuteStamp = 0
		return
	}
	t.minuteStamp = uint16(now%rows.MaxMinute) + 1
	if t.firstMinute == 0 {
		t.mu.Lock()
		t.firstMinute = now
		t.mu.Unlock()
	}
	elapsed := now - t.agingMinute // Negative if the clock was set back.
	if elapsed >= minutesPerDay || elapsed <= -minutesPerDay {
		t.agingMinute = now
		t.rowsToAge = t.rows.End() - 1
	}
}

// stampMinute records the current minute as the time of a row's last use, if the current minute is known.
func (t *Table) stampMinute(row *rows.Row) {
	if t.minuteStamp != 0 {
		row.SetMinute(t.minuteStamp)
	}
}

// idleMinutes returns the number of minutes from the last store or read of a row's chunk until nowMinute, a Unix
// minute. The result is negative, by up to a day, if the stamp came from a clock that is ahead. A row without a stamp
// counts as idle since the first minute that the table knew, or as just used if the table has never known the time.
func (t *Table) idleMinutes(row *rows.Row, nowMinute int64) int64 {
	switch stamp := int64(row.Minute()); {
	case stamp != 0:
		return (nowMinute+minutesPerDay-stamp+1)%rows.MaxMinute - minutesPerDay
	case t.firstMinute != 0:
		return nowMinute - t.firstMinute
	}
	return 0
}
