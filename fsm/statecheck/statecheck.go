// Package statecheck defines how the parts of a replica cooperate to compare its state with that of the other replicas,
// and to repair it. cluster/DESIGN.md describes the method.
package statecheck

import (
	"context"
	"errors"
	"io"
	"time"
)

// Scheme identifies what a Digest covers and how it is computed. Digests of different schemes are never compared, so it
// must change whenever two builds could hash the same state differently.
const Scheme = 1

// DefaultInterval is the default time between two checks.
const DefaultInterval = 5 * time.Minute

// Digest is the hash that replicas compare.
type Digest = [16]byte

// Hasher is a captured state, or a plane's part of it, that can be checked.
type Hasher interface {
	// HashContents hashes the state. Unlike the digest of a snapshot, which relies on running sums, it reads every key,
	// and so notices a damaged table. The state cannot be written to a snapshot afterwards. If ctx ends, it returns
	// early, and the digest is meaningless.
	HashContents(ctx context.Context) Digest
}

// Redactor is a captured state, or a plane's part of it, that contains token IDs.
type Redactor interface {
	// OmitTokenIDs removes the token IDs, or replaces them with zeros. It must precede any other use of the state.
	OmitTokenIDs()
}

// Replacement is a snapshot that replaces the state even if the state is newer.
type Replacement struct{ io.ReadCloser }

// Checker tells the code that deletes cached data whether it may rely on this replica's state. *cluster.Node implements
// it.
type Checker interface {
	// CheckDeletes returns an error that wraps ErrUncertain if this replica's state may be wrong.
	CheckDeletes() error
}

// ErrUncertain means that the replicas disagree about the state, so that no cached data may be deleted.
var ErrUncertain = errors.New("deletes are paused because the replicas' states have diverged")
