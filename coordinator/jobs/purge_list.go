package jobs

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/spelling"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// A purge lists the stores that LMCache can list, and deletes what it finds through the server that has listed it.
//
// It lists a shared pool in full through every server. No sample can show that two servers see the same bucket: a
// mirror has the same pages, except for the objects that a delete has not reached. And a newer LMCache may list objects
// whose names an older one cannot read.

const (
	// maxListedPools is the number of pools that a purge lists at once, and maxListers that of the servers of each.
	maxListedPools = 8
	maxListers     = 16
	// listPageDelay is the pause between two pages.
	listPageDelay = 50 * time.Millisecond
)

// listPools completes the inspections other than those of disks.
func (p *purger) listPools(t *plan.Task, inspections []*inspection) error {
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
	return plan.TryEach(t, byPool, maxListedPools, p.listPool)
}

// listPool empties a pool through its first server, and then looks through the others at the same time. Those that
// still see matches delete them one after the other, so that no object is counted twice.
func (p *purger) listPool(t *plan.Task, inspections []*inspection) error {
	first, others := inspections[0], inspections[1:]
	if err := p.deleteListed(t, first); err != nil {
		return err
	}
	look := func(t *plan.Task, i *inspection) error {
		i.preservesNames = first.preservesNames
		return p.list(t, i, false)
	}
	if err := plan.TryEach(t, others, maxListers, look); err != nil {
		return err
	}
	for _, i := range others {
		if i.keys == 0 {
			continue
		}
		if err := p.deleteListed(t, i); err != nil {
			return err
		}
	}
	return nil
}

// deleteListed lists a store and deletes the matches, for as long as that reduces them.
func (p *purger) deleteListed(t *plan.Task, i *inspection) error {
	if err := p.list(t, i, true); err != nil {
		return err
	}
	for i.done && i.keys > 0 {
		keys, bytes := i.keys, i.bytes
		if err := p.list(t, i, true); err != nil || !i.done {
			return err
		}
		p.progress.DeletedKeys += max(keys-i.keys, 0)
		p.progress.DeletedBytes += max(bytes-i.bytes, 0)
		if i.keys >= keys {
			return p.testGuesses(t, i)
		}
	}
	return nil
}

// list counts the matching objects in a store, and sends a delete for them if deletes is true. A failed listing is
// recorded in the inspection, and is not an error.
func (p *purger) list(t *plan.Task, i *inspection, deletes bool) error {
	i.done = false
	i.err = ""
	i.keys = 0
	i.bytes = 0
	token := ""
	respondedAt := p.Now()
	i.ambiguous = 0
	i.guessed = nil
	names := p.resolverFor(i)
	for {
		page := &plan.List{Server: i.server, Adapter: topology.Type(i.pool.Backend), Token: token}
		t.Do(page)
		pause := purgeRetryDelay
		switch {
		case page.Err == nil:
			if err := p.readPage(t, i, page, names, deletes); err != nil {
				return err
			}
			if page.Next == "" {
				i.done = true
				i.at = p.Now()
				i.err = p.listingGap(names)
				return nil
			}
			token = page.Next
			respondedAt = p.Now()
			pause = listPageDelay
		case plan.IsRejection(page.Err, "does not support listing"):
			return nil
		case p.Since(respondedAt) >= inspectionPatience:
			i.err = page.Err.Error()
			return nil
		}
		if err := p.sleep(t, pause); err != nil {
			return err
		}
	}
}

func (p *purger) readPage(t *plan.Task, i *inspection, page *plan.List, names *spelling.Resolver, deletes bool) error {
	q := &purgeRequest{holder: i.pool.Holder(), server: i.server}
	for _, object := range page.Objects {
		key := names.Guess(object.Key)
		if p.spec.Model == "" || i.preservesNames { // Every store accepts the listed names of a tenant's objects.
			key = object.Key
		}
		switch {
		case p.spec.Matches(key.Namespace()):
			q.keys = append(q.keys, key)
			i.keys++
			i.bytes += object.Size
			if key.Model != object.Model && len(i.guessed) < maxTestedGuesses {
				i.guessed = append(i.guessed, key)
			}
		case !i.preservesNames && names.MayStandFor(object.Model, p.spec.Model) &&
			p.spec.Matches(chunks.Namespace{Model: p.spec.Model, Salt: key.Salt}):
			i.ambiguous++
		}
	}
	if !deletes || len(q.keys) == 0 {
		return nil
	}
	return p.send(t, q)
}
