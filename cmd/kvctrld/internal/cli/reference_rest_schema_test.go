package cli

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

// This file has the parts of an OpenAPI document that the REST reference shows.

type openAPI struct {
	Info       struct{ Description string }
	Tags       []tagSpec
	Paths      map[string]map[string]operationSpec
	Components struct{ Schemas map[string]schema }
}

type tagSpec struct{ Name string }

// operationSpec is one method of one path.
type operationSpec struct {
	Summary, Description string
	Tags                 []string
	Parameters           []parameterSpec
	RequestBody          bodySpec
	Responses            map[string]bodySpec
}

type parameterSpec struct {
	Name, In, Description string
	Schema                schema
}

// bodySpec is a request body or a response.
type bodySpec struct {
	Content map[string]struct{ Schema schema }
}

// schema is a JSON Schema.
type schema struct {
	Ref                  string `json:"$ref"`
	Type                 any    // a name, or a list of a name and "null"
	Description          string
	Properties           map[string]schema
	Required             []string
	Items                *schema
	PrefixItems          []schema
	Enum                 []any
	OneOf                []schema
	AdditionalProperties *schema
}

// UnmarshalJSON also accepts true and false, which are the schemas of any value and of none.
func (s *schema) UnmarshalJSON(b []byte) error {
	type plain schema
	if b[0] != '{' {
		return nil
	}
	return json.Unmarshal(b, (*plain)(s))
}

// requiredFirst compares two property names, so that required properties sort first, and then by name.
func (s schema) requiredFirst(a, b string) int {
	if x, y := slices.Contains(s.Required, a), slices.Contains(s.Required, b); x != y {
		if x {
			return -1
		}
		return 1
	}
	return cmp.Compare(a, b)
}

// resolve returns the schema that s refers to with $ref, or s itself.
func (api openAPI) resolve(s schema) schema {
	if s.Ref != "" {
		return api.Components.Schemas[s.Ref[strings.LastIndexByte(s.Ref, '/')+1:]]
	}
	return s
}

// elementOf returns the schema of the values in nested lists and maps, and the path to them, such as "[]" or ".*".
func (api openAPI) elementOf(s schema) (element schema, path string) {
	switch resolved := api.resolve(s); {
	case resolved.Items != nil:
		element, path = api.elementOf(*resolved.Items)
		return element, "[]" + path
	case resolved.AdditionalProperties != nil && len(resolved.Properties) == 0:
		element, path = api.elementOf(*resolved.AdditionalProperties)
		return element, ".*" + path
	}
	return s, ""
}

// maxListedValues is the size of the largest enumeration that a table spells out. Larger ones are in codes.md.
const maxListedValues = 11

// typeOf returns a short description of a schema's type, such as "list of integers".
func (api openAPI) typeOf(s schema) string {
	s = api.resolve(s)
	if len(s.Enum) > maxListedValues {
		return "string"
	}
	if len(s.Enum) > 0 {
		words := make([]string, len(s.Enum))
		for i, e := range s.Enum {
			words[i] = inlineCode(fmt.Sprint(e))
		}
		return strings.Join(words, ", ")
	}
	name, _ := s.Type.(string)
	if several, ok := s.Type.([]any); ok {
		name = fmt.Sprint(several[0])
	}
	switch {
	case len(s.PrefixItems) > 0:
		return fmt.Sprintf("list of %d", len(s.PrefixItems))
	case name == "array" && s.Items != nil:
		return "list of " + api.typeOf(*s.Items) + "s"
	}
	return name
}
