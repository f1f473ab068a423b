package fsm

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// Type identifies the kind of a log entry. The ranges are part of the format. An unknown type at or above
// TypeIgnorable is counted and skipped. An unknown type below TypeIgnorable stops the replica, because skipping the
// entry would make the replicas diverge.
type Type uint8

// The entry types. fsm/FORMATS.md has the table with "since version".
const (
	typeInvalid        Type = 0 // an entry of zeros is not an entry
	TypeWorkerBatch    Type = 1
	TypeTermBegin      Type = 2
	TypeLivenessReport Type = 3
	TypeCreateEvent    Type = 4
	TypeRunEvent       Type = 5
	TypeFinishEvent    Type = 6
	TypeSetMember      Type = 7
	TypeRemoveMember   Type = 8
	TypeRaiseLevel     Type = 9
	TypeReplace        Type = 10
	TypeEventEffects   Type = 11
	// Types up to 63 are reserved for this package.

	// TypePlane is the first type of the planes' own entries (Plane). Several planes may use
	// the same type: the envelope says which one is meant.
	TypePlane Type = 64

	// TypeIgnorable is the first type that a build may skip when it does not know
	// it. Nothing that changes the registry may ever be given such a type.
	TypeIgnorable Type = 128
)

// Limits of an entry. A decoder refuses entries that exceed them, so raising a limit requires a new entry version.
const (
	// MaxEntry is the size of the largest entry, raft's own suggestion. Batchers
	// flush below it, at 448 KiB or less.
	MaxEntry = 512 << 10
	// MaxName and MaxText bound identifiers and free text in bytes.
	MaxName, MaxText = codec.MaxName, codec.MaxText
)

const (
	planeInProcess = 0 // LMCache's in-process plane
	keyWidth       = 8 // size of a key in bytes

	headerSize  = 4 // type, version, plane, key width
	trailerSize = 4 // CRC32C, little endian, over everything before it
)

// String returns the type's name, or its number when this build does not know it.
func (t Type) String() string {
	if v, ok := entrySpecs[t]; ok {
		return v.name
	}
	return fmt.Sprintf("type %d", uint8(t))
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// appendHeader appends the header of an entry of type t, in the type's newest version.
func appendHeader(dst []byte, t Type) []byte {
	return append(dst, byte(t), entrySpecs[t].newest, planeInProcess, keyWidth)
}

// seal completes an entry by appending its checksum.
func seal(entry []byte) []byte {
	return binary.LittleEndian.AppendUint32(entry, crc32.Checksum(entry, castagnoli))
}

// envelope holds the header fields that select an entry's decoder. The four-byte header and the trailing checksum
// have the same layout in all versions, including future ones. Only the body may change.
type envelope struct {
	typ     Type
	version uint8
	plane   uint8
}

// envelopeOf parses an entry's header. It returns the zero envelope if the entry is too short.
func envelopeOf(entry []byte) envelope {
	if len(entry) < headerSize {
		return envelope{}
	}
	return envelope{typ: Type(entry[0]), version: entry[1], plane: entry[2]}
}

// Repeatable reports whether an entry is idempotent, so that a proposal with an unknown outcome may be retried.
// Worker batches are deduplicated by their session and number.
func Repeatable(entry []byte) bool {
	env := envelopeOf(entry)
	return env.typ == TypeWorkerBatch || env.typ == TypeReplace || env.isPlaneEntry()
}

// isPlaneEntry reports whether the entry's type is in the range that a Plane decodes and applies.
func (e envelope) isPlaneEntry() bool { return e.typ >= TypePlane && e.typ < TypeIgnorable }

// unseal checks an entry's size and checksum, and returns a reader for its body. The reader's
// offsets count from the entry's first byte.
func unseal(entry []byte) (*codec.Reader, *RejectedError) {
	if len(entry) < headerSize+trailerSize {
		return nil, refuse(damaged, "%d bytes, an entry has at least %d", len(entry), headerSize+trailerSize)
	}
	if len(entry) > MaxEntry {
		return nil, refuse(damaged, "%d bytes, limit %d", len(entry), MaxEntry)
	}
	data := entry[:len(entry)-trailerSize]
	sum := crc32.Checksum(data, castagnoli)
	want := binary.LittleEndian.Uint32(entry[len(data):])
	if sum != want {
		return nil, refuse(damaged, "checksum %08x, want %08x", sum, want)
	}
	return &codec.Reader{Data: data, Off: headerSize}, nil
}
