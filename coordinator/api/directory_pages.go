package api

import (
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

const (
	// minOrderedKeys is the size below which a list is cheap enough to be read from the table for every page.
	minOrderedKeys = 50_000
	// listingLifetime limits how old the order of a listing can be, and how long it takes memory.
	listingLifetime = time.Minute
	maxListings     = 4
)

// keyPager serves the pages of GET /directory/keys. The table has no sorted index, so finding one page means reading
// all of it. For a client that pages through a long list, the pager sorts the keys once instead. LMCache's API has no
// cursor, so it recognizes such a client by its second request with an offset. A first page is always current, and
// makes the following pages start from a new order. The zero value is ready to use, and is safe for concurrent use.
type keyPager struct {
	mu       sync.Mutex
	listings []*keyListing // oldest first
}

// keyListing is the state of the clients that page through the keys with one filter.
type keyListing struct {
	table  *chunks.Table // A restore replaces the table.
	filter chunks.Filter
	order  func() *chunks.Order // sorts the keys at its first call
	expiry *time.Timer
}

func (l *keyListing) is(table *chunks.Table, filter chunks.Filter) bool {
	return l.table == table && l.filter == filter
}

// page returns what table.List does, except that it may omit keys that were stored within listingLifetime.
func (p *keyPager) page(table *chunks.Table, filter chunks.Filter, offset, limit int) (int, []chunks.Entry) {
	if listing := p.find(table, filter); listing != nil {
		if offset > 0 {
			if total, page, ok := listing.order().Page(offset, limit); ok {
				if total-offset <= limit {
					p.remove(listing)
				}
				return total, page
			}
		}
		p.remove(listing)
	}
	total, page := table.List(filter, offset, limit)
	if offset > 0 && total >= minOrderedKeys && total-offset > limit {
		p.add(table, filter)
	}
	return total, page
}

func (p *keyPager) find(table *chunks.Table, filter chunks.Filter) *keyListing {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, l := range p.listings {
		if l.is(table, filter) {
			return l
		}
	}
	return nil
}

// add starts a listing, unless there are too many. Replacing one instead would make all of them sort for every page.
func (p *keyPager) add(table *chunks.Table, filter chunks.Filter) {
	p.mu.Lock()
	defer p.mu.Unlock()
	exists := slices.ContainsFunc(p.listings, func(l *keyListing) bool { return l.is(table, filter) })
	if !exists && len(p.listings) < maxListings {
		l := &keyListing{table: table, filter: filter,
			order: sync.OnceValue(func() *chunks.Order { return table.Order(filter) })}
		l.expiry = time.AfterFunc(listingLifetime, func() { p.remove(l) })
		p.listings = append(p.listings, l)
	}
}

func (p *keyPager) remove(listing *keyListing) {
	p.mu.Lock()
	defer p.mu.Unlock()
	listing.expiry.Stop()
	p.listings = slices.DeleteFunc(p.listings, func(l *keyListing) bool { return l == listing })
}
