package main

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file completes a selector from what the MP servers have stored.

// storedModel is an element of GET /directory/models.
type storedModel struct {
	mpModel
	RequestNames []string `json:"request_names"`
}

// modelSelection is the result of applying the flags and the prompt file to GET /directory/models.
type modelSelection struct {
	selected, excluded []mpModel
	// storedVariants is set only for a complete selector. It lists the stored models that differ from the selected
	// model at most in deployment tags that the selector does not name.
	storedVariants []mpModel
	// engineModels are the model names of the engines whose KV events the replica reads; "" is an unknown model.
	engineModels []string
	// matchesVariants is true if pins and moves may leave out the deployment tags.
	matchesVariants bool
}

// selectModels returns the models that the flags and the prompt file select. A selector with a model name and a world
// size is complete, and is selected even if nothing is stored for it.
func (r *remote) selectModels() (modelSelection, error) {
	if _, err := r.readPrompt(); err != nil {
		return modelSelection{}, err
	}
	list, err := into[struct {
		Models         []storedModel
		EngineModels   []string `json:"engine_models"`
		DeploymentTags []string `json:"deployment_tags"`
	}](r.get(replica.Servers, "/directory/models"))
	selection := modelSelection{engineModels: list.EngineModels, matchesVariants: len(list.DeploymentTags) > 0}
	s := r.selector.translated(list.Models)
	if s.hasName && s.hasWorld {
		selection.selected = []mpModel{s.mpModel}
		s.hasSalt, s.hasTags = true, true // a complete selector defaults to the default tenant and the base model
		for _, m := range list.Models {
			if s.matches(m.mpModel) {
				selection.storedVariants = append(selection.storedVariants, m.mpModel)
			}
		}
		return selection, nil // the list is optional here
	}
	for _, m := range list.Models {
		if s.matches(m.mpModel) {
			selection.selected = append(selection.selected, m.mpModel)
		} else {
			selection.excluded = append(selection.excluded, m.mpModel)
		}
	}
	return selection, err
}

// translated replaces the name that requests use for a model or an adapter by LMCache's model name and tag. A name
// under which chunks are stored is not translated.
func (s selector) translated(stored []storedModel) selector {
	if !s.hasName || slices.ContainsFunc(stored, func(m storedModel) bool { return m.Name == s.Name }) {
		return s
	}
	i := slices.IndexFunc(stored, func(m storedModel) bool { return slices.Contains(m.RequestNames, s.Name) })
	if i < 0 {
		return s
	}
	s.Name = stored[i].Name
	if adapter := stored[i].Tags[adapterTag]; adapter != "" {
		merged := tags{adapterTag: adapter}
		maps.Copy(merged, s.Tags)
		s.Tags, s.hasTags = merged, true
	}
	return s
}

// variantRule says how a command treats the deployment tags that the user has not named.
type variantRule bool

const (
	exactVariant variantRule = false // the request needs the tags of one stored variant
	everyVariant variantRule = true  // the request leaves the tags out, and the coordinator matches any value
)

// oneModel returns the single model that a change applies to. If the selector leaves several, the order of preference
// is: a base model before its adapters, a model under which the prompt is stored, and a model without any tags.
func (r *remote) oneModel(rule variantRule) (mpModel, error) {
	selection, err := r.selectModels()
	if err != nil {
		return mpModel{}, err
	}
	if rule == exactVariant && len(selection.storedVariants) > 0 {
		selection.selected = selection.storedVariants
	}
	normalize := func(m mpModel) mpModel {
		if rule == everyVariant && selection.matchesVariants {
			return r.selector.anyVariant(m)
		}
		return m
	}
	var candidates []mpModel
	for _, m := range selection.selected {
		if m = normalize(m); !slices.ContainsFunc(candidates, m.equal) {
			candidates = append(candidates, m)
		}
	}
	candidates = prefer(candidates, func(m mpModel) bool { return len(selector{}.anyVariant(m).Tags) == 0 })
	if len(candidates) > 1 {
		holders := r.modelsWithPrompt()
		candidates = prefer(candidates, func(m mpModel) bool {
			return slices.ContainsFunc(holders, func(holder mpModel) bool { return m.equal(normalize(holder)) })
		})
	}
	candidates = prefer(candidates, func(m mpModel) bool { return len(m.Tags) == 0 })

	switch {
	case len(candidates) == 1:
		return candidates[0], nil
	case len(candidates) > 1:
		return mpModel{}, withModelList(candidates,
			"%d combinations of model and tenant have stored chunks; select one with these flags:", len(candidates))
	case len(selection.excluded) > 0:
		return mpModel{}, withModelList(selection.excluded, "no chunks are stored for %s; "+
			"pass both --model and --ranks to use it anyway. Chunks are stored for:", r.selector)
	}
	return mpModel{}, misuse("no chunks are stored yet, so the model cannot be inferred: pass --model and --ranks")
}

func (m mpModel) equal(other mpModel) bool {
	return m.Name == other.Name && m.Salt == other.Salt && m.World == other.World && maps.Equal(m.Tags, other.Tags)
}

// prefer returns the models that satisfy a condition, or all models if none does.
func prefer(models []mpModel, condition func(mpModel) bool) []mpModel {
	preferred := slices.DeleteFunc(slices.Clone(models), func(m mpModel) bool { return !condition(m) })
	if len(preferred) == 0 {
		return models
	}
	return preferred
}

// modelsWithPrompt returns the selected models under which a prefix of the prompt is stored. It returns nil if the
// request fails, so that the caller reports the ambiguity.
func (r *remote) modelsWithPrompt() []mpModel {
	body := r.selector.fields()
	body["token_ids"] = r.loaded.Tokens
	diagnosis, err := into[struct{ Holders []mpModel }](r.ask(replica.Servers, "/directory/diagnose", body))
	if err != nil {
		return nil
	}
	return diagnosis.Holders
}

// maxListedModels is the number of models that an error message lists.
const maxListedModels = 5

// withModelList returns a usage error that lists models below its first line.
func withModelList(models []mpModel, format string, args ...any) error {
	lines := []error{misuse(format, args...)}
	for _, m := range models[:min(len(models), maxListedModels)] {
		lines = append(lines, fmt.Errorf("  %s", m))
	}
	if more := len(models) - maxListedModels; more > 0 {
		lines = append(lines, fmt.Errorf("  and %d more", more))
	}
	return errors.Join(lines...)
}
