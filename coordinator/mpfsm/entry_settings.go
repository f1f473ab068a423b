package mpfsm

import (
	"errors"
	"math"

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

// decodeChanged decodes a changed result. The error is ErrFull if the write was rejected.
func decodeChanged(result any) (was bool, err error) {
	c, err := decodeResult(result, changedFields)
	if err == nil && c.full {
		err = ErrFull
	}
	return c.was, err
}

// setChunkSize is the entry that sets the fleet's chunk size.
type setChunkSize struct {
	size int64
	// change allows the entry to replace an existing size while no server is registered. It is true in version2.
	change bool
	// force allows the entry to replace an existing size while servers are registered.
	force bool
}

// EncodeBindChunkSize returns the entry that sets the fleet's chunk size if it has none yet.
func EncodeBindChunkSize(size int64) []byte {
	return encode(TypeBindChunkSize, version1, &setChunkSize{size: size})
}

// EncodeChangeChunkSize returns the entry that replaces the fleet's chunk size if no server is registered or force is
// set. See directory.Directory.ChangeChunkSize.
func EncodeChangeChunkSize(size int64, force bool) []byte {
	return encode(TypeBindChunkSize, version2, &setChunkSize{size: size, change: true, force: force})
}

// DecodeBound decodes the result of a chunk size entry, which is the fleet's chunk size after the entry.
func DecodeBound(result any) (size int64, err error) { return decodeResult(result, int64Fields) }

func (b *setChunkSize) fields(f *codec.Fields) {
	f.Int(&b.size)
	f.Require(b.size > 0, "chunk size %d", b.size)
	if f.Version >= version2 {
		b.change = true
		f.Bool(&b.force)
	}
}

func (b *setChunkSize) apply(d *directory.Directory) fsm.PlaneResult {
	if b.change {
		return encodeResult(d.ChangeChunkSize(b.size, b.force), int64Fields)
	}
	return encodeResult(d.BindChunkSize(b.size), int64Fields)
}

// quota is the entry that sets or removes one tenant's quota.
type quota directory.Quota

// EncodeQuota returns the entry that sets a tenant's quota, or removes it if bytes is directory.NoQuota.
func EncodeQuota(salt string, bytes int64) []byte {
	return encode(TypeQuota, version1, &quota{Salt: salt, Bytes: bytes})
}

// DecodeQuota decodes the result of a quota entry. was reports whether the tenant had a quota before. The error is
// ErrFull if the state has no room for another quota.
func DecodeQuota(result any) (was bool, err error) { return decodeChanged(result) }

func (q *quota) fields(f *codec.Fields) {
	f.Name("salt", &q.Salt)
	quotaBytesFields(f, &q.Bytes)
}

func (q *quota) apply(d *directory.Directory) fsm.PlaneResult {
	was, full := d.SetQuota(q.Salt, q.Bytes)
	return encodeResult(changed{was: was, full: full}, changedFields)
}

// quotaBytesFields encodes or decodes a quota, which is a number of bytes or directory.NoQuota.
func quotaBytesFields(f *codec.Fields, bytes *int64) {
	f.Int(bytes)
	f.Require(*bytes >= directory.NoQuota && *bytes < math.MaxInt64, "quota of %d bytes", *bytes)
}

// defaultQuota is the entry that sets or removes the default quota.
type defaultQuota struct{ bytes int64 }

// EncodeDefaultQuota returns the entry that sets the quota of all tenants without their own quota, or removes it if
// bytes is directory.NoQuota.
func EncodeDefaultQuota(bytes int64) []byte {
	return encode(TypeDefaultQuota, version1, &defaultQuota{bytes: bytes})
}

func (q *defaultQuota) fields(f *codec.Fields) { quotaBytesFields(f, &q.bytes) }

func (q *defaultQuota) apply(d *directory.Directory) fsm.PlaneResult {
	d.SetDefaultQuota(q.bytes)
	return nil
}
