package directory

import (
	"maps"
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// Lease says until when a key must stay.
type Lease struct {
	Until int64 // Unix seconds; 0: there is no lease
	Renew int64 // each use moves the end to so many seconds later; 0: none does
	Bytes int64 // what the key took when it was leased: chunks.Table.Weight
}

// leases is what follows from the pins that have one.
type leases struct {
	ends    map[int64]map[chunks.Name]bool // by Until
	first   int64                          // of the ends, or earlier
	bytes   map[string]int64               // by tenant
	renewed map[string]int                 // by tenant: how many each use renews
}

func (l *leases) add(name chunks.Name, x Lease) {
	if x.Until == 0 {
		return
	}
	if l.ends == nil {
		l.ends, l.bytes, l.renewed = map[int64]map[chunks.Name]bool{}, map[string]int64{}, map[string]int{}
	}
	if len(l.ends) == 0 || x.Until < l.first {
		l.first = x.Until
	}
	if l.ends[x.Until] == nil {
		l.ends[x.Until] = map[chunks.Name]bool{}
	}
	l.ends[x.Until][name] = true
	l.bytes[name.Salt] += x.Bytes
	if x.Renew > 0 {
		l.renewed[name.Salt]++
	}
}

func (l *leases) remove(name chunks.Name, x Lease) {
	if x.Until == 0 {
		return
	}
	if delete(l.ends[x.Until], name); len(l.ends[x.Until]) == 0 {
		delete(l.ends, x.Until)
	}
	if l.bytes[name.Salt] -= x.Bytes; l.bytes[name.Salt] == 0 {
		delete(l.bytes, name.Salt)
	}
	if x.Renew > 0 {
		if l.renewed[name.Salt]--; l.renewed[name.Salt] == 0 {
			delete(l.renewed, name.Salt)
		}
	}
}

// Leased is the result of a lease.
type Leased struct {
	Until int64 // the end of the first of the keys that ends; 0: it was refused
	Full  bool  // there would be more than MaxPins keys
	Bytes int64 // what the tenant would have leased, which is more than it may
}

// Lease keeps the keys of one tenant until a time, and renews that with each use if x.Renew is set. Of two
// leases, the later end and the longer renewal count. most is how much the tenant may have leased, or None. If
// that is not enough, nothing changes. The same once again changes nothing, either.
func (d *Directory) Lease(once uint64, keys []chunks.Key, x Lease, most int64) Leased {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(keys) == 0 || slices.Contains(d.once, once) {
		return Leased{Until: d.leasedUntil(keys)}
	}
	if !d.roomForPins(keys) {
		return Leased{Full: true}
	}
	all, more := d.leased(keys)
	if bytes := d.leasedBytes(keys[0].Salt) + more; most != None && bytes > most {
		return Leased{Bytes: bytes}
	}
	d.remember(once)
	for _, p := range all {
		p.Until, p.Renew = max(p.Until, x.Until), max(p.Renew, x.Renew)
		d.setPin(p)
	}
	return Leased{Until: d.leasedUntil(keys)}
}

func (d *Directory) leasedUntil(keys []chunks.Key) (until int64) {
	for i, k := range keys {
		if p := d.pin(k); i == 0 || p.Until < until {
			until = p.Until
		}
	}
	return until
}

// leased returns the pins of keys with what they take now, and how much more that is than what is leased of them.
func (d *Directory) leased(keys []chunks.Key) (all []Pin, more int64) {
	table := d.Chunks()
	for _, k := range keys {
		p := d.pin(k)
		more -= p.Bytes
		p.Bytes = table.Weight(k)
		more += p.Bytes
		all = append(all, p)
	}
	return all, more
}

// Leases returns the leased bytes of each tenant.
func (d *Directory) Leases() map[string]int64 {
	d.mu.RLock()
	defer d.mu.RUnlock()
	total := make(map[string]int64)
	maps.Copy(total, d.leases.bytes)
	for salt, bytes := range d.pinTable.leasedBytes {
		total[salt] += bytes
	}
	return total
}

// leasedBytes returns the leased bytes of one tenant. The caller holds mu.
func (d *Directory) leasedBytes(salt string) int64 {
	return d.leases.bytes[salt] + d.pinTable.leasedBytes[salt]
}

// WouldLease returns how much a tenant would have leased with these keys.
func (d *Directory) WouldLease(salt string, keys []chunks.Key) int64 {
	d.mu.RLock()
	bytes := d.leasedBytes(salt)
	d.mu.RUnlock()
	for some := range slices.Chunk(keys, 1000) { // changes do not wait for all of them
		d.mu.RLock()
		_, more := d.leased(some)
		d.mu.RUnlock()
		bytes += more
	}
	return bytes
}

// renew moves the end of the leases that each use renews, if a batch has read their keys at a known time. Only whoever
// changes the directory may call it.
func (d *Directory) renew(b *Batch, at int64) {
	renews := func(f chunks.Family) bool { return d.leases.renewed[f.Salt] > 0 }
	if at == 0 || b.Type != Access || len(d.leases.renewed) == 0 || !slices.ContainsFunc(b.Families, renews) {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	n := 0
	for k := range chunks.Keys(b.Families, b.Runs) {
		if p, ok := d.pins.get(pinOf(k)); ok && p.Renew > 0 && at+p.Renew > p.Until {
			renewed := *p
			renewed.Until = at + p.Renew
			d.setPin(renewed)
		}
		n++
		d.letReadersIn(n)
	}
}

// LeasesEnded reports whether any lease or pin upload may have expired.
func (d *Directory) LeasesEnded(now int64) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return len(d.leases.ends) > 0 && d.leases.first <= now || d.pinTable.expiryDue(now)
}

// endLeases ends those whose time is over.
func (d *Directory) endLeases(now int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	n := 0
	d.leases.first = math.MaxInt64
	for until, names := range d.leases.ends {
		if until > now {
			d.leases.first = min(d.leases.first, until)
			continue
		}
		for name := range names {
			p, _ := d.pins.get(name)
			ended := *p
			ended.Lease = Lease{}
			d.setPin(ended)
			n++
			d.letReadersIn(n)
		}
	}
}

// letReadersIn gives the lock away for a moment, now and then in a long change. Only whoever changes the directory may
// call it.
func (d *Directory) letReadersIn(n int) {
	if n%64 == 63 {
		d.mu.Unlock()
		d.mu.Lock()
	}
}
