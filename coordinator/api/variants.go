package api

import (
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
// a model (see chunks.CutSuffix). This file supplies them, unless a request has its own.

// selectForDelete returns a prompt's keys with every suffix under which a server may hold them. prompt has the keys
// as the request names them, and is not empty.
func (s *Server) selectForDelete(ctx context.Context, r servers.Request, prompt []chunks.Key,
	world int) (servers.Selection, error) {
	space := prompt[0].Namespace()
	if space.Tags.Suffix() != "" {
		return servers.Selection{Keys: prompt}, nil
	}
	table := s.opts.Directory.Chunks()
	running := s.runningSuffixes(ctx, r.Server, space.Model, world)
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
	var entry chunks.Entry
	for _, suffix := range suffixes {
		tags := space.Tags.WithSuffix(suffix)
		isRunning := slices.Contains(running, suffix)
		for _, key := range prompt {
			key.Tags = tags
			switch {
			case isRunning || table.Find(key, &entry) || len(table.Groups(key)) > 0:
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
