package fsm

import (
	"crypto/sha256"
	"iter"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/fsm/companion"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// PlaneLevel is the lowest format level at which the log may contain plane entries and a snapshot may contain plane
// sections.
const PlaneLevel = registry.Level2

// Plane is a control plane that owns a part of the replicated state. A plane defines its own log entries and
// snapshot sections, whose contents are opaque to the FSM.
//
// Concurrency: Decode, Operation and Operations may be called from any goroutine. The FSM calls the other methods one
// at a time, and never concurrently with Apply.
type Plane interface {
	// Number identifies the plane in entries and snapshots. The number 0 is reserved for the registry.
	Number() uint8
	// Newest returns the newest version of an entry type that this build reads, or 0 if it
	// does not know the type. The plane's types are from TypePlane to below TypeIgnorable.
	Newest(t Type) uint8
	// Since returns the lowest format level at which an entry of this type and version may be written to the log.
	Since(t Type, version uint8) int
	// Decode decodes the body of an entry. Errors must be recorded in body.
	Decode(t Type, version uint8, body *codec.Reader) any
	// Apply applies a value that Decode returned. The result is returned to the entry's proposer. Apply must be
	// idempotent, because proposals are retried (see Repeatable).
	Apply(value any) PlaneResult
	// Capture returns a point-in-time view of the plane's state, or nil if the plane is in its initial state. A
	// plane in its initial state has no snapshot section and does not contribute to the digest.
	Capture() PlaneState
	// Loader returns a new loader, which restores the plane's state from a snapshot.
	Loader() PlaneLoader
	// Doubt marks every event source as possibly having lost events. The FSM calls Doubt after restoring a backup,
	// which lacks the events that were sent after the backup was taken. level is the state's format level.
	Doubt(level int)
	// Operation returns the operation with an ID, among those that the plane keeps outside the registry.
	Operation(id string) (registry.Event, bool)
	// Operations returns at most limit of those operations that match a filter, newest first.
	Operations(filter registry.EventFilter, limit int) []registry.Event
}

// PlaneResult is the result of Plane.Apply. The plane encodes the result itself, because it may be sent to another
// replica. Its maximum size is MaxResult-2 bytes.
type PlaneResult []byte

// PlaneState is a plane's state at one log index. One goroutine reads it, concurrently with Plane.Apply.
type PlaneState interface {
	statecheck.Hasher
	statecheck.Redactor
	// Parts yields the serialized state in order. Each slice is valid only until the next one is yielded.
	Parts() iter.Seq[[]byte]
	// Digest returns a hash of the state, which must be equal on all replicas at the same log index.
	Digest() registry.Digest
	// UseCompanion removes the bulk data from the state's parts, and returns the writer of the companion file. It
	// returns nil and changes nothing if the state needs no companion file.
	UseCompanion() companion.Writer
	// Release frees the resources of the captured state, which must not be used afterwards.
	Release()
}

// MaxPlanePart bounds the payload of one section of a plane.
const MaxPlanePart = maxSection - 1

// PlaneLoader builds a plane's state from a snapshot without changing the current state.
type PlaneLoader interface {
	// Add consumes the next bytes of the serialized state. Their boundaries may differ from those of
	// PlaneState.Parts.
	Add(part []byte) error
	// LoadCompanion reads the companion file in a snapshot's directory. It runs concurrently with Add, and returns
	// before Finish is called.
	LoadCompanion(snapshot string) error
	// Finish returns the digest of the loaded state, and an install function that makes the loaded state current.
	// The install function must not fail.
	Finish() (d registry.Digest, install func(), err error)
	// FormerDigest returns the digest that releases up to 0.15 have stored for the same state. It may be called after
	// Finish has succeeded, if the snapshot has a section of the plane.
	FormerDigest() registry.Digest
}

// planeEntrySpec returns the spec for a plane's entry. If the entry's plane is not in planes, the spec has no
// decode or apply function.
func planeEntrySpec(planes []Plane, env envelope) entrySpec {
	spec := entrySpec{name: "plane's entry of this type", oldest: 1, minLevel: PlaneLevel}
	i := planeIndex(planes, env.plane)
	if i < 0 {
		return spec
	}
	p := planes[i]
	spec.minLevel = max(spec.minLevel, p.Since(env.typ, env.version))
	spec.newest = p.Newest(env.typ)
	spec.decode = func(_ *decoder, body *codec.Reader, version uint8) any { return p.Decode(env.typ, version, body) }
	spec.apply = func(f *FSM, value any) any {
		began := time.Now()
		defer func() { f.counts.PlaneTime += time.Since(began) }()
		return p.Apply(value)
	}
	return spec
}

// planeIndex returns the index of the plane with the given number, or -1.
func planeIndex(planes []Plane, number uint8) int {
	return slices.IndexFunc(planes, func(p Plane) bool { return p.Number() == number })
}

// EncodePlane returns a log entry for the plane with the given number. appendBody appends the entry's body.
func EncodePlane(number uint8, t Type, version uint8, appendBody func([]byte) []byte) []byte {
	return seal(appendBody([]byte{byte(t), version, number, 0}))
}

// chainPlaneDigest combines a plane's digest with d, the digest of the registry and of all preceding planes.
func chainPlaneDigest(d registry.Digest, number uint8, plane registry.Digest) registry.Digest {
	sum := sha256.Sum256(slices.Concat(d[:], []byte{number}, plane[:]))
	return registry.Digest(sum[:])
}
