package api

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/prompts"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/wire"
)

// LMCache's deletes and prefetches name exact keys, but clients do not know the suffixes that the engine plugin gives
// a model (see chunks.CutSuffix). This file supplies them, unless a request has its own, and the tags that a delete
// may omit.

// deleteSelector finds the keys of one delete.
type deleteSelector struct {
	*Server
	request servers.Request
	// running caches runningSuffixes, which may have to ask the MP server.
	running map[directory.PinTarget][]string
}

// byKeys returns a selection for each group of keys.
func (s deleteSelector) byKeys(ctx context.Context, named namedChunks) (all []servers.Selection, err error) {
	for _, group := range named.groups {
		selection, err := s.withSuffixes(ctx, group.Keys(), group.World)
		if err != nil {
			return nil, err
		}
		selection.Chunks = int64(named.numChunks)
		selection.World = group.World
		all = append(all, selection)
	}
	return all, nil
}

// byPrompt returns a selection for the prompt's own tags, and one for each other set that the optional tags let it
// match. It returns none if the prompt is shorter than one chunk.
func (s deleteSelector) byPrompt(ctx context.Context, prompt wire.Lookup) (all []servers.Selection, err error) {
	bufs := lookupBuffers{request: prompt}
	if err := cmp.Or(validatePrompt(&prompt), s.resolveModel(&bufs.request, s.request.Server)); err != nil {
		return nil, err
	}
	keys, numChunks, err := s.promptKeys(&bufs)
	if err != nil || numChunks == 0 {
		return nil, err
	}
	table := s.opts.Directory.Chunks()
	others := table.TagSets(keys[0].Namespace(), s.optionalTags())
	isComplete := s.hasCompleteIndex(s.request.Server, s.request.Tier)
	// The events of the newest chunks may be on their way, so the index rules a set out only if there are many.
	sendsUnlisted := !isComplete || len(others) <= chunks.MaxVariants

	var unlisted []int // indexes into all
	numKeys := 0
	for _, tags := range append([]chunks.Tags{keys[0].Tags}, others...) {
		tagged := slices.Clone(keys)
		for i := range tagged {
			tagged[i].Tags = tags
		}
		selection, err := s.withSuffixes(ctx, tagged, prompt.World)
		if err != nil {
			return nil, err
		}
		if !slices.ContainsFunc(selection.Keys, s.isListed) {
			if !sendsUnlisted && len(all) > 0 {
				continue
			}
			unlisted = append(unlisted, len(all))
		}
		if numKeys += len(selection.Keys) + len(selection.Unlisted); numKeys > maxPromptKeys && len(all) > 0 {
			return nil, badRequest(fmt.Sprintf("the delete would name more than %d keys in its %d sets of tags; "+
				"give more tags, or purge the tenant or the model instead", maxPromptKeys, 1+len(others)))
		}
		selection.Chunks = int64(numChunks)
		selection.World = prompt.World
		selection.Prompt = tagged
		all = append(all, selection)
	}

	if len(unlisted) < len(all) { // For L2, LMCache would count the absent keys as deleted.
		for _, i := range unlisted {
			all[i].Unlisted = append(all[i].Unlisted, all[i].Keys...)
			all[i].Keys = nil
		}
	}
	return all, nil
}

// optionalTags returns the names of the tags that match any value unless the request has them.
func (s deleteSelector) optionalTags() []string {
	switch {
	case s.request.OptionalTags != nil:
		return s.request.OptionalTags
	case s.opts.OptionalTags != nil:
		return s.opts.OptionalTags
	}
	return []string{chunks.TagKVDType, chunks.TagRevision}
}

// isListed reports whether the index has a key in any object group.
func (s *Server) isListed(key chunks.Key) bool {
	table := s.opts.Directory.Chunks()
	return table.Find(key, new(chunks.Entry)) || len(table.Groups(key)) > 0
}

// withSuffixes returns a prompt's keys with every suffix under which a server may hold them. prompt has the keys
// as the request names them, and is not empty.
func (s deleteSelector) withSuffixes(ctx context.Context, prompt []chunks.Key, world int) (servers.Selection, error) {
	r := s.request
	space := prompt[0].Namespace()
	if space.Tags.Suffix() != "" {
		return servers.Selection{Keys: prompt}, nil
	}
	table := s.opts.Directory.Chunks()
	engines := directory.PinTarget{Model: space.Model, World: world}
	running, known := s.running[engines]
	if !known {
		running = s.runningSuffixes(ctx, r.Server, space.Model, world)
		s.running[engines] = running
	}
	suffixes := slices.Concat([]string{""}, running, table.Suffixes(space))
	slices.Sort(suffixes)
	suffixes = slices.Compact(suffixes)
	if len(suffixes) == 1 {
		return servers.Selection{Keys: prompt}, nil
	}

	// A running engine may have stored chunks whose events are still on the way. For the other suffixes, which can be
	// many, the index says which keys exist, unless it is incomplete.
	selection := servers.Selection{Prompt: prompt, MayLackVariants: !s.hasCompleteIndex(r.Server, r.Tier)}
	if selection.MayLackVariants && len(prompt)*len(suffixes) > maxPromptKeys {
		return servers.Selection{}, badRequest(fmt.Sprintf("the index of MP server %q is incomplete, so the delete "+
			"would have to name %d keys in each of %d variants, but the limit is %d keys; "+
			"purge the tenant or the model instead", r.Server, len(prompt), len(suffixes), maxPromptKeys))
	}
	for _, suffix := range suffixes {
		tags := space.Tags.WithSuffix(suffix)
		isRunning := slices.Contains(running, suffix)
		for _, key := range prompt {
			key.Tags = tags
			switch {
			case isRunning || s.isListed(key):
				selection.Keys = append(selection.Keys, key)
			case selection.MayLackVariants:
				selection.Unlisted = append(selection.Unlisted, key)
			}
		}
	}
	if len(selection.Keys) == 0 {
		selection.Keys = prompt
	}
	return selection, nil
}

// runningSuffixes returns the suffixes of a server's engines for a model and a world size. If the latest probe has
// found no such engine, it asks the server, because one may have just started.
func (s *Server) runningSuffixes(ctx context.Context, serverID, model string, world int) []string {
	engines, known := s.opts.Directory.Attached().Of(serverID)
	suffixes := attached.Suffixes(engines, model, world)
	server, registered := s.opts.Directory.Server(serverID)
	if len(suffixes) == 0 && known && registered && s.opts.Servers != nil {
		return attached.Suffixes(s.opts.Servers.Engines(ctx, server), model, world)
	}
	return suffixes
}

// hasCompleteIndex reports whether the index has every key of a server and, unless the tier is "l1", of the pools that
// it mounts.
func (s *Server) hasCompleteIndex(serverID, tier string) bool {
	d := s.opts.Directory
	isIncomplete := func(adapter string) bool {
		pool, found := pools.Reached(d, serverID, adapter)
		return tier != "l1" && found && !pools.IsComplete(d, pool)
	}
	return d.IndexState(serverID) == directory.IndexComplete && !slices.ContainsFunc(d.Adapters(serverID), isIncomplete)
}

// suffixChooser returns the servers.Request.ChooseSuffix of a prefetch. It does not keep the prompt's token IDs.
func (s *Server) suffixChooser(prompt wire.Lookup) func([]attached.Engine) chunks.Tags {
	hashed := chunks.Prompt{Namespace: prompt.Namespace(), World: max(prompt.World, 1)}
	// The hashes only decide between several suffixes.
	if running, complete := s.opts.Directory.Attached().Running(prompt.Model); !complete || len(running) > 1 {
		var search prompts.Search
		if s.prompts.Hash(prompt.Tokens, &search) == nil {
			hashed = search.Prompt(hashed.Namespace, hashed.World)
		}
	}
	return func(engines []attached.Engine) chunks.Tags {
		return s.prompts.ChooseSuffix(hashed, attached.Suffixes(engines, hashed.Model, hashed.World))
	}
}
