package strict

import (
	"maps"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
)

// A command that ignored a scope would act on the same tokens in another scope, or on all scopes. No route that changes
// anything may do that, even if it ignores other unknown input.

const (
	saltField    = "cache_salt"
	tagsField    = "tags"
	adapterField = "lora_name"
)

// Scopes rejects the parts of a request that name a scope in a way that its route does not read.
type Scopes struct {
	Path   string      // the route's path pattern
	Params []string    // the names of its query parameters
	Body   rest.Schema // the schema of its body
}

// CheckQuery returns rest.Faults if a query names a scope in a parameter that the route lacks.
func (s Scopes) CheckQuery(rawQuery string) error {
	query := parseLeniently(rawQuery)
	var faults rest.Faults
	for _, name := range slices.Sorted(maps.Keys(query)) {
		if slices.Contains(s.Params, name) {
			continue
		}
		for _, value := range query[name] {
			if hint := s.hintFor(name, []byte(value), 0); hint != "" {
				faults.Add(unknown([]any{"query", name}, rest.AppendString(nil, value), hint))
				break
			}
		}
	}
	return asError(faults)
}

// CheckBody returns rest.Faults if a JSON object names a scope in a field that the route lacks, or gives a tag the name
// that it has in a request to vLLM.
func (s Scopes) CheckBody(body []byte) error {
	var faults rest.Faults
	for name, value := range rest.RawFields(body) {
		var hint string
		switch {
		case !s.hasField(name):
			hint = s.hintFor(name, value, 0)
		case name == tagsField && hasPrefixedTag(value):
			hint = s.spellingOf(promptscope.Tags)
		}
		if hint != "" {
			faults.Add(unknown([]any{"body", name}, value, hint))
		}
	}
	return quotingBody(faults, body)
}

// maxNesting is the depth of extra_body.sampling_params.extra_args.kv_transfer_params.
const maxNesting = 4

// hintFor returns the right spelling if an unknown field or parameter names a scope, and otherwise "". depth is the
// number of objects around the field, not counting the body.
func (s Scopes) hintFor(name string, value []byte, depth int) string {
	if promptscope.IsEmpty(value) {
		return ""
	}
	if part := promptscope.PartNamedBy(name); part != "" {
		return s.spellingOf(part)
	}
	if strings.EqualFold(name, "scope") {
		return strings.Join([]string{
			s.spellingOf(promptscope.Tenant), s.spellingOf(promptscope.Tags), s.spellingOf(promptscope.Adapter),
		}, "; ")
	}
	if depth < maxNesting && promptscope.IsContainer(name) {
		for name, value := range rest.RawFields(value) {
			if hint := s.hintFor(name, value, depth+1); hint != "" {
				return hint
			}
		}
	}
	return ""
}

// spellingOf says how the route takes a part of a scope.
func (s Scopes) spellingOf(part promptscope.Part) string {
	switch part {
	case promptscope.Tenant:
		switch {
		case s.hasField(saltField):
			return "the tenant belongs in the JSON body, as the top-level field cache_salt"
		case slices.Contains(s.Params, saltField):
			return "the tenant belongs in the query, as cache_salt"
		case strings.Contains(s.Path, "{"+saltField):
			return "the tenant belongs in the path"
		}
	case promptscope.Tags:
		if s.hasField(tagsField) {
			return "tags belong in the JSON body, as the top-level object tags, without the prefix " +
				promptscope.TagPrefix + " in their names"
		}
	case promptscope.Adapter:
		switch {
		case s.hasField(adapterField):
			return "the LoRA adapter belongs in the JSON body, as the top-level fields lora_name and lora_path"
		case s.hasField(tagsField):
			return "the LoRA adapter belongs in the JSON body, as the entry lora in tags; " +
				"GET /directory/models lists its values"
		}
	}
	return "this route cannot select by " + string(part)
}

func (s Scopes) hasField(name string) bool {
	return slices.ContainsFunc(s.Body, func(f rest.Field) bool { return f.Name == name })
}

func hasPrefixedTag(tags []byte) bool {
	for name := range rest.RawFields(tags) {
		if strings.HasPrefix(name, promptscope.TagPrefix) {
			return true
		}
	}
	return false
}
