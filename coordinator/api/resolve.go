package api

import (
	"net/http"
	"slices"
	"strconv"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/prompts"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// Clients know a model by its served name, and rarely know the world size of its engines. LMCache's keys contain the
// stored name, which is often a path, and the world size. This file resolves the former to the latter.

// codeModelAmbiguous means that a write could apply to several stored models or world sizes.
var codeModelAmbiguous = rest.Define("model_ambiguous", rest.ErrorClass{Status: http.StatusConflict,
	Advice: "set model_name and world_size as GET /directory/models lists them"})

// errAmbiguousModel returns the 409 error for a served name that stands for several stored models.
func errAmbiguousModel(name string, spaces []chunks.Namespace) error {
	names := make([]string, len(spaces))
	for i, space := range spaces {
		tag, _ := space.Tags.Get(routers.TagLoRA)
		names[i] = strconv.Quote(routers.JoinLoRATag(space.Model, tag))
	}
	return rest.Problemf(codeModelAmbiguous, "nothing was changed: %q is the served name of several models: %s",
		name, replica.List(names))
}

// namespaceOf returns space under a stored name. The name of a LoRA adapter yields its base model with the adapter's
// tag.
func namespaceOf(space chunks.Namespace, storedName string) chunks.Namespace {
	var tag string
	if space.Model, tag = routers.SplitLoRATag(storedName); tag != "" {
		tags := space.Tags.Map()
		tags[routers.TagLoRA] = tag
		space.Tags = chunks.NewTags(tags)
	}
	return space
}

// mayBeTranslated reports whether storedNamespaces can return another name for a model.
func (s *Server) mayBeTranslated(model string) bool {
	return s.opts.PodMap() != nil || podmap.ShortName(model) != ""
}

// storedNamespaces returns every space that a request may mean, and at least one. A name under which chunks are stored
// is never translated, so a request in LMCache's own form keeps its meaning.
//
// A long snapshot has its short name on engines with the plugin, and its path on others. Only a name that is in use
// counts, and if neither is, the short one.
func (s *Server) storedNamespaces(space chunks.Namespace) (spaces []chunks.Namespace) {
	names := s.opts.PodMap().StoredNames(space.Model)
	if len(names) == 1 || s.opts.Directory.Chunks().HasModel(space.Model) {
		return []chunks.Namespace{space}
	}
	isRenamed := names[len(names)-1].Loaded != space.Model
	for _, name := range names {
		if isRenamed && name.Loaded == space.Model || !s.isSpellingInUse(name) {
			continue
		}
		if stored := namespaceOf(space, name.Name); !slices.Contains(spaces, stored) {
			spaces = append(spaces, stored)
		}
	}
	return spaces
}

// isSpellingInUse chooses between the two stored names of a long snapshot. It accepts at least one of them, and any
// other name.
func (s *Server) isSpellingInUse(name podmap.StoredName) bool {
	path, _ := routers.SplitLoRATag(name.Loaded)
	short := podmap.ShortName(path)
	isInUse := func(model string) bool { return s.opts.Directory.Chunks().HasModel(model) || s.isRunning(model) }
	if name.Name == name.Loaded {
		return short == "" || isInUse(path)
	}
	return isInUse(short) || !isInUse(path)
}

// isRunning reports whether an engine is known to be attached to any server under a stored name.
func (s *Server) isRunning(model string) bool {
	suffixes, _ := s.opts.Directory.Attached().Running(model)
	return len(suffixes) > 0
}

// likeliestNamespaces narrows storedNamespaces down for the prompt in search, as when a rollout serves two versions of
// a model under one name. It prefers a model that the pod map assigns to the given server, then the one that stores
// most of the prompt, and then one that stores anything. server may be "". Several results mean that the request is
// ambiguous.
func (s *Server) likeliestNamespaces(space chunks.Namespace, world int, server string,
	search *prompts.Search) []chunks.Namespace {
	spaces := s.storedNamespaces(space)
	if server != "" {
		spaces = best(spaces, func(stored chunks.Namespace) int {
			tag, _ := stored.Tags.Get(routers.TagLoRA)
			return score(s.opts.PodMap().Serves(server, routers.JoinLoRATag(stored.Model, tag), space.Model))
		})
	}
	spaces = best(spaces, func(stored chunks.Namespace) int { return s.storedChunks(search.Prompt(stored, world)) })
	if len(spaces) == 2 && podmap.ShortName(spaces[0].Model) == spaces[1].Model { // one model, in both spellings
		if s.isRunning(spaces[0].Model) {
			return spaces[:1]
		}
		return spaces[1:]
	}
	return best(spaces, func(stored chunks.Namespace) int {
		return score(s.opts.Directory.Chunks().HasModel(stored.Model))
	})
}

// lookupNamespace returns the space in which a lookup searches for the prompt in search.
func (s *Server) lookupNamespace(request *wire.Lookup, search *prompts.Search) chunks.Namespace {
	if !s.mayBeTranslated(request.Model) { // saves an allocation
		return request.Namespace()
	}
	return s.likeliestNamespaces(request.Namespace(), request.World, "", search)[0]
}

// resolveModel replaces a served name in the prompt of a command to an MP server with the stored name. It fails if the
// name is ambiguous.
func (s *Server) resolveModel(prompt *wire.Lookup, server string) error {
	spaces := s.storedNamespaces(prompt.Namespace())
	if len(spaces) > 1 {
		var search prompts.Search
		if err := s.prompts.Hash(prompt.Tokens, &search); err != nil {
			return err
		}
		spaces = s.likeliestNamespaces(prompt.Namespace(), prompt.World, server, &search)
	}
	if len(spaces) > 1 {
		return errAmbiguousModel(prompt.Model, spaces)
	}
	prompt.Model = spaces[0].Model
	prompt.Tags = spaces[0].Tags
	return nil
}

// worldSizesOf returns the given world size, or else those with which a model is stored.
func (s *Server) worldSizesOf(model string, world int) []int {
	if world != directory.AnyWorld {
		return []int{world}
	}
	return s.opts.Directory.Chunks().WorldSizes(model)
}

// storedChunks returns how many of a prompt's chunks are stored on any server or in any pool, in any variant that the
// prompt's tags select.
func (s *Server) storedChunks(prompt chunks.Prompt) (n int) {
	if prompt.Width == 0 {
		return 0
	}
	table := s.opts.Directory.Chunks()
	worlds := s.worldSizesOf(prompt.Model, prompt.World)
	var families []chunks.Family
	for _, prompt.Tags = range s.prompts.Variants(prompt.Namespace, nil) {
		for _, world := range worlds {
			families = append(families, table.FamiliesIn(prompt.Namespace, world)...)
		}
	}
	families = slices.DeleteFunc(families, func(f chunks.Family) bool { return f.Width != prompt.Width })
	for hash := range slices.Chunk(prompt.Hashes, prompt.Width) {
		if table.Has(families, hash) {
			n++
		}
	}
	return n
}

// best returns the candidates with the highest score, in their order. It does not score a single candidate.
func best[T any](candidates []T, scoreOf func(T) int) (winners []T) {
	if len(candidates) < 2 {
		return candidates
	}
	var highest int
	for _, candidate := range candidates {
		switch n := scoreOf(candidate); {
		case winners == nil || n > highest:
			winners = []T{candidate}
			highest = n
		case n == highest:
			winners = append(winners, candidate)
		}
	}
	return winners
}

// score converts a condition to a score for best.
func score(condition bool) int {
	if condition {
		return 1
	}
	return 0
}
