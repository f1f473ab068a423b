package api

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// bodyDelete is the body of POST /cache/delete.
var bodyDelete = slices.Concat(rest.Schema{fieldInstanceID}, promptFields, rest.Schema{
	{Name: "tier", Kind: rest.KindString, Words: tierNames, Doc: "Tier to delete from. Default: all."},
	{Name: "force", Kind: rest.KindBool, Doc: "Also delete pinned and locked keys, and remove their pins."},
	fieldOptionalTags,
	fieldEventID,
	rest.Closed, // An ignored tier would delete from all tiers.
})

var fieldOptionalTags = rest.Field{
	Name: "optional_tags", Kind: rest.KindAny,
	Doc: "Tags that match any value unless they are given. An empty list matches the tags exactly. Default: " +
		"token_delete_optional_tags of --extra-config, or else kv_dtype and revision.",
	Shape: map[string]any{"type": "array", "items": map[string]any{"type": "string", "minLength": 1}},
	Check: func(v rest.Value) error {
		_, err := optionalTagsOf(v)
		return err
	},
}

// optionalTagsOf returns the names in the field optional_tags. The result is nil only if the field is absent.
func optionalTagsOf(v rest.Value) (names []string, err error) {
	if v.Present && (json.Unmarshal(v.Raw, &names) != nil || names == nil || slices.Contains(names, "")) {
		return nil, errors.New("optional_tags must be a list of tag names")
	}
	return names, nil
}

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
	named, err := namedFromBody(body, fieldOptionalTags.Name)
	if err = cmp.Or(err, requireWorld(body, named)); err != nil {
		return nil, err
	}
	prompt := promptFromBody(body)
	request := servers.Request{
		Kind:   registry.CommandDelete,
		Server: body["instance_id"].Str,
		Prompt: toServerPrompt(prompt),
		Tier:   cmp.Or(body["tier"].Str, "all"),
		Force:  body["force"].Boolean,
	}
	request.OptionalTags, _ = optionalTagsOf(body[fieldOptionalTags.Name]) // The schema has validated them.
	for _, group := range named.groups {
		request.Named = append(request.Named, group.Prompt)
	}
	execute := func(ctx context.Context, request servers.Request) (servers.Removed, error) {
		// request keeps the client's name for the model, so that a retry has the same fingerprint.
		selector := deleteSelector{Server: s, request: request, running: map[directory.PinTarget][]string{}}
		var selections []servers.Selection
		var err error
		if named.numKeys > 0 {
			selections, err = selector.byKeys(ctx, named)
		} else {
			selections, err = selector.byPrompt(ctx, prompt)
		}
		if err != nil || len(selections) == 0 {
			return servers.Removed{}, err
		}
		skipPinned := request.Tier != "l1" && !request.Force
		for i := range selections {
			selection := &selections[i]
			selection.Keys, selection.Pinned = s.expandObjectGroups(selection.Keys, skipPinned)
			selection.Unlisted, _ = s.expandObjectGroups(selection.Unlisted, skipPinned)
		}
		if all := servers.Merge(selections); len(all.Keys) == 0 && len(all.Unlisted) == 0 {
			return servers.Removed{Chunks: all.Chunks, Skipped: all.Pinned}, nil
		}
		return s.opts.Commander.Delete(ctx, request, selections...)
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
