package api

import (
	"cmp"
	"context"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// bodyDelete is the body of POST /cache/delete.
var bodyDelete = slices.Concat(rest.Schema{fieldInstanceID}, promptFields, rest.Schema{
	{Name: "tier", Kind: rest.KindString, Words: tierNames, Doc: "Tier to delete from. Default: all."},
	{Name: "force", Kind: rest.KindBool, Doc: "Also delete pinned and locked keys, and remove their pins."},
	fieldEventID,
	rest.Closed, // An ignored tier would delete from all tiers.
})

// deleteResponse is the response of POST /cache/delete.
type deleteResponse struct {
	Server string `json:"instance_id"`
	servers.Removed
	Status  string `json:"status"`             // "deleted", or "noop" if the prompt is shorter than one chunk
	EventID string `json:"event_id,omitempty"` // the operation ID; empty for "noop"

	Warnings []string `json:"warnings,omitempty"`
}

// deleteMutation returns the mutation for POST /cache/delete, which deletes a prompt's chunks on one MP server. Pinned
// keys are skipped, unless the request sets force or deletes only from L1.
func (s *Server) deleteMutation(opts replica.RequestOptions, body rest.Values) (*replica.Mutation, error) {
	prompt := promptFromBody(body)
	request := servers.Request{
		Kind:   registry.CommandDelete,
		Server: body["instance_id"].Str,
		Prompt: toServerPrompt(prompt),
		Tier:   cmp.Or(body["tier"].Str, "all"),
		Force:  body["force"].Boolean,
	}
	execute := func(ctx context.Context, request servers.Request) (servers.Removed, error) {
		// request keeps the client's name for the model, so that a retry has the same fingerprint.
		bufs := lookupBuffers{request: prompt}
		if err := cmp.Or(validatePrompt(&prompt), s.resolveModel(&bufs.request, request.Server)); err != nil {
			return servers.Removed{}, err
		}
		keys, numChunks, err := s.promptKeys(&bufs)
		if err != nil || numChunks == 0 {
			return servers.Removed{}, err
		}
		skipPinned := request.Tier != "l1" && !request.Force
		selection, err := s.selectForDelete(ctx, request, keys, max(prompt.World, 1))
		if err != nil {
			return servers.Removed{}, err
		}
		selection.Chunks = int64(numChunks)
		selection.Keys, selection.Pinned = s.expandObjectGroups(selection.Keys, skipPinned)
		selection.Unlisted, _ = s.expandObjectGroups(selection.Unlisted, skipPinned)
		if len(selection.Keys) == 0 && len(selection.Unlisted) == 0 {
			return servers.Removed{Chunks: selection.Chunks, Skipped: selection.Pinned}, nil
		}
		return s.opts.Commander.Delete(ctx, request, selection)
	}
	server := request.Server
	toResponse := func(operationID string, outcome servers.Removed) any {
		if outcome.Chunks == 0 {
			return deleteResponse{Server: server, Removed: outcome, Status: "noop"}
		}
		operation, isRecorded := s.Operation(operationID)
		if !isRecorded && outcome.Deleted == 0 {
			operation.Warnings = []string{"delete did nothing: all chunks of the prompt are pinned"}
		}
		return deleteResponse{Server: server, Removed: outcome, Status: "deleted", EventID: operationID,
			Warnings: operation.Warnings}
	}
	return newCommandMutation(s, opts, request, body, execute, toResponse)
}

// expandObjectGroups returns each key once for object group 0 and once for every other object group in which it is
// stored. Hybrid models store each kind of layer in its own object group. If skipPinned is true, the function omits
// all groups of a pinned key and counts them in numSkipped.
func (s *Server) expandObjectGroups(keys []chunks.Key, skipPinned bool) (expanded []chunks.Key, numSkipped int64) {
	table := s.opts.Directory.Chunks()
	for _, key := range keys {
		groups := append([]int64{0}, table.Groups(key)...)
		if skipPinned && s.opts.Directory.Pinned(key) > 0 {
			numSkipped += int64(len(groups))
			continue
		}
		for _, group := range groups {
			key.Group = group
			expanded = append(expanded, key)
		}
	}
	return expanded, numSkipped
}
