package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// schema is as much of a JSON Schema as the page shows.
type schema struct {
	Ref         string `json:"$ref"`
	Type        any
	Description string
	Properties  map[string]schema
	Required    []string
	Items       *schema
	PrefixItems []schema
	Enum        []any
	OneOf       []schema
	Default     any
	More        any `json:"additionalProperties"`
}

// UnmarshalJSON also takes true, the schema of any value.
func (s *schema) UnmarshalJSON(b []byte) error {
	type plain schema
	if string(b) == "true" {
		return nil
	}
	return json.Unmarshal(b, (*plain)(s))
}

type parameter struct {
	Name, In, Description string
	Required              bool
	Schema                schema
}

type body struct {
	Content map[string]struct{ Schema schema }
}

type operation struct {
	Summary, Description string
	Parameters           []parameter
	RequestBody          body
	Responses            map[string]body
}

type openAPI struct {
	Info       struct{ Description string }
	Paths      map[string]map[string]operation
	Components struct{ Schemas map[string]schema }
}

// everyRead are the parameters that all reads have.
var everyRead = []string{"consistency", "max_staleness", "min_index", "timeout"}

var role = regexp.MustCompile(`role (\w+)`)

// restPage is /openapi.json for people.
func restPage(title, other string, document []byte) string {
	api := decode[openAPI](document)
	var p page
	fmt.Fprintf(&p, "# %s\n\n"+
		"%s `GET /openapi.json` returns the full OpenAPI document. See also the [API of the other "+
		"port](%s).\n\n", title,
		api.Info.Description, other)
	type route struct {
		method, path string
		operation
	}
	var routes []route
	for path, methods := range api.Paths {
		for method, op := range methods {
			routes = append(routes, route{strings.ToUpper(method), path, op})
		}
	}
	slices.SortFunc(routes, func(a, b route) int {
		return cmp.Or(cmp.Compare(a.path, b.path), cmp.Compare(a.method, b.method))
	})
	p.head("Endpoint", "Description", "Role")
	reads := map[string]parameter{}
	for _, r := range routes {
		needs := "none"
		if m := role.FindStringSubmatch(r.Description); m != nil {
			needs = m[1]
		}
		p.row(fmt.Sprintf("[%s %s](#%s)", r.method, r.path, anchorOf(r.method+" "+r.path)), r.Summary, needs)
		for _, q := range r.Parameters {
			if slices.Contains(everyRead, q.Name) {
				reads[q.Name] = q
			}
		}
	}
	p.WriteString("\n" +
		"Roles apply only if [authentication](../security.md) is enabled.\n\n" +
		"## Reads\n" +
		"Endpoints marked *Read* accept these query parameters:\n\n")
	p.head("Parameter", "Type", "Description")
	for _, name := range everyRead {
		p.row(code(name), api.typeOf(reads[name].Schema), reads[name].Description)
	}
	p.WriteString("\n" +
		"## Errors\n" +
		"An error response has the form `{\"detail\": \"human-readable message\", \"code\": \"stable_error_code\"}`. " +
		"For status 422, `detail` is a list of validation errors, as in FastAPI.\n\n")
	p.head("Status", "Meaning")
	for _, e := range [][2]string{
		{"400, 413, 422", "Malformed request, body too large, or invalid field"},
		{"401, 403", "Missing or invalid API token, or insufficient role"}, {"404", "The resource does not exist"},
		{"409", "The request conflicts with the current state"}, {"429", "Write rate limit exceeded"},
		{"502", "An engine or MP server returned an error"},
		{"503", "No leader, or the replica is starting or overloaded. Retry after `Retry-After`"},
		{"504", "Timeout. The operation may still run; check `GET /events/{id}`"},
	} {
		p.row(e[0], e[1])
	}
	for _, r := range routes {
		fmt.Fprintf(&p, "\n## %s %s\n%s.", r.method, r.path, strings.TrimSuffix(r.Summary, "."))
		var rows [][]string
		shared := 0
		for _, q := range r.Parameters {
			if slices.Contains(everyRead, q.Name) {
				shared++
			}
		}
		if shared == len(everyRead) {
			p.WriteString(" *Read.*")
		}
		for _, q := range r.Parameters {
			if shared < len(everyRead) || !slices.Contains(everyRead, q.Name) {
				text := q.Description
				if q.Name == "timeout" {
					text = "See [Reads](#reads)"
				}
				rows = append(rows, []string{code(q.Name), q.In, api.typeOf(q.Schema), text})
			}
		}
		for _, media := range slices.Sorted(maps.Keys(r.RequestBody.Content)) {
			content, in := r.RequestBody.Content[media], "body"
			if len(r.RequestBody.Content) > 1 {
				in = media
			}
			fields := content.Schema.Properties
			for _, name := range slices.SortedFunc(maps.Keys(fields), content.Schema.requiredFirst) {
				kind := api.typeOf(fields[name])
				if slices.Contains(content.Schema.Required, name) {
					kind += ", required"
				}
				rows = append(rows, []string{code(name), in, kind, fields[name].Description})
			}
		}
		p.WriteString("\n")
		if len(rows) > 0 {
			p.WriteString("\n")
			p.head("Field", "In", "Type", "Description")
			for _, row := range rows {
				p.row(row...)
			}
		}
		done, ends := r.Responses["200"]
		if !ends { // it goes on after its answer
			done = r.Responses["202"]
		}
		for _, kind := range slices.Sorted(maps.Keys(done.Content)) {
			s := done.Content[kind].Schema
			if shape := api.shape(s, "", 0); kind == "application/json" && !oneOf(shape, "{}", "string", "null") {
				fmt.Fprintf(&p, "\n```\n%s\n```\n", shape)
			}
		}
	}
	return p.String()
}

var punctuation = regexp.MustCompile(`[^\w -]+`)

func anchorOf(heading string) string {
	return strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(heading), ""), " ", "-")
}

func (s schema) requiredFirst(a, b string) int {
	if x, y := slices.Contains(s.Required, a), slices.Contains(s.Required, b); x != y {
		if x {
			return -1
		}
		return 1
	}
	return cmp.Compare(a, b)
}

func (api openAPI) resolve(s schema) schema {
	if s.Ref != "" {
		return api.Components.Schemas[s.Ref[strings.LastIndexByte(s.Ref, '/')+1:]]
	}
	return s
}

// typeOf is the type of a field in a few words.
func (api openAPI) typeOf(s schema) string {
	s = api.resolve(s)
	if len(s.Enum) > 0 {
		words := make([]string, len(s.Enum))
		for i, e := range s.Enum {
			words[i] = code(fmt.Sprint(e))
		}
		return strings.Join(words, ", ")
	}
	name, _ := s.Type.(string)
	if several, ok := s.Type.([]any); ok {
		name = fmt.Sprint(several[0]) // the other is null
	}
	switch {
	case len(s.PrefixItems) > 0:
		return fmt.Sprintf("list of %d", len(s.PrefixItems))
	case name == "array" && s.Items != nil:
		return "list of " + api.typeOf(*s.Items) + "s"
	}
	return name
}

// shape shows a JSON value with the types of its fields.
func (api openAPI) shape(s schema, indent string, depth int) string {
	s = api.resolve(s)
	if len(s.OneOf) > 0 {
		s = api.resolve(s.OneOf[0])
	}
	name := api.typeOf(s)
	switch {
	case depth > 5:
		return "…"
	case len(s.Enum) > 0:
		return strings.ReplaceAll(strings.ReplaceAll(name, "`", `"`), ", ", "|")
	case s.Items != nil && strings.HasPrefix(name, "list"):
		return "[" + api.shape(*s.Items, indent, depth+1) + ", …]"
	case len(s.Properties) == 0:
		return map[string]string{"object": "{}"}[name] + strings.TrimPrefix(name, "object")
	}
	var fields []string
	for _, key := range slices.SortedFunc(maps.Keys(s.Properties), s.requiredFirst) {
		optional := "?"
		if slices.Contains(s.Required, key) {
			optional = ""
		}
		fields = append(fields,
			fmt.Sprintf("%q%s: %s", key, optional, api.shape(s.Properties[key], indent+" ", depth+1)))
	}
	if line := "{" + strings.Join(fields, ", ") + "}"; len(indent)+len(line) <= 110 && !strings.Contains(line, "\n") {
		return line
	}
	return "{" + wrapFields(fields, 110-len(indent), ",\n"+indent+" ") + "}"
}

// wrapFields joins fields into lines; one that has several lines stands on its own.
func wrapFields(fields []string, width int, newline string) string {
	var lines []string
	for _, f := range fields {
		if n := len(lines); n > 0 && !strings.Contains(f+lines[n-1], "\n") && len(lines[n-1])+len(f)+2 <= width {
			lines[n-1] += ", " + f
		} else {
			lines = append(lines, f)
		}
	}
	return strings.Join(lines, newline)
}
