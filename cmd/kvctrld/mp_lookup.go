package main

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

// This file has the lookup and diagnose commands for MP servers and for the engines of --vllm-events.

// maxLookupModels is the number of stored models that one lookup command searches.
const maxLookupModels = 20

// mpMatch is the prefix of a prompt on an MP server or in a shared pool.
type mpMatch struct {
	Instance string `json:"instance_id"` // "" for a shared pool
	IP       string `json:"ip"`
	Port     int    `json:"http_port"`
	Backend  string `json:"backend"`
	Tokens   int    `json:"tokens"`
	Tiers    struct{ L1, L2 int }
	Tags     tags // set if the chunks have a deployment tag that the request did not name
	model    mpModel
}

// engineMatch is the usable prefix of an engine for one tenant and adapter.
type engineMatch struct {
	api.EngineMatch
	salt, adapter string
}

// matchResult is a response of POST /directory/match.
type matchResult struct {
	raw     []byte
	holders []mpMatch
	engines []engineMatch
}

// match looks up a prompt for one model.
func (r *remote) match(m mpModel, tokens []int64, instance string) (matchResult, error) {
	body := m.prompt(tokens)
	if instance != "" {
		body["instance_ids"] = []string{instance}
	}
	raw, err := r.ask(replica.Servers, "/directory/match"+r.freshness(), body)
	response, err := into[struct {
		Instances, Shared []mpMatch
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

// engineOnlyModels returns the lookups that find the engines' own caches where no stored model does.
func (r *remote) engineOnlyModels(selection *modelSelection, searched []mpModel) (models []mpModel) {
	s, names := r.selector, selection.engineModels
	if s.hasName && len(names) > 0 {
		names = []string{s.Name}
	}
	for _, name := range names {
		isSearched := slices.ContainsFunc(searched, func(m mpModel) bool {
			return (s.hasName || name == "" || m.Name == name) && m.Salt == s.Salt &&
				m.Tags[adapterTag] == s.Tags[adapterTag]
		})
		if !isSearched {
			// An engine whose model is unknown matches any name.
			models = append(models, mpModel{Name: cmp.Or(name, "unknown"), Salt: s.Salt, Tags: s.Tags})
		}
	}
	return models[:min(len(models), maxLookupModels)]
}

// lookupServers prints the MP servers and the engines that have a prefix of the prompt.
func (r *remote) lookupServers(tokens []int64, instance string) error {
	selection, err := r.selectModels()
	if err != nil {
		return err
	}
	models := selection.selected
	switch {
	case len(models) == 0 && len(selection.excluded) > 0:
		warnf(r.Command, "no chunks are stored for %s; chunks exist for other values, such as %s",
			r.selector, selection.excluded[0])
	case len(models) > maxLookupModels:
		warnf(r.Command, "searching only %d of %d combinations of model and tenant; "+
			"narrow the lookup with --model or --salt", maxLookupModels, len(models))
		models = models[:maxLookupModels]
	}
	var holders []mpMatch
	var engines []engineMatch
	for i, m := range slices.Concat(models, r.engineOnlyModels(&selection, models)) {
		result, err := r.match(m, tokens, instance)
		if err == nil && r.json {
			err = printLines(r.OutOrStdout(), string(result.raw))
		}
		if err != nil {
			return err
		}
		if i < len(models) {
			holders = append(holders, result.holders...)
		}
		engines = append(engines, result.engines...)
	}
	if r.json {
		return nil
	}
	holders = slices.DeleteFunc(holders, func(m mpMatch) bool { return m.Tokens == 0 && len(engines) > 0 })
	holders = longestDistinct(holders, func(m mpMatch) (int, string) {
		return m.Tokens, fmt.Sprintf("%q %q %s", m.Instance, m.Backend, m.model)
	})
	engines = longestDistinct(engines, func(e engineMatch) (int, string) {
		return e.Tokens, fmt.Sprintf("%q %d %q %q", e.Address, e.Rank, e.salt, e.adapter)
	})
	return table(r.Command, func(w io.Writer) { printLookup(w, holders, engines, instance) })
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

func printLookup(w io.Writer, holders []mpMatch, engines []engineMatch, instance string) {
	if len(holders) == 0 && len(engines) == 0 {
		who := "no MP server holds"
		if instance != "" {
			who = fmt.Sprintf("MP server %q does not hold", instance)
		}
		row(w, who+" a prefix of this prompt; run kvctrld diagnose with the same prompt for the cause")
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
		row(w, append(cells, h.model.Name+h.model.Tags.list(" "), h.model.World, cmp.Or(h.model.Salt, "-"))...)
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

func engineColumns() []any {
	return []any{"ENGINE", "DP RANK", "TOKENS", "IN GPU", "MP SERVER", "MODEL"}
}

func engineCells(e api.EngineMatch) []any {
	return []any{e.Address, e.Rank, e.Tokens, e.GPU, cmp.Or(e.Instance, "-"), cmp.Or(e.Model, "-")}
}

// diagnoseServers prints the diagnosis of a prompt on MP servers and engines.
func (r *remote) diagnoseServers(tokens []int64, instance string) error {
	body := r.selector.fields()
	body["token_ids"] = tokens
	if instance != "" {
		body["instance_id"] = instance
	}
	raw, err := r.ask(replica.Servers, "/directory/diagnose"+r.freshness(), body)
	return show(r, raw, err, func(w io.Writer, d api.Diagnosis) {
		printReasons(w, d.Reasons)
		if len(d.Holders) > 0 {
			row(w)
			row(w, "MP SERVER", "TOKENS", "MODEL", "RANKS", "TENANT")
		}
		for _, h := range d.Holders {
			row(w, cmp.Or(h.Instance, "(shared pool) "+h.Backend), h.Tokens,
				h.Model+tags(h.Tags.Map()).list(" "), h.World, cmp.Or(h.Salt, "-"))
		}
		if len(d.Engines) > 0 {
			row(w)
			row(w, engineColumns()...)
		}
		for _, e := range d.Engines {
			row(w, engineCells(e)...)
		}
	})
}
