package jobs

import (
	"math"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
)

// A purge lists the stores that LMCache can list, and deletes what it finds through the server that has listed it.

const (
	// maxListedPools is the number of pools that a purge lists at once.
	maxListedPools = 8
	// listPageDelay is the pause between two pages.
	listPageDelay = 50 * time.Millisecond
	// largePoolKeys is the size from which a shared pool is listed in full through only one server. The others must
	// show that they see the same store: nine tenths of their first page must be among that listing's first keys.
	largePoolKeys = 50_000
)

// listPools completes the inspections other than those of disks.
func (p *purger) listPools(inspections []*inspection, then func()) {
	var pending []*poolLister
	for _, i := range inspections {
		if i.isDisk() {
			continue
		}
		if len(pending) == 0 || pending[len(pending)-1].inspections[0].pool != i.pool {
			pending = append(pending, &poolLister{purger: p})
		}
		l := pending[len(pending)-1]
		l.inspections = append(l.inspections, i)
	}
	finished := joinAll(maxListedPools, then)
	var next func()
	next = func() {
		if len(pending) == 0 {
			finished()
			return
		}
		l := pending[0]
		pending, l.then = pending[1:], next
		l.nextServer()
	}
	for range maxListedPools {
		next()
	}
}

// poolLister lists one pool through each of its servers in turn.
type poolLister struct {
	*purger
	// inspections holds the remaining servers, the current one first.
	inspections []*inspection
	then        func()
	// reference holds the first keys of a large listing without matches, or is nil.
	reference map[chunks.Name]bool
}

// listing is one pass over a store.
type listing struct {
	*inspection
	// previousKeys and previousBytes count the matches of the pass before, which were all sent a delete.
	previousKeys, previousBytes int64
	firstKeys                   map[chunks.Name]bool
	respondedAt                 time.Time
}

func (l *poolLister) nextServer() {
	if len(l.inspections) == 0 {
		l.then()
		return
	}
	i := l.inspections[0]
	l.inspections = l.inspections[1:]
	l.startPass(i, math.MaxInt64, 0)
}

func (l *poolLister) startPass(i *inspection, previousKeys, previousBytes int64) {
	i.keys, i.bytes = 0, 0
	l.listPage(&listing{
		inspection: i, previousKeys: previousKeys, previousBytes: previousBytes,
		firstKeys: map[chunks.Name]bool{}, respondedAt: l.Now(),
	}, "")
}

func (l *poolLister) listPage(pass *listing, token string) {
	page := &plan.List{Server: pass.server, Adapter: topology.Type(pass.pool.Backend), Token: token}
	l.Do(page, func() {
		switch {
		case plan.Refuses(page.Err, "does not support listing"):
			l.nextServer()
		case page.Err != nil && l.Since(pass.respondedAt) < inspectionPatience:
			l.wait(purgeRetryDelay, func() { l.listPage(pass, token) })
		case page.Err != nil:
			pass.err = page.Err.Error()
			l.nextServer()
		default:
			l.readPage(pass, page)
		}
	})
}

func (l *poolLister) readPage(pass *listing, page *plan.List) {
	q := &purgeRequest{holder: pass.pool.Holder(), server: pass.server}
	inReference := 0
	for _, object := range page.Objects {
		if l.spec.Matches(object.Space()) {
			q.keys = append(q.keys, object.Key)
			pass.keys, pass.bytes = pass.keys+1, pass.bytes+object.Size
		}
		if len(pass.firstKeys) < largePoolKeys {
			pass.firstKeys[object.Name()] = true
		}
		if l.reference[object.Name()] {
			inReference++
		}
	}
	sameStore := page.Token == "" && pass.keys == 0 && inReference > 0 && 10*inReference >= 9*len(page.Objects)
	next := func() {
		if page.Next == "" || sameStore {
			l.endPass(pass)
			return
		}
		pass.respondedAt = l.Now()
		l.wait(listPageDelay, func() { l.listPage(pass, page.Next) })
	}
	if len(q.keys) == 0 {
		next()
	} else {
		l.send(q, next)
	}
}

// endPass lists the store again for as long as the deletes reduce the matches.
func (l *poolLister) endPass(pass *listing) {
	if pass.previousKeys != math.MaxInt64 {
		l.progress.DeletedKeys += max(pass.previousKeys-pass.keys, 0)
		l.progress.DeletedBytes += max(pass.previousBytes-pass.bytes, 0)
	}
	if pass.keys > 0 && pass.keys < pass.previousKeys {
		l.startPass(pass.inspection, pass.keys, pass.bytes)
		return
	}
	pass.done = true
	if pass.keys == 0 && len(pass.firstKeys) == largePoolKeys {
		l.reference = pass.firstKeys
	}
	l.nextServer()
}
