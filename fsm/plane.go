package fsm

import (
	"crypto/sha256"
	"iter"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// PlaneLevel is the lowest format level at which the log may contain plane entries, and a snapshot may contain plane
// sections.
const PlaneLevel = registry.Level2

// Plane is a control plane that keeps a part of the replicated state of its own: with its own
// entries, and its own sections in a snapshot. fsm knows nothing else of it.
//
// Concurrency: fsm calls Decode from any goroutine. It calls the rest one at a time, and
// never beside Apply.
type Plane interface {
	// Number is the plane's number in entries and snapshots. 0 is fsm's own.
	Number() uint8
	// Newest returns the newest version of an entry type that this build reads, or 0 if it
	// does not know the type. The plane's types are from TypePlane to below TypeIgnorable.
	Newest(t Type) uint8
	// Decode reads the body of an entry. What is wrong with it becomes the reader's error.
	Decode(t Type, version uint8, body *codec.Reader) any
	// Apply applies a value that Decode has returned. The result goes to the entry's proposer. Every entry must be
	// idempotent (see Repeatable).
	Apply(value any) PlaneResult
	// Capture returns the state between two entries, or nil if it is as it was in the
	// beginning. Then it has no section and no part in the digest.
	Capture() PlaneState
	// Loader reads a state from a snapshot.
	Loader() PlaneLoader
	// Doubt notes that every source of events may have sent some that the state lacks, because
	// it comes from a backup.
	Doubt()
}

// Leveled is a Plane that has versions of entries which not every cluster may write yet.
type Leveled interface {
	// Since returns the format level from which on such an entry may be in the log.
	Since(t Type, version uint8) int
}

// PlaneResult is what Apply returns, in the plane's own encoding: it may go to another
// replica. At most MaxResult-2 bytes.
type PlaneResult []byte

// PlaneState is a plane's state at one index. It is read beside Apply, by one goroutine.
type PlaneState interface {
	// Parts are what its sections consist of, one after the other. Each is valid until the next.
	Parts() iter.Seq[[]byte]
	Digest() registry.Digest
	// Release ends the use of the state.
	Release()
}

// MaxPlanePart bounds the payload of one section of a plane.
const MaxPlanePart = maxSection - 1

// PlaneLoader builds a state beside the current one.
type PlaneLoader interface {
	Add(part []byte) error
	// Finish returns the digest of what was read, and the function that makes it the
	// current state. That must not fail.
	Finish() (d registry.Digest, install func(), err error)
}

// planeKind asks a plane what there is to know of one of its entries. Of a plane that is not among them, only the
// level is known.
func planeKind(planes []Plane, env envelope) kind {
	k := kind{name: "plane's entry of this type", oldest: 1, since: PlaneLevel}
	i := planeIndex(planes, env.plane)
	if i < 0 {
		return k
	}
	p := planes[i]
	if l, ok := p.(Leveled); ok {
		k.since = max(k.since, l.Since(env.typ, env.version))
	}
	k.newest = p.Newest(env.typ)
	k.decode = func(_ *decoder, body *codec.Reader, version uint8) any { return p.Decode(env.typ, version, body) }
	k.apply = func(f *FSM, value any) any {
		began := time.Now()
		defer func() { f.counts.PlaneTime += time.Since(began) }()
		return p.Apply(value)
	}
	return k
}

func planeIndex(planes []Plane, number uint8) int {
	return slices.IndexFunc(planes, func(p Plane) bool { return p.Number() == number })
}

// EncodePlane returns an entry of a plane with a body that append writes.
func EncodePlane(number uint8, t Type, version uint8, appendBody func([]byte) []byte) []byte {
	return seal(appendBody([]byte{byte(t), version, number, 0}))
}

// withPlane adds a plane's digest to that of the registry and of the planes before it.
func withPlane(d registry.Digest, number uint8, plane registry.Digest) registry.Digest {
	sum := sha256.Sum256(slices.Concat(d[:], []byte{number}, plane[:]))
	return registry.Digest(sum[:])
}
