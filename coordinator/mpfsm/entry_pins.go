package mpfsm

import (
	"math"
	"math/rand/v2"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the entries for pin objects, which need format level 4. Their version 5 needs level 5,
// version 6, which covers every world size, level 6, and version 8, which has the time of a pin, level 14.

const (
	// maxInlinePayload is the number of payload bytes in one entry. It leaves room for the largest scope and ID.
	maxInlinePayload = 384 << 10
	// uploadTTL is the time after which an upload without a final entry is discarded.
	uploadTTL = 2 * time.Minute
	// maxPinSeconds bounds expiry times and TTLs, so that their sum cannot overflow.
	maxPinSeconds = 1 << 40
)

// SplitPinPayload prepares the payload of a pin or release request. It returns the entries that must be committed
// before the request, in order, and the payload for the request itself. Most payloads need no such entries.
func SplitPinPayload(data []byte, now time.Time) (uploads [][]byte, payload directory.PinPayload) {
	if len(data) > maxInlinePayload {
		payload.Upload = rand.Uint64()
	}
	for len(data) > maxInlinePayload {
		part := directory.PinUpload{ID: payload.Upload, Until: now.Add(uploadTTL).Unix(), Data: data[:maxInlinePayload]}
		uploads = append(uploads, encode(TypePinUpload, version3, &pinUpload{part, payload.Uploaded}))
		payload.Uploaded += maxInlinePayload
		data = data[maxInlinePayload:]
	}
	payload.Inline = data
	return uploads, payload
}

// DecodePinStatus reads the result of a release or of an entry from SplitPinPayload.
func DecodePinStatus(result any) (directory.PinStatus, error) { return decodeResult(result, pinStatus) }

type pinUpload struct {
	part   directory.PinUpload
	offset int64
}

func (u *pinUpload) fields(f *codec.Fields) {
	requireVersion3(f)
	f.Count("offset", &u.offset)
	uploadFields(f, &u.part)
}

func uploadFields(f *codec.Fields, u *directory.PinUpload) {
	f.Fixed(&u.ID)
	pinSeconds(f, "expiry of an upload", &u.Until)
	f.Bytes("uploaded data", directory.MaxPinUploadBytes, &u.Data)
	f.Require(len(u.Data) > 0, "empty upload")
}

func (u *pinUpload) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.UploadPinData(u.part, u.offset), pinStatus)
}

type pinRequest directory.PinRequest

// EncodePin returns the entry that creates or extends a pin object. SplitPinPayload provides the payload.
func EncodePin(r directory.PinRequest) []byte {
	version := pinVersion(r.Level5, r.Scope.World == directory.AnyWorld)
	if r.At != 0 {
		version = version8
	}
	return encode(TypePin, version, (*pinRequest)(&r))
}

// DecodePinResult reads the result of an entry from EncodePin.
func DecodePinResult(result any) (directory.PinResult, error) { return decodeResult(result, pinResult) }

func (r *pinRequest) fields(f *codec.Fields) {
	pinLevel(f, &r.Level5)
	f.Fixed(&r.Request)
	f.Uint(&r.Revision)
	f.String("pin ID", directory.MaxPinID, &r.ID)
	if r.Level5 {
		f.Flags(&r.SingleUse, &r.Replace)
		f.Count("skipped hashes", &r.Skipped)
		f.Require(r.ID != "" || !r.Replace && r.Skipped == 0, "a pin without an ID cannot move")
	} else {
		f.Flags(&r.SingleUse)
	}
	entryScope(f, &r.Scope)
	f.Array16((*[16]byte)(&r.Prompt))
	pinTTL(f, &r.Until, &r.Renew)
	if f.Version >= version8 {
		pinTime(f, &r.At)
	}

	share := math.Float64bits(r.LeaseShare)
	f.Fixed(&share)
	if f.In != nil {
		r.LeaseShare = math.Float64frombits(share)
	}
	f.Require(r.LeaseShare >= 0 && r.LeaseShare <= math.MaxFloat64, "lease share %v", r.LeaseShare)

	f.Int(&r.ChunkSize)
	f.Require(r.ChunkSize > 0, "chunk size %d", r.ChunkSize)
	f.Name("hash algorithm", &r.Algorithm)
	f.Count("bytes of token IDs", &r.TokenBytes)
	f.Require(r.TokenBytes%4 == 0, "%d bytes of token IDs", r.TokenBytes)
	pinPayload(f, &r.Width, &r.Payload, r.TokenBytes)
}

func (r *pinRequest) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.ApplyPin((*directory.PinRequest)(r)), pinResult)
}

type releaseRequest directory.ReleaseRequest

// EncodeRelease returns the entry that releases pins. SplitPinPayload provides the payload, if the mode has one.
func EncodeRelease(r directory.ReleaseRequest) []byte {
	hasScope := r.Mode == directory.ReleaseKeys || r.Mode == directory.ReleaseForced
	version := pinVersion(r.Level5, hasScope && r.Scope.World == directory.AnyWorld)
	return encode(TypePinRelease, version, (*releaseRequest)(&r))
}

func (r *releaseRequest) fields(f *codec.Fields) {
	pinLevel(f, &r.Level5)
	f.Fixed(&r.Request)
	f.Uint(&r.Revision)
	f.Count("shared chunks", &r.SharedChunks)
	smallEnum(f, "release mode", directory.ReleaseForced, &r.Mode)
	if r.Mode == directory.ReleaseByID || r.Mode == directory.ReleaseTarget {
		f.Require(f.Version < version6, "version %d of a release without a scope", f.Version)
		f.String("pin ID", directory.MaxPinID, &r.ID)
		if r.Level5 {
			hasTenant := r.Tenant != nil
			f.Flags(&hasTenant)
			f.NameIf(hasTenant, "salt", &r.Tenant)
		}
		return
	}
	entryScope(f, &r.Scope)
	f.Array16((*[16]byte)(&r.Prompt))
	f.Count("chunk size", &r.ChunkSize)
	pinPayload(f, &r.Width, &r.Payload, 0)
}

func (r *releaseRequest) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.ApplyRelease((*directory.ReleaseRequest)(r)), pinStatus)
}

// pinVersion returns the version in which a pin or release request is written.
func pinVersion(level5, anyWorld bool) int {
	switch {
	case level5 && anyWorld:
		return version6
	case level5:
		return version5
	}
	return version3
}

// pinLevel reads from the version of a pin or release request whether it was written at format level 5.
func pinLevel(f *codec.Fields, level5 *bool) {
	requireVersion3(f)
	f.Require(f.Version != version4 && f.Version != version7, "version %d of a pin entry does not exist", f.Version)
	if f.In != nil {
		*level5 = f.Version >= version5
	}
}

// requireVersion3 rejects an older version of a type that was introduced with version3. Such an entry would pass the
// check of the format level.
func requireVersion3(f *codec.Fields) {
	f.Require(f.Version >= version3, "version %d of a type that begins with version %d", f.Version, version3)
}

func pinScope(f *codec.Fields, s *directory.PinScope) {
	f.Name("model", &s.Model)
	f.Name("salt", &s.Salt)
	tagsFields(f, &s.Tags)
	world := uint32(s.World)
	f.Uint32("world size", &world)
	f.Require(world <= directory.MaxPinWorld, "world size %d, limit %d", world, directory.MaxPinWorld)
	if f.In != nil {
		s.World = int(world)
	}
}

// entryScope is the scope in an entry. It covers every world size in version 6, and names one in earlier versions.
// Later ones allow both.
func entryScope(f *codec.Fields, s *directory.PinScope) {
	pinScope(f, s)
	f.Require(f.Version > version6 || (s.World == directory.AnyWorld) == (f.Version == version6),
		"world size %d in version %d", s.World, f.Version)
}

func pinTTL(f *codec.Fields, until, renew *int64) {
	pinSeconds(f, "expiry", until)
	pinSeconds(f, "renewal", renew)
	f.Require(*until != 0 || *renew == 0, "renewal of a pin without a TTL")
}

func pinTime(f *codec.Fields, at *registry.Micros) {
	codec.Ints(f, at)
	f.Require(*at != 0, "a pin at time 0")
}

func pinSeconds(f *codec.Fields, what string, seconds *int64) {
	f.Count(what, seconds)
	f.Require(*seconds <= maxPinSeconds, "%s %d, limit %d", what, *seconds, int64(maxPinSeconds))
}

// pinPayload is a payload of at least one hash, followed by tokenBytes bytes of token IDs.
func pinPayload(f *codec.Fields, width *int, p *directory.PinPayload, tokenBytes int64) {
	f.Small("bytes in a hash", chunks.MaxHash, width)
	payloadFields(f, p)
	requireHashes(f, p.Uploaded+int64(len(p.Inline))-tokenBytes, *width)
}

func payloadFields(f *codec.Fields, p *directory.PinPayload) {
	f.Count("uploaded bytes", &p.Uploaded)
	f.Require(p.Uploaded <= directory.MaxPinUploadBytes, "%d uploaded bytes", p.Uploaded)
	if p.Uploaded > 0 {
		f.Fixed(&p.Upload)
	}
	f.Bytes("payload", fsm.MaxEntry, &p.Inline)
}

func requireHashes(f *codec.Fields, size int64, width int) {
	f.Require(size > 0 && width > 0 && size%int64(width) == 0, "%d bytes of hashes of %d bytes each", size, width)
}

func pinStatus(f *codec.Fields, s *directory.PinStatus) {
	smallEnum(f, "pin status", directory.PinNotFound, s)
}

func pinResult(f *codec.Fields, r *directory.PinResult) {
	pinStatus(f, &r.Status)
	f.String("pin ID", directory.MaxPinID, &r.ID)
	f.Int(&r.Until, &r.LeasedBytes, &r.LimitBytes)
}

// smallEnum is a byte with a value from 1 to last. A higher value comes from a newer build.
func smallEnum[T ~uint8](f *codec.Fields, what string, last T, v *T) {
	b := uint8(*v)
	f.Byte(&b)
	if f.In == nil || f.In.Err != nil {
		return
	}
	*v = T(b)
	f.Require(b != 0, "%s 0", what)
	if *v > last {
		f.In.FailNewer("%s %d, this build knows 1 to %d", what, b, uint8(last))
	}
}
