package api

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file commits pin objects, and has the retry loop and the payload upload that pins and releases share.

// commitPinObject commits a pin as a pin object, the representation of format level 4 that covers a whole prompt. It
// retries if the entry was computed from stale state. While the fleet has no chunk size, the entry includes the token
// IDs, so that the prompt can be hashed again later.
func (s *Server) commitPinObject(w http.ResponseWriter, r *http.Request, spec *pinSpec) (pinResponse, error) {
	request := directory.PinRequest{
		Request:    requestNumber("pin "+spec.id, spec.requestKey, &spec.prompt),
		ID:         spec.id,
		SingleUse:  spec.singleUse,
		Scope:      spec.scope,
		Prompt:     directory.DigestPrompt(spec.prompt.Tokens),
		Until:      spec.lease.Until,
		Renew:      spec.lease.Renew,
		LeaseShare: s.opts.LeaseShare,
	}
	retryAdvice := adviceRetry
	if spec.id == "" && spec.lease.Until == 0 {
		retryAdvice = adviceCheckPins
	}
	var result directory.PinResult
	var duplicate *directory.PinResult // the result of a duplicate, while its lease is being extended
	var numChunks, numStored int
	err := s.retryWhileStale(r, func(caughtUp bool) (directory.PinStatus, error) {
		request.Revision = s.opts.Directory.PinRevision()
		request.Level5 = s.hasLevel5Pins() || spec.scope.World == directory.AnyWorld
		request.Replace = spec.replace
		hasChunkSize := s.opts.Directory.ChunkSize() != 0
		bufs := lookupBuffers{request: spec.prompt}
		if _, err := s.hashPrompt(&bufs); err != nil {
			return 0, err
		}
		numChunks = len(spec.prompt.Tokens) / bufs.search.Size
		if numChunks == 0 {
			result.Status = s.emptyPinStatus(&request, caughtUp)
			return result.Status, nil
		}
		s.prompts.Learn(spec.scope.Space, spec.prompt.Tokens, &bufs.search)
		numStored = s.storedChunks(bufs.search.Prompt(spec.scope.Space, spec.scope.World))
		request.Replace = spec.replace || request.Level5 && s.followsResolution(spec, bufs.search.Hashes)
		request.ChunkSize = int64(bufs.search.Size)
		request.Width = bufs.search.Width
		request.Algorithm = ""
		request.TokenBytes = 0
		request.Skipped = 0
		if request.Level5 && spec.id != "" && hasChunkSize {
			request.Skipped = s.opts.Directory.SkippablePinChunks(spec.id, request.Scope, bufs.search.Hashes,
				request.Width)
		}
		payload := bufs.search.Hashes[int(request.Skipped)*request.Width:]
		if !hasChunkSize {
			payload = directory.AppendPinTokens(payload, spec.prompt.Tokens)
			request.Algorithm = s.opts.HashAlgorithm
			request.TokenBytes = int64(bytesPerTokenID * len(spec.prompt.Tokens))
		}
		var err error
		if request.Payload, err = s.uploadPayload(w, r, payload); err != nil {
			return 0, err
		}
		result, err = proposeOperatorWrite(s, w, r, fmt.Sprintf("a pin of %d chunks", numChunks), retryAdvice,
			coordinator.EncodePin(request), coordinator.DecodePinResult)
		if err == nil && duplicate != nil && result.Status == directory.PinConflict {
			result = *duplicate // a later request has moved the pin
		} else if err == nil && spec.requestKey != "" && result.Status == directory.PinOK {
			if result.ID == "" {
				result.Status = directory.PinReleased
			} else if result.Until != 0 && (spec.lease.Until == 0 || result.Until < spec.lease.Until) {
				// The entry was a duplicate, but a repeated request still has to extend the existing lease.
				// As a single-use request, it cannot move the pin back to an earlier turn.
				request.Request = rand.Uint64()
				if request.Level5 {
					request.SingleUse = true
					duplicate = new(result)
				}
				return directory.PinStale, nil
			}
		}
		return result.Status, err
	})
	if err == nil {
		err = s.pinError(spec, result)
	}
	response := pinResponse{
		Chunks: numChunks, Keys: s.numPinnedKeys(spec.scope, numChunks), Status: "pinned", Stored: &numStored,
	}
	if err != nil || numChunks == 0 {
		return response, err
	}
	if result.ID == "" { // the entry was applied twice, and the pin ended in between
		result.ID = spec.id
		result.Until = spec.lease.Until
	}
	if spec.id != "" || spec.lease.Until != 0 {
		response.ID = result.ID
		response.Expires = rest.Seconds(result.Until * 1e6)
	}
	return response, nil
}

// emptyPinStatus returns the result of a pin request whose prompt is shorter than one chunk. Such a request has no log
// entry, so the result is PinStale until this replica has caught up and is sure of the chunk size.
func (s *Server) emptyPinStatus(request *directory.PinRequest, caughtUp bool) directory.PinStatus {
	if !caughtUp {
		return directory.PinStale
	}
	var tenant *string
	if request.Level5 {
		tenant = &request.Scope.Salt
	}
	if _, status := s.opts.Directory.FindPin(request.ID, tenant); status != directory.PinNotFound && !request.Replace {
		return directory.PinConflict
	}
	return directory.PinOK
}

// retryWhileStale calls attempt until it fails or returns a status other than PinStale. Before each retry, the replica
// catches up with the leader. Retries stop when the client disconnects, so an abandoned request stays without effect.
func (s *Server) retryWhileStale(r *http.Request, attempt func(caughtUp bool) (directory.PinStatus, error)) error {
	deadline := time.Now().Add(replica.DefaultHold)
	for caughtUp := false; ; caughtUp = true {
		status, err := attempt(caughtUp)
		if err != nil || status != directory.PinStale {
			return err
		}
		if caughtUp && time.Now().After(deadline) {
			return rest.Problemf(rest.CodeBusy, "nothing was changed: concurrent requests kept changing the same pin "+
				"for %s; retry the request", replica.DefaultHold)
		}
		if err := cmp.Or(s.UpToDate(r, replica.DefaultHold), r.Context().Err()); err != nil {
			return err
		}
	}
}

// uploadPayload commits the parts of a large pin or release request, such as its chunk hashes, that do not fit into
// one log entry. It returns the payload for the request's own entry, which refers to those parts.
func (s *Server) uploadPayload(w http.ResponseWriter, r *http.Request, data []byte) (directory.PinPayload, error) {
	uploads, payload := coordinator.SplitPinPayload(data, s.deadlineBase())
	for _, entry := range uploads {
		// An unknown outcome is a 503 here, because an upload alone changes no pin.
		status, err := propose(s, w, r, replica.DefaultHold, "the upload of a large pin request", entry,
			coordinator.DecodePinStatus)
		if err != nil {
			return payload, err
		}
		if status != directory.PinOK {
			return payload, rest.Problemf(rest.CodeBusy,
				"nothing was changed: too many large pin requests are in progress; retry the request")
		}
	}
	return payload, nil
}

// requestNumber returns the number by which the log recognizes duplicates of a request. Requests for the same operation
// and prompt get the same number if they have the same idempotency key. Without a key, the number is random.
func requestNumber(operation, key string, prompt *wire.Lookup) uint64 {
	if key == "" {
		return rand.Uint64()
	}
	sum := sha256.Sum256(fmt.Appendf(nil, "%s %s %q %q %q %d %x", operation, key,
		prompt.Model, prompt.Salt, string(prompt.Tags), prompt.World, directory.DigestPrompt(prompt.Tokens)))
	return binary.LittleEndian.Uint64(sum[:])
}

// idempotencyKey returns a request's event_id or Idempotency-Key header in the form of a pin ID, or "". A key that is
// not a valid ID is hashed.
func idempotencyKey(r *http.Request, eventID string) string {
	key := cmp.Or(eventID, strings.Trim(r.Header.Get("Idempotency-Key"), `"`))
	if key == "" || len(key) <= directory.MaxPinID && pinIDPattern.MatchString(key) {
		return key
	}
	sum := sha256.Sum256([]byte(key))
	return fmt.Sprintf("key-%x", sum[:16])
}
