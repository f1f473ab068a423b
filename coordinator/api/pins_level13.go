package api

import (
	"context"
	"errors"
	"math/rand/v2"
	"net/http"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/prompts"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file serves pins by keys while the cluster is at format level 13: beside replicas of 0.17, or while a rollback
// is kept possible. It can go once registry.BaseLevel is 14.

// errNeedsLevel14 refuses a release that the entries of level 13 cannot express.
func errNeedsLevel14(what, otherwise string) error {
	return &rest.Problem{Code: rest.CodeNotReady, Plain: true, Detail: "nothing was released: " + what +
		" needs format level 14; finish the upgrade and remove the setting format-level, or " + otherwise}
}

// releaseKeysAtLevel13 releases chunks that were pinned by keys, or one whole prompt.
func (s *Server) releaseKeysAtLevel13(commit commitFunc, named []directory.NamedChunks) (directory.PinStatus, error) {
	switch legacy, pin, ok := s.opts.Directory.KeyReleaseAtLevel13(named); {
	case !ok:
		return 0, errNeedsLevel14("a release by keys of several pinned prompts, or of a part of one,",
			"release each prompt whole")
	case pin != nil:
		return commitForStatus(commit, mpfsm.EncodeRelease(directory.ReleaseRequest{
			Request: rand.Uint64(), Revision: s.opts.Directory.PinRevision(), Mode: directory.ReleaseTarget,
			Level5: true, Tenant: &pin.Scope.Salt, ID: pin.ID,
		}))
	case len(legacy) == 0:
		return directory.PinNotFound, nil
	default:
		return directory.PinOK, changeCountsAtLevel13(commit, legacy, -1)
	}
}

// scopeOfCountsAtLevel13 returns the one scope in which the release of a prompt takes counts. It differs from the
// prompt's own if that was pinned by keys with a suffix, or if the release names no world size.
func (s *Server) scopeOfCountsAtLevel13(own directory.PinScope, prompt directory.PromptDigest,
	search *prompts.Search) (directory.PinScope, error) {
	switch scopes := s.opts.Directory.ScopesOfCounts(own, prompt, search.Hashes, search.Width); len(scopes) {
	case 0:
		return own, nil
	case 1:
		return scopes[0], nil
	}
	return own, errNeedsLevel14("the release of a prompt that was pinned by the keys of several variants",
		"release it by those keys")
}

// changeCountsAtLevel13 adds change to the count of each key. Many keys take several log entries.
func changeCountsAtLevel13(commit commitFunc, named []directory.NamedChunks, change int) error {
	keys := func(yield func(chunks.Key) bool) {
		for _, n := range named {
			for key := range n.Keys() {
				if !yield(key) {
					return
				}
			}
		}
	}
	hasChanged := false
	for part := range mpfsm.SplitPinKeys(keys) {
		result, err := commit(mpfsm.EncodePins(rand.Uint64(), part, change))
		if err == nil {
			err = mpfsm.DecodePins(result)
		}
		if errors.Is(err, mpfsm.ErrFull) {
			err = errTooManyPinnedKeys()
		}
		if err != nil && hasChanged { // A 503 would invite a retry.
			return &rest.Problem{Code: rest.CodeTimeout, Plain: true,
				Detail: "only some of the pins were changed, so check GET /cache/pins: " + errorResponse(err).Detail}
		}
		if err != nil {
			return err
		}
		hasChanged = true
	}
	return nil
}

// forwardedKeyRelease performs a release by keys for a follower of 0.17, which forwards them to the leader.
func (s *Server) forwardedKeyRelease(opts replica.RequestOptions, body rest.Values) (*replica.Mutation, error) {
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
		commit := func(entry []byte) (any, error) {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), replica.DefaultHold)
			defer cancel()
			applied, err := s.commitEntry(ctx, entry)
			return applied.Result, err
		}
		counted := named.counted()
		for {
			if _, err := s.opts.Node.Read(ctx, cluster.Read{Consistency: cluster.Linearizable}); err != nil {
				return 0, nil, err
			}
			stays := s.opts.Directory.IsPinnedWithoutCount(counted)
			if status, err := s.commitKeyRelease(commit, counted); err != nil || status != directory.PinStale {
				return http.StatusOK, map[string]bool{"released": status == directory.PinOK, "stays": stays}, err
			}
		}
	}
	return mutation, nil
}
