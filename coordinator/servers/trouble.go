package servers

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

const (
	// reportedWithin is how long servers may take to report what they have deleted. Their
	// reports come every second, and may have to wait for an election.
	reportedWithin = 15 * time.Second
	// maxStrikes is how often in a row a server may confirm that it has deleted a key without
	// reporting it, although it does report others. Then the key is taken to be lost.
	maxStrikes = 3
	// remembered is how long it matters what went wrong.
	remembered = time.Hour
)

// share is what a tenant has in a pool.
type share struct {
	salt string
	directory.Pool
}

// trouble is what was wrong with the last deletes somewhere.
type trouble struct {
	until   time.Time // nothing is deleted there
	pause   time.Duration
	strikes map[chunks.Name]int
}

// trouble returns what there is with an address or a share, to be changed.
func (e *evictor) trouble(with any) *trouble {
	t := e.troubles[with]
	if t == nil {
		t = &trouble{}
		e.troubles[with] = t
	}
	return t
}

// again begins a pause, which is longer each time.
func (t *trouble) again(now time.Time) {
	t.pause = min(max(2*t.pause, time.Minute), 15*time.Minute)
	t.until = now.Add(t.pause)
}

// rests reports whether nothing is to be deleted at an address, or of a share.
func (e *evictor) rests(p *plan, what any) bool {
	t := e.troubles[what]
	return t != nil && p.now.Before(t.until)
}

// ended reports whether a round is over, and notes what went wrong: servers have reported what they have deleted, or
// are late.
func (e *evictor) ended(ctx context.Context, p *plan, now time.Time) bool {
	select {
	case <-p.sent:
	default:
		return false
	}
	table := e.opts.Directory.Chunks()
	var found chunks.Entry
	for _, r := range p.all() {
		r.due = slices.DeleteFunc(r.due, func(c victim) bool {
			if !c.from.Has(table, c.Key, &found) {
				r.reported++
				return true
			}
			return table.Used(c.Key) > r.clock || !e.stands(p, c.Salt) // it was needed, or there is more to decide
		})
		if len(r.due) > 0 && now.Before(p.late) {
			return false
		}
	}
	e.note(ctx, p, now)
	return true
}

// judge notes what of a share was deleted but not reported, and returns the keys that are lost.
//
// LMCache confirms deletes also if its storage refuses them all. So if nothing of a request was
// reported, that says nothing about the keys, and the share is left alone for a while.
func (e *evictor) judge(in share, unreported []victim, now time.Time) (lost []chunks.Key) {
	t, strikes, silent := e.trouble(in), make(map[chunks.Name]int, len(unreported)), (*request)(nil)
	for _, c := range unreported {
		k := c.Name()
		strikes[k] = t.strikes[k]
		if c.by.reported == 0 {
			silent = c.by
		} else if strikes[k]++; strikes[k] >= maxStrikes {
			lost = append(lost, c.Key)
		}
	}
	if t.strikes = strikes; silent == nil {
		t.until, t.pause = now, 0
		return lost
	}
	t.again(now)
	e.said.Log(e.opts.Logger.Warn, "silent",
		"a server has confirmed deletes, but reported none, so the keys stay in the directory; "+
			"it may not be allowed to delete in its storage", "server", silent.to.ID, "backend", in.Backend,
		"keys", len(silent.copies), "retry in", t.pause)
	return lost
}
