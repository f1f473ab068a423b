package directory

import (
	"crypto/sha256"
	"encoding/binary"
	"iter"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// Limits of pin objects. All replicas must use the same values.
const (
	// MaxPinID is the maximum length of a pin ID in bytes.
	MaxPinID = 128
	// MaxPinWorld is the largest world size that a pin can name.
	MaxPinWorld = 1024
	// MaxPinBytes limits the total size of all pin objects and their scopes. From format level 5 on, it applies to
	// leases and to pins without a TTL separately.
	MaxPinBytes = 256 << 20

	// pinOverheadBytes is charged against MaxPinBytes for each object and each scope, in addition to its contents.
	pinOverheadBytes = 200
)

// PinScope selects the keys that a pin protects for each of its chunks: all ranks of an engine, in all object groups.
// Tags are stored as the client sent them and are matched when a key is checked.
type PinScope struct {
	chunks.Namespace
	World int // world size of the engine, or 0 for every size
}

// Keys yields the keys of one chunk, one per rank, in object group 0. It yields none if World is 0.
func (s *PinScope) Keys(hash []byte) iter.Seq[chunks.Key] {
	return func(yield func(chunks.Key) bool) {
		key := chunks.Key{Hash: hash, Model: s.Model, Salt: s.Salt, Tags: s.Tags}
		for rank := range s.World {
			key.Rank = chunks.KVRank(s.World, rank)
			if !yield(key) {
				return
			}
		}
	}
}

// withoutSuffix returns the scope without the plugin's suffix in its tags.
func (s *PinScope) withoutSuffix() PinScope {
	wider := *s
	wider.Tags = s.Tags.WithoutSuffix()
	return wider
}

// sizeBytes returns how much of MaxPinBytes the scope uses.
func (s *PinScope) sizeBytes() int64 {
	return int64(pinOverheadBytes + len(s.Model) + len(s.Salt) + len(s.Tags))
}

// worldsOf yields the world sizes of the engines that have a given kv_rank. There is at most one below 256. For larger
// engines, the fields of LMCache's kv_rank overlap: the top two bits of a rank fall on the low two bits of the size.
func worldsOf(kvRank int64) iter.Seq[int] {
	return func(yield func(int) bool) {
		maxWorld := int(kvRank >> 24)
		minWorld := maxWorld
		if maxWorld > 0xff {
			minWorld = maxWorld &^ 3
		}
		rankLowByte := int(kvRank & 0xff)
		for world := max(minWorld, 1); world <= min(maxWorld, MaxPinWorld); world++ {
			for rank := rankLowByte; rank < world; rank += 0x100 {
				if chunks.KVRank(world, rank) != kvRank {
					continue
				}
				if !yield(world) {
					return
				}
				break
			}
		}
	}
}

// PromptDigest identifies a sequence of token IDs. It does not depend on the chunk size.
type PromptDigest [16]byte

// DigestPrompt returns the digest of a prompt's token IDs.
func DigestPrompt[T uint32 | int64](ids []T) PromptDigest {
	sum := sha256.Sum256(AppendPinTokens(nil, ids))
	return PromptDigest(sum[:16])
}

// AppendPinTokens appends token IDs in the form of PinSource.Tokens.
func AppendPinTokens[T uint32 | int64](b []byte, ids []T) []byte {
	for _, id := range ids {
		b = binary.LittleEndian.AppendUint32(b, uint32(id))
	}
	return b
}

// PinKind says how a pin was requested, which determines how it is released.
type PinKind uint8

const (
	// PinCounted is LMCache's pin, requested without an ID or a TTL. A prompt has at most one, with a count per chunk.
	PinCounted PinKind = 1
	// PinLease was requested with a TTL and without an ID. A prompt has at most one.
	PinLease PinKind = 2
	// PinNamed has an ID that the client chose, and may have a TTL.
	PinNamed PinKind = 3
	// PinLegacy groups the per-key pins of one space (see Pin). It appears only in a PinInfo.
	PinLegacy PinKind = 4
)

// String returns the name of the kind in the REST API.
func (k PinKind) String() string {
	return map[PinKind]string{PinCounted: "counted", PinLease: "lease", PinNamed: "named", PinLegacy: "legacy"}[k]
}

// PinObject is a pin or lease of one prompt. A chunk is protected while any object names it.
//
// Ownership: an object in the directory is immutable, including its slices. A change replaces the object.
type PinObject struct {
	// ID is chosen by the client, or generated from the kind and the request number. It is unique within the tenant,
	// and below format level 5 within the cluster.
	ID     string
	Kind   PinKind
	Scope  *PinScope    // shared by all objects and chunks of an equal scope
	Prompt PromptDigest // the prompt that owns the pin

	Width  int    // bytes per hash
	Hashes []byte // the prompt's chunk hashes, in order
	// Counts holds the pin count of each chunk of a PinCounted object, and is nil for other kinds. The counts differ
	// after a release through another prompt with the same prefix.
	Counts []int64
	// ExactTags is set for a PinCounted object if a key with exactly the scope's tags was stored at every request for
	// the object. See Directory.Pinned.
	ExactTags bool
	// Source is set while the fleet has no chunk size, and nil afterwards.
	Source *PinSource

	Until int64 // expiry in Unix seconds; 0 for a pin without a TTL
	Renew int64 // TTL in seconds that restarts when the last chunk is read; 0 for no renewal
	// Weights holds the sizes of a lease's chunks from format level 5 on. Below it, PinnedChunk.LeasedBytes does.
	Weights []WeightRun

	Created uint64 // pin revision of the request that created the object
	Updated uint64 // pin revision of the latest request that pinned it
	// CreatedAt is the time of the request that created the object. It is 0 if that was below format level 14.
	CreatedAt registry.Micros
}

// PinSource is the input from which a pin's hashes were computed. It lets the directory rehash a pin that was made
// before the fleet had a chunk size.
type PinSource struct {
	ChunkSize int64  // the size that the proposer assumed
	Algorithm string // see tokens.New
	Tokens    []byte // 4 bytes per token ID, little endian
}

// pinKey identifies a pin object by its tenant and its ID.
type pinKey struct{ salt, id string }

// key returns the object's key in pinTable.objects.
func (o *PinObject) key() pinKey { return pinKey{salt: o.Scope.Salt, id: o.ID} }

// pinClass separates the objects that have their own limits from format level 5 on, so that agents with many leases
// cannot keep an operator from pinning.
type pinClass int

const (
	classPermanent pinClass = iota
	classLease
	numPinClasses
)

// class returns the class whose limits apply to the object.
func (o *PinObject) class() pinClass {
	if o.Until != 0 {
		return classLease
	}
	return classPermanent
}

// numChunks returns the number of chunks in the pinned prompt.
func (o *PinObject) numChunks() int { return len(o.Hashes) / o.Width }

// hash returns the hash of the prompt's i-th chunk.
func (o *PinObject) hash(i int) []byte { return o.Hashes[i*o.Width : (i+1)*o.Width] }

// lastHash returns the hash of the prompt's last chunk.
func (o *PinObject) lastHash() []byte { return o.Hashes[len(o.Hashes)-o.Width:] }

// count returns how many times the object pins its i-th chunk.
func (o *PinObject) count(i int) int64 {
	if o.Kind == PinCounted {
		return o.Counts[i]
	}
	return 1
}

// sizeBytes returns how much of MaxPinBytes the object uses, without its scope.
func (o *PinObject) sizeBytes() int64 {
	size := pinOverheadBytes + len(o.ID) + len(o.Hashes) + 8*len(o.Counts)
	if o.Source != nil {
		size += len(o.Source.Algorithm) + len(o.Source.Tokens)
	}
	return int64(size)
}

// PinnedChunk holds the reference counts of a chunk that at least one pin object names. From format level 5 on, it
// does not count leases; see leasedChunks.
type PinnedChunk struct {
	Scope *PinScope
	Hash  string
	// LeasedBytes is what the chunk counts against its tenant's lease share: the size of all its ranks when it was last
	// leased. It is 0 if no lease names the chunk.
	LeasedBytes int64

	pins   int64 // sum of the counts of the objects without a TTL that name the chunk
	leases int64 // number of objects with a TTL that name the chunk
	// exactPins is the part of pins that comes from objects with ExactTags.
	exactPins int64
	// holders lists the counted pins that have a count of the chunk. It changes in place, so captures must not read it.
	holders countHolders
}
