package mpfsm

import (
	"math/rand/v2"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// keyCounts is the entry that pins or releases chunks by their keys. It needs format level 14.
type keyCounts struct {
	request, revision uint64
	release           bool
	payload           directory.PinPayload // see namedChunksFields
}

// EncodeKeyCounts returns the entries of a pin or a release by keys, which must be committed in order. The result of
// each is a directory.PinStatus. Only the last one takes effect, and it is the only one unless the keys take more than
// maxInlinePayload. revision is the proposer's PinRevision.
func EncodeKeyCounts(named []directory.NamedChunks, release bool, revision uint64, now time.Time) [][]byte {
	var f codec.Fields
	namedChunksFields(&f, &named)
	uploads, payload := SplitPinPayload(f.Out, now)
	return append(uploads, encode(typeKeyCounts, version8,
		&keyCounts{request: rand.Uint64(), revision: revision, release: release, payload: payload}))
}

func (k *keyCounts) fields(f *codec.Fields) {
	f.Require(f.Version >= version8, "version %d of a type that begins with version %d", f.Version, version8)
	f.Fixed(&k.request)
	f.Uint(&k.revision)
	f.Flags(&k.release)
	payloadFields(f, &k.payload)
	if f.In != nil && f.In.Err == nil && k.payload.Uploaded == 0 {
		_, err := decodeNamedChunks(k.payload.Inline)
		f.Require(err == nil, "keys: %v", err)
	}
}

func (k *keyCounts) apply(d *directory.Directory) fsm.PlaneResult {
	r := directory.KeyCountRequest{Request: k.request, Revision: k.revision, Release: k.release}
	if data, complete := d.TakePinPayload(k.payload); complete {
		r.Named, _ = decodeNamedChunks(data) // An invalid upload makes the request stale, as a missing one does.
	}
	return encodeResult(d.ApplyKeyCounts(&r), pinStatus)
}

func decodeNamedChunks(data []byte) (named []directory.NamedChunks, err error) {
	reader := codec.Reader{Data: data}
	namedChunksFields(&codec.Fields{In: &reader}, &named)
	if reader.End(); reader.Err != nil {
		return nil, reader.Err
	}
	return named, nil
}

// namedChunksFields encodes or decodes chunks. A hash stands for all its ranks, so the world size costs nothing.
func namedChunksFields(f *codec.Fields, named *[]directory.NamedChunks) {
	codec.List(f, "scopes", 8, named, func(n *directory.NamedChunks) {
		pinScope(f, &n.Scope)
		codec.List(f, "other ranks", 1, &n.OtherRanks, func(rank *int64) { f.Int(rank) })
		f.Small("bytes in a hash", chunks.MaxHash, &n.Width)
		f.Bytes("hashes", directory.MaxPinUploadBytes, &n.Hashes)
		requireHashes(f, int64(len(n.Hashes)), n.Width)
	})
}
