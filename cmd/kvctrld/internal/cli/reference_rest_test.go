package cli

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// schema has the fields of a JSON Schema that the REST reference shows.
type schema struct {
	Ref                  string `json:"$ref"`
	Type                 any
	Description          string
	Properties           map[string]schema
	Required             []string
	Items                *schema
	PrefixItems          []schema
	Enum                 []any
	OneOf                []schema
	Default              any
	AdditionalProperties any `json:"additionalProperties"`
}

// UnmarshalJSON also accepts true, which is the schema of any value.
func (s *schema) UnmarshalJSON(b []byte) error {
	type plain schema
	if string(b) == "true" {
		return nil
	}
	return json.Unmarshal(b, (*plain)(s))
}

// parameterSpec is an OpenAPI parameter object.
type parameterSpec struct {
	Name, In, Description string
	Required              bool
	Schema                schema
}

// bodySpec is an OpenAPI request body or response object.
type bodySpec struct {
	Content map[string]struct{ Schema schema }
}

// operationSpec is an OpenAPI operation object: one method of one path.
type operationSpec struct {
	Summary, Description string
	Parameters           []parameterSpec
	RequestBody          bodySpec
	Responses            map[string]bodySpec
}

// openAPI has the parts of an OpenAPI document that the REST reference shows.
type openAPI struct {
	Info       struct{ Description string }
	Paths      map[string]map[string]operationSpec
	Components struct{ Schemas map[string]schema }
}

// commonReadParameters are the query parameters that every read endpoint accepts.
var commonReadParameters = []string{"consistency", "max_staleness", "min_index", "timeout"}

var rolePattern = regexp.MustCompile(`role (\w+)`)

// restPage generates the REST reference of one port from its OpenAPI document. otherPage is the other port's page.
func restPage(title, otherPage string, document []byte) string {
	api := mustDecode[openAPI](document)
	var p markdownPage
	fmt.Fprintf(&p, "# %s\n\n"+
		"%s `GET /openapi.json` returns the full OpenAPI document. See also the [API of the other "+
		"port](%s).\n\n", title,
		api.Info.Description, otherPage)
	type route struct {
		method, path string
		operationSpec
	}
	var routes []route
	for path, methods := range api.Paths {
		for method, op := range methods {
			routes = append(routes, route{method: strings.ToUpper(method), path: path, operationSpec: op})
		}
	}
	slices.SortFunc(routes, func(a, b route) int {
		return cmp.Or(cmp.Compare(a.path, b.path), cmp.Compare(a.method, b.method))
	})
	p.header("Endpoint", "Description", "Role")
	reads := map[string]parameterSpec{}
	for _, r := range routes {
		requiredRole := "none"
		if m := rolePattern.FindStringSubmatch(r.Description); m != nil {
			requiredRole = m[1]
		}
		p.row(fmt.Sprintf("[%s %s](#%s)", r.method, r.path, anchorOf(r.method+" "+r.path)), r.Summary, requiredRole)
		for _, param := range r.Parameters {
			if slices.Contains(commonReadParameters, param.Name) {
				reads[param.Name] = param
			}
		}
	}
	p.WriteString("\n" +
		"Roles apply only if [authentication](../security.md) is enabled.\n\n" +
		"## Reads\n" +
		"Endpoints marked *Read* accept these query parameters:\n\n")
	p.header("Parameter", "Type", "Description")
	for _, name := range commonReadParameters {
		p.row(inlineCode(name), api.typeOf(reads[name].Schema), reads[name].Description)
	}
	p.WriteString("\n" +
		"## Errors\n" +
		"An error response has the form `{\"detail\": \"human-readable message\", \"code\": \"stable_error_code\"}`. " +
		"For status 422, `detail` is a list of validation errors, as in FastAPI.\n\n")
	p.header("Status", "Meaning")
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
		for _, param := range r.Parameters {
			if slices.Contains(commonReadParameters, param.Name) {
				shared++
			}
		}
		if shared == len(commonReadParameters) {
			p.WriteString(" *Read.*")
		}
		for _, param := range r.Parameters {
			if shared < len(commonReadParameters) || !slices.Contains(commonReadParameters, param.Name) {
				text := param.Description
				if param.Name == "timeout" {
					text = "See [Reads](#reads)"
				}
				rows = append(rows, []string{inlineCode(param.Name), param.In, api.typeOf(param.Schema), text})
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
				rows = append(rows, []string{inlineCode(name), in, kind, fields[name].Description})
			}
		}
		p.WriteString("\n")
		if len(rows) > 0 {
			p.WriteString("\n")
			p.header("Field", "In", "Type", "Description")
			for _, row := range rows {
				p.row(row...)
			}
		}
		success, isSynchronous := r.Responses["200"]
		if !isSynchronous { // The operation continues after the response.
			success = r.Responses["202"]
		}
		for _, kind := range slices.Sorted(maps.Keys(success.Content)) {
			s := success.Content[kind].Schema
			if shape := api.shape(s, "", 0); kind == "application/json" && !oneOf(shape, "{}", "string", "null") {
				fmt.Fprintf(&p, "\n```\n%s\n```\n", shape)
			}
		}
	}
	return p.String()
}

var punctuationPattern = regexp.MustCompile(`[^\w -]+`)

// anchorOf returns the URL fragment that GitHub generates for a Markdown heading.
func anchorOf(heading string) string {
	return strings.ReplaceAll(punctuationPattern.ReplaceAllString(strings.ToLower(heading), ""), " ", "-")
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

// typeOf returns a short description of a schema's type, such as "list of integers".
func (api openAPI) typeOf(s schema) string {
	s = api.resolve(s)
	if len(s.Enum) > 0 {
		words := make([]string, len(s.Enum))
		for i, e := range s.Enum {
			words[i] = inlineCode(fmt.Sprint(e))
		}
		return strings.Join(words, ", ")
	}
	name, _ := s.Type.(string)
	if several, ok := s.Type.([]any); ok {
		name = fmt.Sprint(several[0]) // The second type is "null".
	}
	switch {
	case len(s.PrefixItems) > 0:
		return fmt.Sprintf("list of %d", len(s.PrefixItems))
	case name == "array" && s.Items != nil:
		return "list of " + api.typeOf(*s.Items) + "s"
	}
	return name
}

// shape returns a JSON-like outline of a schema, with type names in place of values.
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
		if name == "object" {
			return "{}"
		}
		return name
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

// wrapFields joins fields into lines of at most width bytes. A multi-line field gets lines of its own.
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
