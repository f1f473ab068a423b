package api

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file pins and releases chunks that a request names by keys. They need not form a prompt, so each key gets a
// count of its own (see directory.Pin).

// pinKeys adds one count to each chunk.
func (s *Server) pinKeys(w http.ResponseWriter, r *http.Request, named namedChunks) error {
	if err := s.changeCounts(w, r, named.keys(), +1); err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, pinResponse{Chunks: named.numChunks, Keys: named.numKeys, Status: "pinned"})
}

// releaseKeys takes one count from each chunk that has one, however it was pinned. The caller has caught up with the
// leader.
func (s *Server) releaseKeys(w http.ResponseWriter, r *http.Request, named namedChunks, mustBePinned bool) error {
	response := pinResponse{Chunks: named.numChunks, Keys: named.numKeys, Status: "unpinned"}
	keys := named.keys()
	plan := s.opts.Directory.PlanChunkRelease(keys)
	if len(plan.Keys)+len(plan.Prefixes) == 0 {
		if mustBePinned {
			return errPromptNotPinned()
		}
		if slices.ContainsFunc(keys, func(key chunks.Key) bool { return s.opts.Directory.Pinned(key) > 0 }) {
			response.Warnings = []string{"nothing was released: keys release neither leases nor pins with an ID; " +
				"GET /cache/pin-objects lists them"}
		}
	}
	if err := s.changeCounts(w, r, plan.Keys, -1); err != nil {
		return err
	}
	for i, prefix := range plan.Prefixes {
		if err := s.releasePrefix(w, r, prefix, plan.Revision); err != nil {
			return afterPartialChange(err, len(plan.Keys)+i > 0)
		}
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

func (s *Server) releasePrefix(w http.ResponseWriter, r *http.Request, prefix directory.PrefixRelease,
	revision uint64) error {
	if err := s.changeCounts(w, r, prefix.Kept, +1); err != nil {
		return err
	}
	request := directory.ReleaseRequest{
		Request: rand.Uint64(), Revision: revision, Mode: directory.ReleaseKeys, Level5: true,
		Tenant: &prefix.Scope.Salt, Scope: prefix.Scope, Width: prefix.Width,
	}
	var status directory.PinStatus
	var err error
	if request.Payload, err = s.uploadPayload(w, r, prefix.Hashes); err == nil {
		status, err = proposeOperatorWrite(s, w, r, "the release of pinned keys", adviceCheckPins,
			mpfsm.EncodeRelease(request), mpfsm.DecodePinStatus)
	}
	if status == directory.PinStale {
		err = rest.Problemf(rest.CodeBusy, "too many other pin requests were in progress")
	}
	return afterPartialChange(err, len(prefix.Kept) > 0)
}

// releaseVariant commits one part of the release of a prompt that was pinned by keys.
func (s *Server) releaseVariant(w http.ResponseWriter, r *http.Request, variant directory.VariantRelease, width int,
	number uint64, retryAdvice string) (_ directory.PinStatus, err error) {
	request := directory.ReleaseRequest{
		Request: number, Revision: s.opts.Directory.PinRevision(), Mode: directory.ReleaseKeys, Level5: true,
		Tenant: &variant.Scope.Salt, Scope: variant.Scope, Width: width,
		SharedChunks: int64(len(variant.Hashes) / width), // It ends no lease.
	}
	if request.Payload, err = s.uploadPayload(w, r, variant.Hashes); err != nil {
		return 0, err
	}
	return proposeOperatorWrite(s, w, r, "the release of pinned keys", retryAdvice,
		mpfsm.EncodeRelease(request), mpfsm.DecodePinStatus)
}

// variantNumber returns the number by which the log recognizes duplicates of a request's entry for one scope.
func variantNumber(number uint64, scope directory.PinScope) uint64 {
	return requestNumber("release variant", fmt.Sprint(number),
		&wire.Lookup{Model: scope.Model, Salt: scope.Salt, Tags: scope.Tags, World: scope.World})
}

// changeCounts adds change to the count of each key. Many keys take several log entries.
func (s *Server) changeCounts(w http.ResponseWriter, r *http.Request, keys []chunks.Key, change int) error {
	decode := func(result any) (struct{}, error) { return struct{}{}, mpfsm.DecodePins(result) }
	hasChanged := false
	for _, part := range mpfsm.SplitPinKeys(keys) {
		_, err := proposeOperatorWrite(s, w, r, fmt.Sprintf("a change of the pins of %d keys", len(part)),
			adviceCheckPins, mpfsm.EncodePins(rand.Uint64(), part, change), decode)
		if errors.Is(err, mpfsm.ErrFull) {
			err = rest.Problemf(rest.CodeBusy, "pins without a TTL may cover at most %d keys; release other pins first",
				directory.MaxPins)
		}
		if err != nil {
			return afterPartialChange(err, hasChanged)
		}
		hasChanged = true
	}
	return nil
}

// afterPartialChange converts the error of a request that has taken effect in part. A 503 would invite a retry.
func afterPartialChange(err error, hasChanged bool) error {
	if err == nil || !hasChanged {
		return err
	}
	p := errorResponse(err)
	if p.Code == rest.CodeTimeout {
		return err
	}
	return &rest.Problem{
		Code: rest.CodeTimeout, Plain: true,
		Detail: "only some of the pins were changed: " + p.Detail + "; " + adviceCheckPins,
	}
}
