package api

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file handles pin requests below format level 4, with the per-key entries that older replicas read.

// errPinIDsNotReady returns the 503 error for a request that uses a pin ID while the cluster is below format level 4.
func errPinIDsNotReady() error {
	return rest.Problemf(rest.CodeNotReady,
		"some replicas are of a version that does not know pin IDs; finish the upgrade first")
}

// pinLegacy pins a prompt below format level 4: it increments the pin count of each key, or leases each key if the
// request has a TTL.
func (s *Server) pinLegacy(w http.ResponseWriter, r *http.Request, spec *pinSpec) (pinResponse, error) {
	if spec.id != "" && !spec.singleUse {
		return pinResponse{}, errPinIDsNotReady()
	}
	bufs := lookupBuffers{request: inScope(spec.prompt, spec.scope)}
	keys, numChunks, err := s.promptKeys(&bufs)
	numStored := s.storedChunks(bufs.search.Prompt(spec.scope.Space, spec.scope.World))
	response := pinResponse{Chunks: numChunks, Keys: len(keys), Status: "pinned", Stored: &numStored}
	switch {
	case err != nil:
	case !s.opts.Directory.HasRoomForPins(keys): // checked here too, because the keys may take several entries
		err = errTooManyPins()
	case spec.lease.Until == 0:
		err = s.changeLegacyCounts(w, r, keys, +1, requestNumber("pin", spec.id, &spec.prompt))
	default:
		response.Expires, err = s.leaseLegacy(w, r, spec.prompt.Salt, keys, spec.lease)
	}
	return response, err
}

// unpinLegacy releases a prompt below format level 4: it ends the lease of each key, or decrements the pin count of a
// key without a lease. key is the request's idempotency key, or "".
func (s *Server) unpinLegacy(w http.ResponseWriter, r *http.Request, prompt *wire.Lookup, key string,
	mustBePinned bool) (pinResponse, error) {
	scope, err := s.resolvePinScope(r, prompt, "")
	if err != nil {
		return pinResponse{}, err
	}
	keys, numChunks, err := s.promptKeys(&lookupBuffers{request: inScope(*prompt, scope)})
	if err != nil {
		return pinResponse{}, err
	}
	number := requestNumber("release", key, prompt)
	pinned := func(k chunks.Key) bool { return s.opts.Directory.Pinned(k) > 0 }
	if mustBePinned && len(keys) > 0 && !slices.ContainsFunc(keys, pinned) &&
		!s.opts.Directory.HasIdempotencyKey(number) {
		return pinResponse{}, errPromptNotPinned()
	}
	err = s.changeLegacyCounts(w, r, keys, -1, number)
	return pinResponse{Chunks: numChunks, Keys: len(keys), Status: "unpinned"}, err
}

// changeLegacyCounts adds delta, which is +1 or -1, to the pin count of each key. The change may take several log
// entries. Their request numbers, which make them idempotent, are consecutive and start at number.
func (s *Server) changeLegacyCounts(w http.ResponseWriter, r *http.Request, keys []chunks.Key, delta int,
	number uint64) error {
	pastParticiple := "pinned"
	if delta < 0 {
		pastParticiple = "unpinned"
	}
	decode := func(result any) (any, error) { return nil, coordinator.DecodePins(result) }
	return commitInParts(keys, coordinator.MaxPinned, pastParticiple, func(part []chunks.Key) error {
		entry := coordinator.EncodePins(number, part, delta)
		number++
		_, err := proposeOperatorWrite(s, w, r, fmt.Sprintf("a change of %d pins", len(part)), adviceCheckPins,
			entry, decode)
		if errors.Is(err, coordinator.ErrFull) {
			return errTooManyPins()
		}
		return err
	})
}

// leaseLegacy leases the given keys of one tenant below format level 4, and returns the earliest expiry among them.
func (s *Server) leaseLegacy(w http.ResponseWriter, r *http.Request, salt string, keys []chunks.Key,
	lease directory.Lease) (earliest rest.Seconds, err error) {
	limit := int64(directory.NoQuota)
	if quota := s.opts.Directory.EffectiveQuota(salt); quota != directory.NoQuota {
		limit = int64(s.opts.LeaseShare * float64(quota))
		if bytes := s.opts.Directory.LeasedBytesWith(salt, keys); bytes > limit { // Check before any key is leased.
			return 0, s.errLeaseShareExceeded(salt, bytes, limit)
		}
	}
	err = commitInParts(keys, coordinator.MaxLeased, "leased", func(part []chunks.Key) error {
		result, err := proposeOperatorWrite(s, w, r, fmt.Sprintf("a lease of %d keys", len(part)), adviceRetry,
			coordinator.EncodeLease(rand.Uint64(), part, lease, limit), coordinator.DecodeLeased)
		switch {
		case err != nil:
			return err
		case result.Full:
			return errTooManyPins()
		case result.Bytes > 0:
			return s.errLeaseShareExceeded(salt, result.Bytes, limit)
		}
		until := rest.Seconds(max(result.Until, lease.Until) * 1e6) // a duplicate entry may find the lease expired
		if earliest == 0 || until < earliest {
			earliest = until
		}
		return nil
	})
	return earliest, err
}

// commitInParts calls commit for consecutive parts of at most maxKeys keys. If a part other than the first fails, the
// error is a 504, because a 503 would promise that nothing has changed. pastParticiple names the change in that error,
// for example "pinned".
func commitInParts(keys []chunks.Key, maxKeys int, pastParticiple string, commit func(part []chunks.Key) error) error {
	done := 0
	for part := range slices.Chunk(keys, maxKeys) {
		err := commit(part)
		if err != nil && done > 0 {
			return &rest.Problem{Code: rest.CodeTimeout, Plain: true,
				Detail: fmt.Sprintf("only the first %d of %d keys are certainly %s: %v",
					done, len(keys), pastParticiple, err)}
		}
		if err != nil {
			return err
		}
		done += len(part)
	}
	return nil
}
