package api

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

var bodyUnpin = slices.Concat(bodyPins, rest.Schema{
	described(fieldPinID, "Release only the pin with this ID, which must belong to the prompt."),
	{Name: "event_id", Kind: rest.KindString, Nullable: true,
		Doc: "An idempotency key: a repeated request releases nothing twice. Default: the Idempotency-Key header."},
})

var codeNotPinned = rest.Define("not_pinned", rest.ErrorClass{Status: http.StatusNotFound,
	Advice: "GET /cache/pin-objects lists the pins with their IDs, models and tenants"})

func promptNotPinned() error { return rest.Problemf(codeNotPinned, "this prompt is not pinned") }

func pinNotFound(id string) error {
	return rest.Problemf(codeNotPinned, "no pin has the ID %.200q; it may have expired or been released", id)
}

// unpin releases one pin of a prompt. As in LMCache, the release of a prompt that is not pinned succeeds, unless the
// client sets must_be_pinned.
func (s *Server) unpin(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	prompt, query := promptOf(vs), rest.QueryOf(r)
	if err := checkPrompt(&prompt); err != nil {
		return err
	}
	mustBePinned := query.Boolean("must_be_pinned", false)
	if err := query.Err(); err != nil {
		return err
	}
	if err := s.UpToDate(r, replica.DefaultHold); err != nil { // a release must see every acknowledged pin
		return err
	}
	legacy, err := s.usesLegacyPins(r)
	if err != nil {
		return err
	}

	var response pinResponse
	switch id, key := vs["pin_id"].Str, idempotencyKey(r, vs["event_id"].Str); {
	case id != "":
		response, err = s.releaseByID(w, r, id, key, &prompt)
	case legacy:
		response, err = s.unpinLegacy(w, r, &prompt, key, mustBePinned)
	default:
		response, err = s.releasePrompt(w, r, &prompt, key, mustBePinned)
	}
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

// releasePrompt releases the pin that directory.FindReleaseTarget chooses, or else one count of each of the prompt's
// keys. key is the request's idempotency key, or "".
func (s *Server) releasePrompt(w http.ResponseWriter, r *http.Request, prompt *wire.Lookup, key string,
	mustBePinned bool) (pinResponse, error) {
	dir, scope, digest := s.opts.Directory, scopeOf(prompt), directory.DigestPrompt(prompt.Tokens)
	number, retryAdvice := requestNumber("release", key, prompt), adviceRetry
	if key == "" {
		retryAdvice = adviceCheckPins
	}
	var status directory.PinStatus
	var numChunks int
	err := s.retryWhileStale(r, func(bool) (directory.PinStatus, error) {
		m := lookupMemory{question: *prompt}
		if _, err := s.prompt(&m); err != nil {
			return 0, err
		}
		numChunks = len(prompt.Tokens) / m.search.Size
		if numChunks == 0 {
			status = directory.PinOK
			return status, nil
		}
		hasher, err := s.prompts.For(m.search.Size)
		if err != nil {
			return 0, err
		}
		request := directory.ReleaseRequest{Request: number, Mode: directory.ReleaseTarget}
		request.SharedChunks = dir.SharedLegacyChunks(scope, m.search.Hashes, m.search.Width, hasher.Next)
		request.ID, request.Revision = dir.FindReleaseTarget(scope, digest)
		if request.ID == "" {
			request.Mode, request.Scope, request.Prompt = directory.ReleaseKeys, scope, digest
			request.ChunkSize, request.Width = int64(m.search.Size), m.search.Width
			if request.Payload, err = s.uploadPayload(w, r, m.search.Hashes); err != nil {
				return 0, err
			}
		}
		status, err = proposeOperatorWrite(s, w, r, fmt.Sprintf("the release of a pin of %d chunks", numChunks),
			retryAdvice, coordinator.EncodeRelease(request), coordinator.DecodePinStatus)
		return status, err
	})
	if err == nil && mustBePinned && status == directory.PinNotFound {
		err = promptNotPinned()
	}
	return pinResponse{Chunks: numChunks, Keys: numChunks * scope.World, Status: "unpinned"}, err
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

// deletePin releases the pin with the ID in the path.
func (s *Server) deletePin(w http.ResponseWriter, r *http.Request) error {
	id := mux.Vars(r)["pin_id"]
	if len(id) > directory.MaxPinID || !pinIDPattern.MatchString(id) {
		return pinNotFound(id)
	}
	if err := s.UpToDate(r, replica.DefaultHold); err != nil { // a release must see every acknowledged pin
		return err
	}
	eventID, _ := rest.QueryOf(r).Get("event_id")
	response, err := s.releaseByID(w, r, id, idempotencyKey(r, eventID), nil)
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

// releaseByID releases one pin object. If owner is not nil, the pin must belong to that prompt. key is the request's
// idempotency key, or "". The caller has caught up with the leader.
//
// An unknown ID gets an entry too, so that a pin request that is still in flight cannot create the pin afterwards.
func (s *Server) releaseByID(w http.ResponseWriter, r *http.Request, id, key string,
	owner *wire.Lookup) (pinResponse, error) {
	if !s.opts.Directory.KnowsLevel4() {
		return pinResponse{}, pinIDsNotReady()
	}
	number := requestNumber("release "+id, key, &wire.Lookup{})
	request := directory.ReleaseRequest{Request: number, Mode: directory.ReleaseByID, ID: id}
	var status directory.PinStatus
	var pin directory.PinInfo
	err := s.retryWhileStale(r, func(bool) (directory.PinStatus, error) {
		request.Revision = s.opts.Directory.PinRevision()
		var exists bool
		pin, exists = s.opts.Directory.PinByID(id)
		if exists && owner != nil && !ownsPin(owner, &pin) {
			return 0, pinConflict(id)
		}
		var err error
		status, err = proposeOperatorWrite(s, w, r, fmt.Sprintf("the release of pin %q", id), adviceRetry,
			coordinator.EncodeRelease(request), coordinator.DecodePinStatus)
		return status, err
	})
	if err == nil && status == directory.PinNotFound {
		err = pinNotFound(id)
	}
	return pinResponse{Chunks: pin.Chunks, Keys: pin.Keys, Status: "unpinned", ID: id}, err
}

func ownsPin(prompt *wire.Lookup, pin *directory.PinInfo) bool {
	return pin.Scope == scopeOf(prompt) && pin.Prompt == directory.DigestPrompt(prompt.Tokens)
}
