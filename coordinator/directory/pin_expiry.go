package directory

import (
	"cmp"
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// renewal records the latest read of a chunk that has renewed the leases ending with that chunk. An equal read cannot
// extend those leases further, so it is skipped, which keeps a hot prompt with many leases cheap. The record does not
// affect the replicated state.
type renewal struct {
	at     int64 // Unix seconds
	family chunks.Family
}

// renewPinObjects restarts the TTL of each renewable lease whose last chunk an Access batch names. Reads of earlier
// chunks do not count: other prompts with the same prefix would keep an abandoned lease alive. at is the time of the
// entry in Unix seconds, or 0 if it is unknown. The caller is the writer and must not hold d.mu.
func (d *Directory) renewPinObjects(b *Batch, at int64) {
	t := &d.pinTable
	if at == 0 || b.Type != Access || len(t.renewable) == 0 {
		return
	}
	for _, run := range b.Runs {
		family := &b.Families[run.Family]
		if t.renewableTenants[family.Salt] == 0 {
			continue
		}
		for hash := range slices.Chunk(run.Hashes, family.Width) {
			leases := t.renewable[string(hash)]
			if len(leases) == 0 {
				continue
			}
			read := renewal{at: at, family: *family}
			if t.lastRenewal[string(hash)] == read {
				continue
			}
			t.lastRenewal[string(hash)] = read
			for _, key := range leases {
				o, _ := t.objects.get(key)
				if at+o.Renew > o.Until && o.Scope.covers(family) {
					d.extendLease(key, at+o.Renew)
				}
			}
		}
	}
}

// covers reports whether the keys of a family have the scope's model, tenant, tags and world size.
func (s *PinScope) covers(f *chunks.Family) bool {
	if f.Model != s.Model || f.Salt != s.Salt || !s.Tags.Selects(f.Tags) {
		return false
	}
	if s.anyWorld() {
		return true
	}
	for world := range worldsOf(f.Ranks) {
		if world == s.World {
			return true
		}
	}
	return false
}

// extendLease moves the expiry of a pin object to until, in Unix seconds. The caller must not hold d.mu.
func (d *Directory) extendLease(key pinKey, until int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	t := &d.pinTable
	o := t.objects.edit(key)
	t.cancelExpiry(key, o.Until)
	o.Until = until
	t.scheduleExpiry(key, until)
}

// expiryDue reports whether any pin object or upload may have expired by now, in Unix seconds.
func (t *pinTable) expiryDue(now int64) bool {
	return len(t.expiries) > 0 && t.nextExpiry <= now ||
		slices.ContainsFunc(t.uploads, func(u PinUpload) bool { return u.Until <= now })
}

// expirePinObjects removes the pin objects and uploads that have expired by now, in Unix seconds. The caller is the
// writer and must not hold d.mu.
func (d *Directory) expirePinObjects(now int64) {
	t := &d.pinTable
	if !t.expiryDue(now) {
		return
	}
	var expired []*PinObject
	next := int64(math.MaxInt64)
	for until, keys := range t.expiries {
		if until > now {
			next = min(next, until)
			continue
		}
		for key := range keys {
			o, _ := t.objects.get(key)
			expired = append(expired, o)
		}
	}
	// The history needs the same order on all replicas.
	slices.SortFunc(expired, func(a, b *PinObject) int {
		return cmp.Or(cmp.Compare(a.Created, b.Created), cmp.Compare(a.ID, b.ID))
	})
	for _, o := range expired {
		d.mu.Lock() // for each object, so that readers do not wait for a mass expiry
		t.remove(o)
		t.history.add(expiryKey(o.Scope, o.Prompt), PinOK)
		d.mu.Unlock()
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	t.nextExpiry = next
	t.dropUploads(func(u PinUpload) bool { return u.Until <= now })
}
