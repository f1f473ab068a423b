package cli

import (
	"cmp"
	"fmt"
	"io"
	"net"
	"slices"
	"strconv"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file has the part of the lookup command for MP servers and for the vLLM engines of --vllm-events.

// maxLookupModels is the maximum number of stored models that one lookup command searches.
const maxLookupModels = 20

// serverMatch is the prefix of a prompt that one MP server or one shared pool has cached.
type serverMatch struct {
	Instance string               `json:"instance_id"` // "" for a shared pool
	IP       string               `json:"ip"`
	Port     int                  `json:"http_port"`
	Backend  string               `json:"backend"` // L2 backend of a shared pool, such as "s3"
	Tokens   int                  `json:"tokens"`  // length of the prefix
	Tiers    struct{ L1, L2 int } // tokens of the prefix in each tier
	Tags     tagSet               // set if the chunks have a deployment tag that the request did not name
	model    modelIdentity        // the model under which the chunks are stored; set by matchPrompt
}

// engineMatch is the usable prefix of a vLLM engine, with the cache salt and LoRA adapter that were looked up.
type engineMatch struct {
	api.EngineMatch
	salt, adapter string
}

// matchResult is the decoded response of POST /directory/match.
type matchResult struct {
	raw     []byte        // response body, for --json
	holders []serverMatch // MP servers, then shared pools
	engines []engineMatch
}

// matchPrompt asks the coordinator which MP servers, shared pools and vLLM engines have a prefix of the prompt for the
// model m. If instance is not empty, only that MP server is searched.
func (c *clientCommand) matchPrompt(m modelIdentity, tokens []int64, instance string) (matchResult, error) {
	body := m.requestBody(tokens)
	if instance != "" {
		body["instance_ids"] = []string{instance}
	}
	raw, err := c.postQuery(replica.Servers, "/directory/match"+c.consistencyQuery(), body)
	response, err := decodeResponse[struct {
		Instances, Shared []serverMatch
		Engines           []api.EngineMatch
	}](raw, err)
	result := matchResult{raw: raw}
	for _, holder := range slices.Concat(response.Instances, response.Shared) {
		holder.model = m
		if holder.Tags != nil {
			holder.model.Tags = holder.Tags
		}
		result.holders = append(result.holders, holder)
	}
	for _, e := range response.Engines {
		result.engines = append(result.engines, engineMatch{EngineMatch: e, salt: m.Salt, adapter: m.Tags[adapterTag]})
	}
	return result, err
}

// engineOnlyModels returns the additional models that a lookup must search to find prefixes in the GPU caches of vLLM
// engines. The result omits the models in searched, which the lookup already covers for the MP servers.
func (c *clientCommand) engineOnlyModels(selection *modelSelection, searched []modelIdentity) (models []modelIdentity) {
	s := c.selector
	names := selection.engineModels
	if s.hasName && len(names) > 0 {
		names = []string{s.Name}
	}
	for _, name := range names {
		isSearched := slices.ContainsFunc(searched, func(m modelIdentity) bool {
			// With --model, every search is for that model. An empty name is an engine whose model is unknown.
			matchesName := s.hasName || name == "" || m.Name == name
			matchesScope := m.Salt == s.Salt && m.Tags[adapterTag] == s.Tags[adapterTag]
			return matchesName && matchesScope
		})
		if !isSearched {
			// An engine whose model is unknown matches any name.
			models = append(models, modelIdentity{Name: cmp.Or(name, "unknown"), Salt: s.Salt, Tags: s.Tags})
		}
	}
	if len(models) > maxLookupModels {
		warnf(c.Command, "searching the engines of only %d of %d models; narrow the lookup with --model",
			maxLookupModels, len(models))
	}
	return models[:min(len(models), maxLookupModels)]
}

// lookupServers prints the MP servers and the engines that have a prefix of the prompt.
func (c *clientCommand) lookupServers(tokens []int64, instance string) error {
	selection, err := c.selectModels()
	if err != nil {
		return err
	}
	models := selection.selected
	if len(models) > maxLookupModels { // One request finds the models that have the prompt.
		holders := c.modelsWithPrompt(selection.promptSelector(c.selector))
		models = preferModels(models, func(m modelIdentity) bool { return slices.ContainsFunc(holders, m.equal) })
	}
	switch {
	case len(models) == 0 && len(selection.excluded) > 0:
		warnf(c.Command, "no chunks are stored for %s; chunks exist for other values, such as %s",
			c.selector, selection.excluded[0])
	case len(models) > maxLookupModels:
		warnf(c.Command, "searching only %d of %d combinations of model and tenant; "+
			"narrow the lookup with --model or --tenant", maxLookupModels, len(models))
		models = models[:maxLookupModels]
	}
	var holders []serverMatch
	var engines []engineMatch
	var merged jsonObject
	for i, m := range slices.Concat(models, c.engineOnlyModels(&selection, models)) {
		result, err := c.matchPrompt(m, tokens, instance)
		if err == nil && c.jsonOutput {
			err = mergeMatches(&merged, result.raw, m)
		}
		if err != nil {
			return err
		}
		if isStoredModel := i < len(models); isStoredModel { // The others are searched only for engines.
			holders = append(holders, result.holders...)
		}
		engines = append(engines, result.engines...)
	}
	if c.jsonOutput {
		return c.printMatchesAsJSON(merged)
	}
	holders = slices.DeleteFunc(holders, func(m serverMatch) bool { return m.Tokens == 0 && len(engines) > 0 })
	holders = longestDistinct(holders, func(m serverMatch) (int, string) {
		return m.Tokens, fmt.Sprintf("%q %q %s", m.Instance, m.Backend, m.model)
	})
	engines = longestDistinct(engines, func(e engineMatch) (int, string) {
		return e.Tokens, fmt.Sprintf("%q %d %q %q", e.Address, e.Rank, e.salt, e.adapter)
	})
	return printTable(c.Command, func(w io.Writer) { printLookup(w, holders, engines, instance) })
}

// matchLists are the arrays in a response of POST /directory/match.
var matchLists = []string{"instances", "shared", "engines"}

// mergeMatches adds the response of POST /directory/match for the model m to merged. Each match gets the fields of m
// that it lacks, because the response does not repeat them.
func mergeMatches(merged *jsonObject, raw []byte, m modelIdentity) error {
	response, err := decodeResponse[jsonObject](raw, nil)
	if err != nil {
		return err
	}
	identity := jsonObject{{"model_name", encodeJSON(m.Name)}, {"cache_salt", encodeJSON(m.Salt)}}
	if m.WorldSize != 0 {
		identity.set("world_size", m.WorldSize)
	}
	if len(m.Tags) > 0 {
		identity.set("tags", m.Tags)
	}
	for _, field := range response {
		if !slices.Contains(matchLists, field.key) {
			merged.set(field.key, field.value)
			continue
		}
		matches := fieldOf[[]jsonObject](*merged, field.key)
		for _, match := range fieldOf[[]jsonObject](response, field.key) {
			for _, attribute := range identity {
				if match.index(attribute.key) < 0 {
					match = append(match, attribute)
				}
			}
			matches = append(matches, match)
		}
		merged.set(field.key, matches)
	}
	return nil
}

// printMatchesAsJSON prints the result of mergeMatches, with the longest matches first.
func (c *clientCommand) printMatchesAsJSON(merged jsonObject) error {
	for _, list := range matchLists {
		matches := longestDistinct(fieldOf[[]jsonObject](merged, list), func(match jsonObject) (int, string) {
			return fieldOf[int](match, "tokens"), string(match.encode())
		})
		if len(matches) > 0 || list != "engines" { // The response also omits an empty list of engines.
			merged.set(list, append([]jsonObject{}, matches...))
		}
	}
	return c.printJSONResponse(merged.encode())
}

// longestDistinct sorts matches by length, longest first, and keeps the first match for each key.
func longestDistinct[T any](matches []T, describe func(T) (tokens int, key string)) []T {
	slices.SortStableFunc(matches, func(a, b T) int {
		tokensA, _ := describe(a)
		tokensB, _ := describe(b)
		return cmp.Compare(tokensB, tokensA)
	})
	seen := map[string]bool{}
	return slices.DeleteFunc(matches, func(match T) bool {
		_, key := describe(match)
		isDuplicate := seen[key]
		seen[key] = true
		return isDuplicate
	})
}

// printLookup prints a table of the MP servers and a table of the vLLM engines that have a prefix of the prompt, or a
// message for a miss. instance is the value of --instance.
func printLookup(w io.Writer, holders []serverMatch, engines []engineMatch, instance string) {
	if len(holders) == 0 && len(engines) == 0 {
		subject := "no MP server holds"
		if instance != "" {
			subject = fmt.Sprintf("MP server %q does not hold", instance)
		}
		row(w, subject+" a prefix of this prompt; run kvctrld diagnose with the same prompt for the cause")
		return
	}
	if len(holders) > 0 {
		row(w, "MP SERVER", "ADDRESS", "TOKENS", "IN L1", "IN L2", "MODEL", "RANKS", "TENANT")
	}
	for _, h := range holders {
		cells := []any{h.Instance, net.JoinHostPort(h.IP, strconv.Itoa(h.Port)), h.Tokens, h.Tiers.L1, h.Tiers.L2}
		if h.Instance == "" {
			cells = []any{"(shared pool)", h.Backend, h.Tokens, 0, h.Tokens}
		}
		modelName := h.model.Name + h.model.Tags.formatWithPrefix(" ")
		row(w, append(cells, modelName, h.model.WorldSize, cmp.Or(h.model.Salt, "-"))...)
	}
	if len(engines) == 0 {
		return
	}
	if len(holders) > 0 {
		row(w)
	}
	row(w, append(engineColumns(), "TENANT")...)
	for _, e := range engines {
		if e.adapter != "" {
			e.Model += " " + adapterTag + "=" + e.adapter
		}
		row(w, append(engineCells(e.EngineMatch), cmp.Or(e.salt, "-"))...)
	}
}

// engineColumns returns the headings of a table of vLLM engine matches.
func engineColumns() []any {
	return []any{"ENGINE", "DP RANK", "TOKENS", "IN GPU", "MP SERVER", "MODEL"}
}

// engineCells returns the table row for one vLLM engine match, in the order of engineColumns.
func engineCells(e api.EngineMatch) []any {
	return []any{e.Address, e.Rank, e.Tokens, e.GPU, cmp.Or(e.Instance, "-"), cmp.Or(e.Model, "-")}
}
