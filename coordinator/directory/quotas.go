package directory

import (
	"slices"
	"strings"
)

// MaxQuotas is the maximum number of tenants with their own quota. All replicas must use the same value.
const MaxQuotas = 100_000

// NoQuota is used in place of a number of bytes to mean that no quota is set.
const NoQuota = -1

// optionalQuota is a number of bytes or NoQuota, in an encoding whose zero value is NoQuota.
type optionalQuota int64

func newOptionalQuota(bytes int64) optionalQuota { return optionalQuota(bytes + 1) }

// bytes returns the quota, or NoQuota.
func (q optionalQuota) bytes() int64 { return int64(q) - 1 }

func (q optionalQuota) isSet() bool { return q > 0 }

// Quota limits the bytes that one tenant may store in L2.
type Quota struct {
	Salt  string // the tenant's cache_salt
	Bytes int64
}

// SetQuota sets a tenant's own quota, or removes it if bytes is NoQuota. existed reports whether the tenant had its own
// quota before. full reports that nothing changed because of MaxQuotas or MaxQuotaBytes.
func (d *Directory) SetQuota(salt string, bytes int64) (existed, full bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	existed = d.quotas.has(salt)
	switch {
	case bytes == NoQuota:
		d.quotas.remove(salt)
	case !existed && !d.newQuotaFits(salt):
		return false, true
	default:
		d.quotas.set(salt, Quota{Salt: salt, Bytes: bytes})
	}
	return existed, false
}

// SetDefaultQuota sets the quota of all tenants that have none of their own, or removes it if bytes is NoQuota.
func (d *Directory) SetDefaultQuota(bytes int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.defaultQuota = newOptionalQuota(bytes)
}

// Quota returns a tenant's own quota, or false if the tenant has none. It ignores the default quota.
func (d *Directory) Quota(salt string) (bytes int64, ok bool) {
	quota, ok := lookup(d, &d.quotas, salt)
	return quota.Bytes, ok
}

// Quotas returns the quotas of all tenants that have their own, sorted by salt.
func (d *Directory) Quotas() []Quota {
	return sortBySalt(captureMap(d, &d.quotas).toSlice())
}

// DefaultQuota returns the quota of the tenants that have none of their own, or NoQuota and false if it is not set.
func (d *Directory) DefaultQuota() (bytes int64, ok bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.defaultQuota.bytes(), d.defaultQuota.isSet()
}

// EffectiveQuota returns the quota in bytes that applies to a tenant: its own, else the default quota, else NoQuota.
func (d *Directory) EffectiveQuota(salt string) int64 {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.effectiveQuotaLocked(salt)
}

// effectiveQuotaLocked returns a tenant's own quota, else the default quota, else NoQuota. The caller holds d.mu.
func (d *Directory) effectiveQuotaLocked(salt string) int64 {
	if quota, found := d.quotas.get(salt); found {
		return quota.Bytes
	}
	return d.defaultQuota.bytes()
}

// HasQuotas reports whether the default quota or any tenant's own quota is set.
func (d *Directory) HasQuotas() bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.defaultQuota.isSet() || d.quotas.len() > 0
}

// sortBySalt sorts quotas in place by salt, and returns them.
func sortBySalt(quotas []Quota) []Quota {
	slices.SortFunc(quotas, func(a, b Quota) int { return strings.Compare(a.Salt, b.Salt) })
	return quotas
}
