package directory

import (
	"slices"
	"strings"
)

// MaxQuotas is how many tenants can have a quota of their own. It is part of the state's rules.
const MaxQuotas = 100_000

// Quota is how much a tenant may keep in L2.
type Quota struct {
	Salt  string
	Bytes int64
}

// None stands for no quota.
const None = -1

// SetQuota sets a tenant's quota, or removes it if bytes is None. was reports whether the tenant had a quota. full
// reports that nothing changed because of MaxQuotas or MaxQuotaBytes.
func (d *Directory) SetQuota(salt string, bytes int64) (was, full bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	was = d.quotas.has(salt)
	switch {
	case bytes == None:
		d.quotas.remove(salt)
	case !was && !d.newQuotaFits(salt):
		return false, true
	default:
		d.quotas.set(salt, Quota{salt, bytes})
	}
	return was, false
}

// SetDefaultQuota sets the quota of all tenants without one of their own, or removes it with
// None.
func (d *Directory) SetDefaultQuota(bytes int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.defaultQuota = bytes + 1
}

// Quota returns a tenant's own quota.
func (d *Directory) Quota(salt string) (bytes int64, ok bool) {
	q, ok := find(d, &d.quotas, salt)
	return q.Bytes, ok
}

// Quotas returns the tenants' own quotas, by salt.
func (d *Directory) Quotas() []Quota {
	return bySalt(listed(d, &d.quotas).all())
}

// DefaultQuota returns the quota of tenants without one of their own.
func (d *Directory) DefaultQuota() (bytes int64, ok bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.defaultQuota - 1, d.defaultQuota > 0
}

// Limit returns the quota that applies to a tenant, or None.
func (d *Directory) Limit(salt string) int64 {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if q, ok := d.quotas.get(salt); ok {
		return q.Bytes
	}
	return d.defaultQuota - 1
}

// HasQuotas reports whether any tenant has a quota.
func (d *Directory) HasQuotas() bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.defaultQuota > 0 || d.quotas.len() > 0
}

func bySalt(all []Quota) []Quota {
	slices.SortFunc(all, func(a, b Quota) int { return strings.Compare(a.Salt, b.Salt) })
	return all
}
