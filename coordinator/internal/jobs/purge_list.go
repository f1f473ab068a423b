package jobs

import (
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
)

// A purge lists the stores that LMCache can list, and deletes what it finds through the server that has listed it.
//
// It lists a shared pool in full through every server. No sample can show that two servers see the same bucket: a
// mirror has the same pages, except for the objects that a delete has not reached.

const (
	// maxListedPools is the number of pools that a purge lists at once, and maxListers that of the servers of each.
	maxListedPools = 8
	maxListers     = 16
	// listPageDelay is the pause between two pages.
	listPageDelay = 50 * time.Millisecond
)

// listPools completes the inspections other than those of disks.
func (p *purger) listPools(inspections []*inspection, then func()) {
	var byPool [][]*inspection
	for _, i := range inspections {
		if i.isDisk() {
			continue
		}
		if len(byPool) == 0 || byPool[len(byPool)-1][0].pool != i.pool {
			byPool = append(byPool, nil)
		}
		byPool[len(byPool)-1] = append(byPool[len(byPool)-1], i)
	}
	forEach(byPool, maxListedPools, p.listPool, then)
}

// listPool empties a pool through its first server, and then looks through the others at the same time. Those that
// still see matches delete them one after the other, so that no object is counted twice.
func (p *purger) listPool(inspections []*inspection, then func()) {
	others := inspections[1:]
	look := func(i *inspection, then func()) { p.list(i, false, then) }
	p.deleteListed(inspections[0], func() {
		forEach(others, maxListers, look, func() {
			withMatches := slices.DeleteFunc(slices.Clone(others), func(i *inspection) bool { return i.keys == 0 })
			forEach(withMatches, 1, p.deleteListed, then)
		})
	})
}

// forEach runs work for each item, at most limit at a time, and calls then when all have finished.
func forEach[T any](items []T, limit int, work func(item T, then func()), then func()) {
	finished := joinAll(limit, then)
	var next func()
	next = func() {
		if len(items) == 0 {
			finished()
			return
		}
		item := items[0]
		items = items[1:]
		work(item, next)
	}
	for range limit {
		next()
	}
}

// deleteListed lists a store and deletes the matches, again and again for as long as that reduces them.
func (p *purger) deleteListed(i *inspection, then func()) {
	var previousKeys, previousBytes int64 = math.MaxInt64, 0
	var listed func()
	listed = func() {
		if i.done && previousKeys != math.MaxInt64 {
			p.progress.DeletedKeys += max(previousKeys-i.keys, 0)
			p.progress.DeletedBytes += max(previousBytes-i.bytes, 0)
		}
		if !i.done || i.keys == 0 || i.keys >= previousKeys {
			then()
			return
		}
		previousKeys, previousBytes = i.keys, i.bytes
		p.list(i, true, listed)
	}
	p.list(i, true, listed)
}

// listing is one pass over a store.
type listing struct {
	*inspection
	deletes     bool
	respondedAt time.Time
	then        func()
}

// list counts the matching objects in a store, and sends a delete for them if deletes is true.
func (p *purger) list(i *inspection, deletes bool, then func()) {
	i.done, i.err, i.keys, i.bytes = false, "", 0, 0
	p.listPage(&listing{inspection: i, deletes: deletes, respondedAt: p.Now(), then: then}, "")
}

func (p *purger) listPage(l *listing, token string) {
	page := &plan.List{Server: l.server, Adapter: topology.Type(l.pool.Backend), Token: token}
	p.Do(page, func() {
		switch {
		case plan.Refuses(page.Err, "does not support listing"):
			l.then()
		case page.Err != nil && p.Since(l.respondedAt) < inspectionPatience:
			p.wait(purgeRetryDelay, func() { p.listPage(l, token) })
		case page.Err != nil:
			l.err = page.Err.Error()
			l.then()
		default:
			p.readPage(l, page)
		}
	})
}

func (p *purger) readPage(l *listing, page *plan.List) {
	q := &purgeRequest{holder: l.pool.Holder(), server: l.server}
	for _, object := range page.Objects {
		if p.spec.Matches(object.Space()) {
			q.keys = append(q.keys, object.Key)
			l.keys, l.bytes = l.keys+1, l.bytes+object.Size
		}
	}
	next := func() {
		if l.done = page.Next == ""; l.done {
			l.at = p.Now()
			l.then()
			return
		}
		l.respondedAt = p.Now()
		p.wait(listPageDelay, func() { p.listPage(l, page.Next) })
	}
	if l.deletes && len(q.keys) > 0 {
		p.send(q, next)
	} else {
		next()
	}
}
