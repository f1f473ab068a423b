package coordinator

import (
	"errors"
	"math"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// ErrFull means that a write was rejected because it would exceed a limit of the state, such as directory.MaxQuotas.
var ErrFull = errors.New("a limit is reached")

// changed is the result of a write to a quota or to pins.
type changed struct {
	was  bool // the value existed before the write
	full bool // the write was rejected because of a limit
}

func changedFields(f *codec.Fields, c *changed) { f.Flags(&c.was, &c.full) }

// readChanged decodes a changed result. The error is ErrFull if the write was rejected.
func readChanged(result any) (was bool, err error) {
	c, err := read(result, changedFields)
	if err == nil && c.full {
		err = ErrFull
	}
	return c.was, err
}

// bind is the entry that sets the fleet's chunk size.
type bind struct {
	size int64
	// change allows the entry to replace an existing size while no server is registered. It is true in version2.
	change bool
	// force allows the entry to replace an existing size while servers are registered.
	force bool
}

// EncodeBindChunkSize returns the entry that sets the fleet's chunk size if it has none yet.
func EncodeBindChunkSize(size int64) []byte {
	return encode(TypeBindChunkSize, version, &bind{size: size})
}

// EncodeChangeChunkSize returns the entry that replaces the fleet's chunk size if no server is registered or force is
// set. See directory.Directory.ChangeChunkSize.
func EncodeChangeChunkSize(size int64, force bool) []byte {
	return encode(TypeBindChunkSize, version2, &bind{size: size, change: true, force: force})
}

// DecodeBound decodes the result of a chunk size entry, which is the fleet's chunk size after the entry.
func DecodeBound(result any) (size int64, err error) { return read(result, number) }

func (b *bind) fields(f *codec.Fields) {
	f.Int(&b.size)
	f.Require(b.size > 0, "chunk size %d", b.size)
	if f.Version >= version2 {
		b.change = true
		f.Bool(&b.force)
	}
}

func (b *bind) apply(d *directory.Directory) fsm.PlaneResult {
	if b.change {
		return result(d.ChangeChunkSize(b.size, b.force), number)
	}
	return result(d.Bind(b.size), number)
}

// quota is the entry that sets or removes one tenant's quota.
type quota directory.Quota

// EncodeQuota returns the entry that sets a tenant's quota, or removes it if bytes is directory.None.
func EncodeQuota(salt string, bytes int64) []byte {
	return encode(TypeQuota, version, &quota{Salt: salt, Bytes: bytes})
}

// DecodeQuota decodes the result of a quota entry. was reports whether the tenant had a quota before. The error is
// ErrFull if the state has no room for another quota.
func DecodeQuota(result any) (was bool, err error) { return readChanged(result) }

func (q *quota) fields(f *codec.Fields) {
	f.Name("salt", &q.Salt)
	limit(f, &q.Bytes)
}

func (q *quota) apply(d *directory.Directory) fsm.PlaneResult {
	was, full := d.SetQuota(q.Salt, q.Bytes)
	return result(changed{was: was, full: full}, changedFields)
}

// limit encodes or decodes a quota, which is a number of bytes or directory.None.
func limit(f *codec.Fields, bytes *int64) {
	f.Int(bytes)
	f.Require(*bytes >= directory.None && *bytes < math.MaxInt64, "quota of %d bytes", *bytes)
}

// defaultQuota is the entry that sets or removes the default quota.
type defaultQuota struct{ bytes int64 }

// EncodeDefaultQuota returns the entry that sets the quota of all tenants without their own quota, or removes it if
// bytes is directory.None.
func EncodeDefaultQuota(bytes int64) []byte {
	return encode(TypeDefaultQuota, version, &defaultQuota{bytes})
}

func (q *defaultQuota) fields(f *codec.Fields) { limit(f, &q.bytes) }

func (q *defaultQuota) apply(d *directory.Directory) fsm.PlaneResult {
	d.SetDefaultQuota(q.bytes)
	return nil
}

type pins struct {
	once     uint64
	change   int64
	families []chunks.Family
	runs     []chunks.Run
}

// MaxPinned is how many keys fit into one entry of pins.
const MaxPinned = 5_000

// EncodePins returns the entry that pins keys once more with change +1, once less with -1, or
// not at all with 0. once is a random number, so that a repeat of the entry changes nothing.
// The groups of the keys do not matter. The entry must not become larger than fsm.MaxEntry,
// which has room for MaxPinned keys of one model and tenant.
func EncodePins(once uint64, keys []chunks.Key, change int) []byte {
	p := pins{once: once, change: int64(change)}
	p.families, p.runs = Runs(keys, make([]int64, len(keys)))
	return encode(TypePins, versionOf(directory.Batch{Families: p.families}), &p)
}

// DecodePins reads the result of a change of pins. The error is ErrFull if there would be too
// many; then nothing has changed.
func DecodePins(result any) error { _, err := readChanged(result); return err }

func (p *pins) fields(f *codec.Fields) {
	f.Fixed(&p.once)
	f.Int(&p.change)
	f.Require(-1 <= p.change && p.change <= 1, "pins changed by %d", p.change)
	keys(f, directory.Delete, &p.families, &p.runs)
}

func (p *pins) apply(d *directory.Directory) fsm.PlaneResult {
	done := d.ChangePins(p.once, keysOf(p.families, p.runs), int(p.change))
	return result(changed{full: !done}, changedFields)
}

// MaxLeased is how many keys EncodeLease takes. Each is looked up when the entry is applied.
const MaxLeased = 1_000

type lease struct {
	once uint64
	directory.Lease
	most     int64
	families []chunks.Family
	runs     []chunks.Run
}

// EncodeLease returns the entry that leases keys of one tenant: directory.Directory.Lease. once is a random number, so
// that a repeat of the entry changes nothing.
func EncodeLease(once uint64, keys []chunks.Key, x directory.Lease, most int64) []byte {
	l := lease{once: once, Lease: x, most: most}
	l.families, l.runs = Runs(keys, make([]int64, len(keys)))
	return encode(TypeLease, version2, &l)
}

func (l *lease) fields(f *codec.Fields) {
	f.Fixed(&l.once)
	f.Count("end", &l.Until)
	f.Count("renewal", &l.Renew)
	limit(f, &l.most)
	keys(f, directory.Delete, &l.families, &l.runs)
}

func (l *lease) apply(d *directory.Directory) fsm.PlaneResult {
	return result(d.Lease(l.once, keysOf(l.families, l.runs), l.Lease, l.most), leased)
}

func leased(f *codec.Fields, l *directory.Leased) {
	f.Bool(&l.Full)
	f.Int(&l.Until, &l.Bytes)
}

// DecodeLeased reads the result of a lease.
func DecodeLeased(result any) (directory.Leased, error) { return read(result, leased) }
