package api

import (
	"net/http"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file pins and releases chunks that a request names by keys; see directory.ApplyKeyCounts.

// commitFunc commits a log entry, and returns its encoded result.
type commitFunc func(entry []byte) (result any, err error)

// whatKeysSpare explains why a chunk stays pinned after a release by keys.
const whatKeysSpare = "keys release only the pins that have exactly their world size and tags, and neither a TTL " +
	"nor an ID"

// pinKeys adds one count to each chunk.
func (s *Server) pinKeys(w http.ResponseWriter, r *http.Request, named namedChunks) error {
	if err := refuseIdempotencyKey(r); err != nil {
		return err
	}
	commit, counted := s.committer(w, r, "the pin of keys"), named.counted()
	err := s.retryWhileStale(r, func(bool) (directory.PinStatus, error) {
		if !s.opts.Directory.AtLevel14() {
			return directory.PinOK, changeCountsAtLevel13(commit, counted, +1)
		}
		status, err := s.commitKeyCounts(commit, counted, false)
		if status == directory.PinFull {
			err = errTooManyPinnedKeys()
		}
		return status, err
	})
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, pinResponse{Chunks: named.numChunks, Keys: named.numKeys, Status: "pinned"})
}

func errTooManyPinnedKeys() error {
	return rest.Problemf(rest.CodeBusy, "pins without a TTL may cover at most %d keys; release other pins first",
		directory.MaxPins)
}

// refuseIdempotencyKey keeps a client from relying on a retry, which would change the counts again.
func refuseIdempotencyKey(r *http.Request) error {
	if idempotencyKey(r, "") != "" {
		return valueError("Idempotency-Key is only supported with token_ids", []byte("null"), "header")
	}
	return nil
}

// releaseKeys takes one count from each chunk that has one.
func (s *Server) releaseKeys(w http.ResponseWriter, r *http.Request, named namedChunks, mustBePinned bool) error {
	if err := refuseIdempotencyKey(r); err != nil {
		return err
	}
	commit, counted := s.committer(w, r, "the release of pinned keys"), named.counted()
	// The entry needs no current state. A warning does, because this replica may lack the client's own pin.
	stays := s.opts.Directory.IsPinnedWithoutCount(counted)
	if stays || !s.opts.Directory.AtLevel14() {
		if err := s.UpToDate(r, replica.DefaultHold); err != nil {
			return err
		}
		stays = s.opts.Directory.IsPinnedWithoutCount(counted)
	}
	var status directory.PinStatus
	err := s.retryWhileStale(r, func(bool) (_ directory.PinStatus, err error) {
		status, err = s.commitKeyRelease(commit, counted)
		return status, err
	})
	switch fails := mustBePinned && status == directory.PinNotFound; {
	case err != nil:
		return err
	case fails && stays:
		return rest.Problemf(codeNotPinned, "nothing was released: %s", whatKeysSpare)
	case fails:
		return errPromptNotPinned()
	}
	response := pinResponse{Chunks: named.numChunks, Keys: named.numKeys, Status: "unpinned"}
	if stays {
		response.Warnings = []string{"some chunks stay pinned: " + whatKeysSpare +
			"; GET /cache/pin-objects lists the others"}
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

// commitKeyRelease makes one attempt at a release by keys.
func (s *Server) commitKeyRelease(commit commitFunc, named []directory.NamedChunks) (directory.PinStatus, error) {
	if !s.opts.Directory.AtLevel14() {
		return s.releaseKeysAtLevel13(commit, named)
	}
	return s.commitKeyCounts(commit, named, true)
}

// committer returns the commitFunc of a client's request that changes counts.
func (s *Server) committer(w http.ResponseWriter, r *http.Request, description string) commitFunc {
	return func(entry []byte) (any, error) {
		return proposeOperatorWrite(s, w, r, description, adviceCheckPins, entry,
			func(result any) (any, error) { return result, nil })
	}
}

// commitKeyCounts commits the entry of a pin or a release by keys, after any uploads that it needs.
func (s *Server) commitKeyCounts(commit commitFunc, named []directory.NamedChunks, release bool) (
	status directory.PinStatus, err error) {
	entries := mpfsm.EncodeKeyCounts(named, release, s.opts.Directory.PinRevision(), s.deadlineBase())
	for i, entry := range entries {
		if status, err = commitForStatus(commit, entry); err != nil {
			return 0, err
		}
		if isUpload := i < len(entries)-1; isUpload && status != directory.PinOK {
			return 0, errTooManyUploads()
		}
	}
	return status, nil
}

// commitForStatus commits an entry whose result is a directory.PinStatus.
func commitForStatus(commit commitFunc, entry []byte) (directory.PinStatus, error) {
	result, err := commit(entry)
	if err != nil {
		return 0, err
	}
	return mpfsm.DecodePinStatus(result)
}
