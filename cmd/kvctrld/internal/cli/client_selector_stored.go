package cli

import (
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// This file completes a selector from what the MP servers have stored. It uses these terms:
//
//   - A selector is complete if it has a model name and a world size.
//   - The variants of a model differ only in their deployment tags, such as the revision.
//   - A served name is what inference requests call a model or an adapter. Chunks may be stored under another name.

// storedModel is an element of GET /directory/models: a model under which the MP servers have stored chunks.
type storedModel struct {
	modelIdentity
	RequestNames []string `json:"request_names"` // the names that inference requests use for the model or its adapter
}

// modelSelection is the result of applying the flags and the prompt file to GET /directory/models.
type modelSelection struct {
	selected []modelIdentity // the models that the selector matches
	excluded []modelIdentity // the stored models that the selector does not match, for error messages
	// storedVariants is set only for a complete selector. It lists the stored models that differ from the selected
	// model at most in deployment tags that the selector does not name.
	storedVariants []modelIdentity
	// engineModels are the model names of the engines whose KV events the replica reads; "" is an unknown model.
	engineModels []string
	// matchesVariants is true if pins and moves may leave out the deployment tags.
	matchesVariants bool
	// severalNames is true if the selector has a served name that stands for several stored models.
	severalNames bool
}

// promptSelector returns the selector with which to search the selected models for the prompt. It leaves out a name
// that stands for several models, because the replica would search only one of them.
func (s modelSelection) promptSelector(selector modelSelector) modelSelector {
	selector.hasName = selector.hasName && !s.severalNames
	return selector
}

// modelList is the response of GET /directory/models.
type modelList struct {
	Models         []storedModel
	Total          int      // on all pages
	EngineModels   []string `json:"engine_models"`
	DeploymentTags []string `json:"deployment_tags"`
}

// listModels returns the largest stored models. If there are more than one page holds, the result also has those with
// the selector's name and tenant, and those that store the prompt.
func (c *clientCommand) listModels() (modelList, error) {
	list, err := c.fetchModels()
	for i := range list.Models {
		list.Models[i].modelIdentity = c.selector.stripSuffix(list.Models[i].modelIdentity)
	}
	list.Models = distinctModels(list.Models, func(m storedModel) modelIdentity { return m.modelIdentity })
	return list, err
}

// stripSuffix removes the engine plugin's suffix from the revision of m, unless the selector names one. The replica
// then chooses the suffix for a lookup or a prefetch, and covers all of them in a delete.
func (s modelSelector) stripSuffix(m modelIdentity) modelIdentity {
	if tags := chunks.NewTags(m.Tags); tags.Suffix() != "" && chunks.NewTags(s.Tags).Suffix() == "" {
		m.Tags = tags.WithoutSuffix().Map()
	}
	return m
}

// fetchModels returns the models of listModels as the replica lists them. A model can occur twice.
func (c *clientCommand) fetchModels() (modelList, error) {
	const path = "/directory/models"
	list, err := decodeResponse[modelList](c.get(replica.Servers, path))
	if err != nil || list.Total <= len(list.Models) {
		return list, err
	}
	filter := url.Values{}
	if c.selector.hasName {
		filter.Set("model_name", c.selector.Name)
	}
	if c.selector.hasSalt {
		filter.Set("cache_salt", c.selector.Salt)
	}
	matching := list
	if len(filter) > 0 {
		if matching, err = decodeResponse[modelList](c.get(replica.Servers, path+"?"+filter.Encode())); err != nil {
			return list, err
		}
	}
	models := slices.Concat(matching.Models, list.Models)
	if matching.Total > len(matching.Models) {
		for _, m := range c.modelsWithPrompt(c.selector) {
			models = append(models, storedModel{modelIdentity: m})
		}
	}
	list.Models = models
	return list, nil
}

// distinctModels removes the elements whose identity an earlier element has, in place.
func distinctModels[T any](models []T, identity func(T) modelIdentity) []T {
	seen := map[string]bool{}
	return slices.DeleteFunc(models, func(element T) bool {
		m := identity(element)
		key := fmt.Sprintf("%q %q %d %q", m.Name, m.Salt, m.WorldSize, map[string]string(m.Tags))
		isDuplicate := seen[key]
		seen[key] = true
		return isDuplicate
	})
}

// selectModels returns the models that the flags and the prompt file select. A selector with a model name and a world
// size is complete, and is selected even if nothing is stored for it.
func (c *clientCommand) selectModels() (modelSelection, error) {
	if _, err := c.readPrompt(); err != nil {
		return modelSelection{}, err
	}
	if err := c.resolveServedName(); err != nil {
		return modelSelection{}, err
	}
	list, err := c.listModels()
	selection := modelSelection{engineModels: list.EngineModels, matchesVariants: len(list.DeploymentTags) > 0}
	selectors := c.selector.withStoredNames(list.Models)
	selection.severalNames = len(selectors) > 1
	if c.selector.hasName && c.selector.hasWorldSize {
		for _, s := range selectors {
			selection.selected = append(selection.selected, s.modelIdentity)
			// A complete selector defaults to the tenant without a salt, and to the base model.
			s.hasSalt = true
			s.hasTags = true
			for _, m := range list.Models {
				if s.matches(m.modelIdentity) {
					selection.storedVariants = append(selection.storedVariants, m.modelIdentity)
				}
			}
		}
		return selection, nil // A complete selector does not need the list, so an error does not matter.
	}
	for _, m := range list.Models {
		if slices.ContainsFunc(selectors, func(s modelSelector) bool { return s.matches(m.modelIdentity) }) {
			selection.selected = append(selection.selected, m.modelIdentity)
		} else {
			selection.excluded = append(selection.excluded, m.modelIdentity)
		}
	}
	return selection, err
}

// withStoredNames returns one selector for each stored model or adapter that inference requests call by the selector's
// name. It returns the selector itself if there is none, or if chunks are stored under that name.
func (s modelSelector) withStoredNames(stored []storedModel) (selectors []modelSelector) {
	if !s.hasName || slices.ContainsFunc(stored, func(m storedModel) bool { return m.Name == s.Name }) {
		return []modelSelector{s}
	}
	for _, m := range stored {
		isSnapshot := m.Name == podmap.ShortName(s.Name) && m.Tags[adapterTag] == ""
		if !isSnapshot && !slices.Contains(m.RequestNames, s.Name) {
			continue
		}
		renamed := s
		renamed.Name = m.Name
		if adapter := m.Tags[adapterTag]; adapter != "" {
			renamed.Tags = tagSet{adapterTag: adapter}
			maps.Copy(renamed.Tags, s.Tags)
			renamed.hasTags = true
		}
		selectors = append(selectors, renamed)
	}
	if len(selectors) == 0 {
		return []modelSelector{s}
	}
	return distinctModels(selectors, func(s modelSelector) modelIdentity { return s.modelIdentity })
}

// variantRule says how a command treats the deployment tags and the world size that the user has not named.
type variantRule int

const (
	exactVariant    variantRule = iota // the request needs the tags of one stored variant
	everyVariant                       // the request leaves the tags out, and the coordinator matches any value
	everyDeployment                    // it also leaves the world size out, so that a pin covers later engines
)

// selectOneModel returns the single model that a write applies to, or a usage error that lists the candidates. If the
// selector leaves several models, the order of preference is: a base model before its adapters, a model under which the
// prompt is stored, and a model without any tags.
func (c *clientCommand) selectOneModel(rule variantRule) (modelIdentity, error) {
	selection, err := c.selectModels()
	if err != nil {
		return modelIdentity{}, err
	}
	if rule == exactVariant && len(selection.storedVariants) > 0 {
		selection.selected = selection.storedVariants
	}
	// normalize leaves out what the request will not name, so that models that differ only in that count as one.
	normalize := func(m modelIdentity) modelIdentity {
		if rule == everyDeployment && !c.selector.hasWorldSize {
			m.WorldSize = 0
		}
		if rule != exactVariant && selection.matchesVariants {
			return c.selector.stripDeploymentTags(m)
		}
		return m
	}
	var candidates []modelIdentity
	for _, m := range selection.selected {
		candidates = append(candidates, normalize(m))
	}
	candidates = distinctModels(candidates, func(m modelIdentity) modelIdentity { return m })
	candidates = preferModels(candidates, isBaseModel)
	if len(candidates) > 1 {
		holders := c.modelsWithPrompt(selection.promptSelector(c.selector))
		candidates = preferModels(candidates, func(m modelIdentity) bool {
			return slices.ContainsFunc(holders, func(holder modelIdentity) bool { return m.equal(normalize(holder)) })
		})
	}
	candidates = preferModels(candidates, func(m modelIdentity) bool { return len(m.Tags) == 0 })

	switch {
	case len(candidates) == 1:
		return candidates[0], nil
	case len(candidates) > 1:
		return modelIdentity{}, c.modelListError(candidates,
			"%d combinations of model and tenant have stored chunks; select one with these flags:", len(candidates))
	case len(selection.excluded) > 0:
		advice := "pass both --model and --ranks to use it anyway"
		if c.prompt.Model != "" && !slices.ContainsFunc(selection.excluded, c.hasModelOfFile) {
			advice = "for a LoRA adapter, add --lora NAME=PATH, and for a served name, the flags of its model; or " +
				advice
		}
		return modelIdentity{}, c.modelListError(selection.excluded,
			"no chunks are stored for %s; %s. Chunks are stored for:", c.selector, advice)
	case rule == everyDeployment && c.selector.hasName:
		return c.selector.modelIdentity, nil
	}
	needed := "--model and --ranks"
	if rule == everyDeployment {
		needed = "--model"
	}
	return modelIdentity{}, usageErrorf("%w: pass %s", errNoStoredModel, needed)
}

func isBaseModel(m modelIdentity) bool { return len(modelSelector{}.stripDeploymentTags(m).Tags) == 0 }

func (c *clientCommand) hasModelOfFile(m modelIdentity) bool { return m.Name == c.prompt.Model }

// selectOneScope returns all the selected models, world sizes and variants of one tenant and set of tags, which is what
// a delete covers on an engine. If the selector leaves several, it takes the one under which the prompt is stored, or
// else its own. The result is empty if nothing is stored for it, as after an earlier delete.
func (c *clientCommand) selectOneScope() ([]modelIdentity, error) {
	selection, err := c.selectModels()
	if err != nil {
		return nil, err
	}
	models := selection.selected
	if len(selection.storedVariants) > 0 {
		models = selection.storedVariants
	}
	if len(models) == 0 {
		return nil, c.checkModelName(selection.excluded)
	}
	models = preferModels(models, isBaseModel)
	scopeOf := func(m modelIdentity) modelIdentity {
		return modelSelector{}.stripDeploymentTags(modelIdentity{Salt: m.Salt, Tags: m.Tags})
	}
	var scopes []modelIdentity
	for _, m := range distinctModels(slices.Clone(models), scopeOf) {
		scopes = append(scopes, scopeOf(m))
	}
	if len(scopes) > 1 {
		holders, err := c.findModelsWithPrompt(selection.promptSelector(c.selector))
		if err != nil {
			return nil, fmt.Errorf("cannot find the tenant that has the prompt: %w", err)
		}
		scopes = slices.DeleteFunc(scopes, func(scope modelIdentity) bool {
			return !slices.ContainsFunc(holders, func(m modelIdentity) bool { return scopeOf(m).equal(scope) })
		})
	}
	switch len(scopes) {
	case 0:
		scopes = append(scopes, scopeOf(c.selector.modelIdentity))
	case 1:
	default:
		return nil, c.modelListError(scopes, "%d tenants or adapters have the prompt; select one with:", len(scopes))
	}
	return slices.DeleteFunc(models, func(m modelIdentity) bool { return !scopeOf(m).equal(scopes[0]) }), nil
}

// checkModelName returns an error if the selector's model is not among the stored ones, but another has the prompt. The
// name may then be a served one, and a delete of nothing would leave the chunks that the user means.
func (c *clientCommand) checkModelName(stored []modelIdentity) error {
	isNamed := func(m modelIdentity) bool { return m.Name == c.selector.Name }
	if !c.selector.hasName || len(stored) == 0 || slices.ContainsFunc(stored, isNamed) {
		return nil
	}
	anyName := c.selector
	anyName.hasName = false
	holders, err := c.findModelsWithPrompt(anyName)
	holders = slices.DeleteFunc(holders, func(m modelIdentity) bool { return !anyName.matches(m) })
	if len(holders) == 0 {
		return err
	}
	return c.modelListError(distinctModels(holders, func(m modelIdentity) modelIdentity { return m }),
		"no chunks are stored for the model %q, which may be a served name. The prompt is stored for:", c.selector.Name)
}

var errNoStoredModel = errors.New("no chunks are stored yet on MP servers, so the model cannot be inferred")

// equal reports whether two identities have the same model name, salt, world size and tags.
func (m modelIdentity) equal(other modelIdentity) bool {
	return m.Name == other.Name && m.Salt == other.Salt && m.WorldSize == other.WorldSize &&
		maps.Equal(m.Tags, other.Tags)
}

// preferModels returns the models that satisfy a condition, or all models if none does.
func preferModels(models []modelIdentity, condition func(modelIdentity) bool) []modelIdentity {
	preferred := slices.DeleteFunc(slices.Clone(models), func(m modelIdentity) bool { return !condition(m) })
	if len(preferred) == 0 {
		return models
	}
	return preferred
}

// modelsWithPrompt is like findModelsWithPrompt, but returns nil if the request fails, so that the caller reports the
// ambiguity.
func (c *clientCommand) modelsWithPrompt(selector modelSelector) []modelIdentity {
	holders, _ := c.findModelsWithPrompt(selector)
	return holders
}

// findModelsWithPrompt returns the selector's models under which a prefix of the prompt is stored.
func (c *clientCommand) findModelsWithPrompt(selector modelSelector) ([]modelIdentity, error) {
	body := selector.requestFields()
	body["token_ids"] = c.prompt.Tokens
	response, err := c.postQuery(replica.Servers, "/directory/diagnose", body)
	diagnosis, err := decodeResponse[struct{ Holders []modelIdentity }](response, err)
	if err != nil {
		return nil, err
	}
	for i, holder := range diagnosis.Holders {
		diagnosis.Holders[i] = selector.stripSuffix(holder)
	}
	return diagnosis.Holders, nil
}

// maxListedModels is the number of models that an error message lists.
const maxListedModels = 5

// modelListError returns a usage error that lists models below its first line, as the flags that select each. A model
// that the prompt file rules out is only described.
func (c *clientCommand) modelListError(models []modelIdentity, format string, args ...any) error {
	lines := []error{usageErrorf(format, args...)}
	hasTenants := slices.ContainsFunc(models, func(m modelIdentity) bool { return m.Salt != "" })
	file := c.prompt.Attributes
	if !slices.ContainsFunc(models, c.hasModelOfFile) { // It may be a served name, which --model can stand in for.
		file.Model = ""
	}
	for _, m := range models[:min(len(models), maxListedModels)] {
		flags := modelSelector{
			modelIdentity: m, hasName: m.Name != "", hasSalt: true, hasTags: true, hasWorldSize: m.WorldSize != 0,
		}
		text := m.String()
		switch _, err := flags.merge(file); {
		case err != nil:
			text = flags.String() + " (the prompt file names another)"
		case m.Salt == "" && (hasTenants || c.selector.Salt != ""): // Without the flag, any tenant would match.
			text = strings.TrimSpace(text + " --salt ''")
		}
		lines = append(lines, fmt.Errorf("  %s", text))
	}
	if more := len(models) - maxListedModels; more > 0 {
		lines = append(lines, fmt.Errorf("  and %d more", more))
	}
	return errors.Join(lines...)
}
