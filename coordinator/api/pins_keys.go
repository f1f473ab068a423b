package api

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file pins and releases chunks that a request names by keys. They need not form a prompt, so each key gets a
// count of its own (see directory.Pin).

// commitFunc commits a log entry, and returns its encoded result.
type commitFunc func(entry []byte) (result any, err error)

// pinKeys adds one count to each chunk.
func (s *Server) pinKeys(w http.ResponseWriter, r *http.Request, named namedChunks) error {
	commit := func(entry []byte) (any, error) {
		return proposeOperatorWrite(s, w, r, "the pin of keys", adviceCheckPins, entry,
			func(result any) (any, error) { return result, nil })
	}
	if err := refuseIdempotencyKey(r); err != nil {
		return err
	}
	if err := changeCounts(commit, named.keys(), +1); err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, pinResponse{Chunks: named.numChunks, Keys: named.numKeys, Status: "pinned"})
}

// refuseIdempotencyKey keeps a client from relying on a retry, which would change the counts again.
func refuseIdempotencyKey(r *http.Request) error {
	if idempotencyKey(r, "") != "" {
		return valueError("Idempotency-Key is only supported with token_ids", []byte("null"), "header")
	}
	return nil
}

// keyRelease is the leader's response to a release by keys.
type keyRelease struct {
	Released bool `json:"released"` // Some chunk has lost a count.
	Stays    bool `json:"stays"`    // Some chunk has a pin that keys cannot release.
}

// releaseKeys has the leader take one count from each chunk that has one. rawKeys is the JSON form of named.
func (s *Server) releaseKeys(w http.ResponseWriter, r *http.Request, named namedChunks, rawKeys []byte,
	mustBePinned bool) error {
	if err := refuseIdempotencyKey(r); err != nil {
		return err
	}
	s.Committed(r) // This request proposes nothing itself, so it must not hold up those that do.
	body, err := s.performKeyRelease(r, rawKeys)
	if p, ok := errors.AsType[*rest.Problem](err); ok && p.Code == rest.CodeNotFound { // It would mean "not pinned".
		return &rest.Problem{Code: rest.CodeNotReady, Plain: true, Detail: "nothing was released: " + p.Detail}
	}
	if err != nil {
		return err
	}
	var release keyRelease
	if err := json.Unmarshal(body, &release); err != nil {
		return err
	}
	const limits = "keys release neither leases nor pins with an ID, and a pin without world_size only if they " +
		"also take its counts for all earlier chunks"
	switch {
	case mustBePinned && !release.Released && release.Stays:
		return rest.Problemf(codeNotPinned, "nothing was released: %s", limits)
	case mustBePinned && !release.Released:
		return errPromptNotPinned()
	}
	response := pinResponse{Chunks: named.numChunks, Keys: named.numKeys, Status: "unpinned"}
	if release.Stays {
		response.Warnings = []string{"some chunks stay pinned: " + limits + "; GET /cache/pin-objects lists them"}
	}
	_ = s.UpToDate(r, replica.DefaultHold) // so that the next read sees the release, which has succeeded in any case
	s.SetReplicaHeaders(w.Header())
	return s.WriteJSON(w, http.StatusOK, response)
}

// maxForwardedKeyReleases limits a follower's releases by keys. Each keeps a connection while it waits for its turn on
// the leader, and all other commands need these connections too.
const maxForwardedKeyReleases = cluster.MaxForwardedRequests / 8

// performKeyRelease runs keyReleaseMutation on the leader, and returns the body of its response.
func (s *Server) performKeyRelease(r *http.Request, rawKeys []byte) ([]byte, error) {
	if !s.opts.Node.IsLeader() {
		ctx, cancel := context.WithTimeout(r.Context(), commandTimeout/2)
		defer cancel()
		if s.forwardedKeyReleases.Acquire(ctx, 1) != nil {
			return nil, s.errReleaseNotBegun()
		}
		defer s.forwardedKeyReleases.Release(1)
	}
	return s.Perform(r, "/cache/pins", fmt.Appendf(nil, `{"keys":%s}`, rawKeys))
}

// keyReleaseMutation runs the releases of a chunk one at a time. The log has no entry for a release by keys, so it is
// planned from the current counts, and two concurrent plans could take the same one.
func (s *Server) keyReleaseMutation(opts replica.RequestOptions, body rest.Values) (*replica.Mutation, error) {
	named, err := namedFromBody(body)
	if err != nil {
		return nil, err
	}
	mutation, err := s.newMutation(opts, "the release of pinned keys")
	if err != nil {
		return nil, err
	}
	mutation.Open = func(_ rest.Code, _ bool, detail string) error {
		return &rest.Problem{Code: rest.CodeTimeout, Plain: true, Detail: detail + ": " + adviceCheckPins}
	}
	mutation.Act = func(ctx context.Context) (int, any, error) {
		keys := named.keys()
		plan, endTurn, err := s.planKeyRelease(ctx, keys)
		if err != nil {
			return 0, nil, err
		}
		defer endTurn()
		release, err := s.commitKeyRelease(ctx, keys, plan)
		return http.StatusOK, release, err
	}
	return mutation, nil
}

// planKeyRelease returns the plan of a release, which has the turn for every chunk that it changes until endTurn. These
// can include unnamed chunks, which precede a named one in a pinned prompt. Only a plan shows them.
func (s *Server) planKeyRelease(ctx context.Context, keys []chunks.Key) (
	plan directory.ChunkRelease, endTurn func(), err error) {
	held := map[string]bool{}
	for _, key := range keys {
		held[string(key.Hash)] = true
	}
	for {
		if endTurn, err = s.awaitReleaseTurn(ctx, slices.Collect(maps.Keys(held))); err != nil {
			if ctx.Err() != nil {
				err = s.errReleaseNotBegun()
			}
			return plan, nil, err
		}
		plan = s.opts.Directory.PlanChunkRelease(keys)
		needed := maps.Clone(held)
		for _, prefix := range plan.Prefixes {
			for hash := range slices.Chunk(prefix.Hashes, prefix.Width) {
				needed[string(hash)] = true
			}
		}
		if len(needed) == len(held) {
			return plan, endTurn, nil
		}
		endTurn()
		held = needed
	}
}

// awaitReleaseTurn waits until a release has its turn on the leader, and sees every acknowledged pin.
func (s *Server) awaitReleaseTurn(ctx context.Context, hashes []string) (end func(), err error) {
	if end, err = s.keyReleases.Await(ctx, struct{}{}, hashes...); err != nil {
		return nil, err
	}
	if !s.opts.Node.IsLeader() {
		end()
		return nil, cluster.ErrNoLeader // The request is then retried on the new leader.
	}
	if _, err := s.opts.Node.Read(ctx, cluster.Read{Consistency: cluster.Linearizable}); err != nil {
		end()
		return nil, err
	}
	return end, nil
}

// errReleaseNotBegun returns the error of a release whose wait was cut short. Unlike a 504, it allows a retry.
func (s *Server) errReleaseNotBegun() error {
	if s.Life.Err() != nil {
		return rest.Problemf(rest.CodeNotReady, "nothing was released: the replica is stopping")
	}
	return rest.Problemf(rest.CodeBusy, "nothing was released: other releases have kept this one waiting for too long")
}

// commitKeyRelease commits the entries of a plan. Once it has begun, it finishes even if the client leaves.
func (s *Server) commitKeyRelease(ctx context.Context, keys []chunks.Key, plan directory.ChunkRelease) (
	keyRelease, error) {
	commit := func(entry []byte) (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), replica.DefaultHold)
		defer cancel()
		applied, err := s.commitEntry(ctx, entry)
		return applied.Result, err
	}
	release := keyRelease{Released: len(plan.Keys)+len(plan.Prefixes) > 0, Stays: plan.IsPartial}
	if !release.Released {
		release.Stays = slices.ContainsFunc(keys, func(key chunks.Key) bool { return s.opts.Directory.Pinned(key) > 0 })
	}
	if err := changeCounts(commit, plan.Keys, -1); err != nil {
		return release, err
	}
	for i, prefix := range plan.Prefixes {
		if err := s.releasePrefix(commit, prefix, plan.Revision); err != nil {
			return release, afterPartialChange(err, len(plan.Keys)+i > 0)
		}
	}
	return release, nil
}

func (s *Server) releasePrefix(commit commitFunc, prefix directory.PrefixRelease, revision uint64) error {
	if err := changeCounts(commit, prefix.Kept, +1); err != nil {
		return err
	}
	status, err := s.commitPrefixRelease(commit, prefix, revision)
	if err == nil && status != directory.PinOK && status != directory.PinNotFound {
		err = rest.Problemf(rest.CodeBusy, "too many other pin requests were in progress")
	}
	return afterPartialChange(err, len(prefix.Kept) > 0)
}

// commitPrefixRelease releases a whole pin by its ID. If that pin has just ended, other pins lose the counts instead.
func (s *Server) commitPrefixRelease(commit commitFunc, prefix directory.PrefixRelease, revision uint64) (
	directory.PinStatus, error) {
	if prefix.ID != "" {
		status, err := commitPinEntries(commit, mpfsm.EncodeRelease(directory.ReleaseRequest{
			Request: rand.Uint64(), Revision: revision, Mode: directory.ReleaseTarget, Level5: true,
			Tenant: &prefix.Scope.Salt, ID: prefix.ID,
		}))
		if err != nil || status != directory.PinStale {
			return status, err
		}
	}
	uploads, payload := mpfsm.SplitPinPayload(prefix.Hashes, s.deadlineBase())
	return commitPinEntries(commit, append(uploads, mpfsm.EncodeRelease(directory.ReleaseRequest{
		Request: rand.Uint64(), Revision: revision, Mode: directory.ReleaseKeys, Level5: true,
		Tenant: &prefix.Scope.Salt, Scope: prefix.Scope, Width: prefix.Width, Payload: payload,
	}))...)
}

// commitPinEntries commits entries until one does not succeed, and returns the last status.
func commitPinEntries(commit commitFunc, entries ...[]byte) (status directory.PinStatus, err error) {
	for _, entry := range entries {
		result, err := commit(entry)
		if err != nil {
			return 0, err
		}
		if status, err = mpfsm.DecodePinStatus(result); err != nil || status != directory.PinOK {
			return status, err
		}
	}
	return status, nil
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
func changeCounts(commit commitFunc, keys []chunks.Key, change int) error {
	hasChanged := false
	for _, part := range mpfsm.SplitPinKeys(keys) {
		result, err := commit(mpfsm.EncodePins(rand.Uint64(), part, change))
		if err == nil {
			err = mpfsm.DecodePins(result)
		}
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
