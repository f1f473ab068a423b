package cli

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// This file writes a page of the REST reference.

// commonReadParameters are the query parameters that every read endpoint accepts.
var commonReadParameters = []string{"consistency", "max_staleness", "min_index", "timeout"}

var rolePattern = regexp.MustCompile(`role (\w+)`)

// restRoute is one method of one path.
type restRoute struct {
	name string // such as "GET /status"
	operationSpec
}

// restWriter writes the page of a restReference.
type restWriter struct {
	markdownPage
	*restReference
	t *testing.T
	// described says where the fields of each named schema are listed.
	described map[string]fieldList
}

// fieldList is a place in the table of a route's response fields.
type fieldList struct{ route, path string }

// mention refers to the list from the section of a route.
func (l fieldList) mention(from string) string {
	field, link := inlineCode(strings.TrimSuffix(l.path, ".")), fmt.Sprintf("[%s](#%s)", l.route, anchorOf(l.route))
	switch {
	case l.route == from:
		return field
	case field == "":
		return link
	}
	return field + " in " + link
}

func (r *restReference) page(t *testing.T) string {
	p := &restWriter{restReference: r, t: t, described: map[string]fieldList{}}
	routes := r.routes()
	fmt.Fprintf(p, "# REST API for %s (port %d)\n\n%s `GET /openapi.json` returns the full OpenAPI document. "+
		"See also the [API of the other port](%s).\n\n", r.title, r.port, r.api.Info.Description, r.other)
	p.WriteString("The examples use the names of the demo that `make run` starts, and a prompt of 1,024 tokens:\n\n" +
		"```sh\nTOKENS=$(seq 0 1023 | paste -sd, -)\n```\n\n" +
		"The responses were recorded from a real replica, with long lists shortened. If " +
		"[authentication](../security.md) is enabled, add `-H \"Authorization: Bearer $KVCTRL_TOKEN\"` with a token " +
		"that has the endpoint's role.\n\n")
	p.header("Endpoint", "Description", "Role")
	for _, route := range routes {
		role, page := "none", ""
		if m := rolePattern.FindStringSubmatch(route.Description); m != nil {
			role = m[1]
		}
		if r.isElsewhere(route) {
			page = r.other
		}
		p.row(fmt.Sprintf("[%s](%s#%s)", route.name, page, anchorOf(route.name)), route.Summary, role)
	}
	p.writeConventions()
	section := ""
	for _, route := range slices.DeleteFunc(routes, r.isElsewhere) {
		if route.Tags[0] != section {
			section = route.Tags[0]
			fmt.Fprintf(p, "\n## %s\n", section)
		}
		p.writeRoute(route)
	}
	return p.String()
}

// routes returns the routes by tag, and then in the order of their examples.
func (r *restReference) routes() (routes []restRoute) {
	for path, methods := range r.api.Paths {
		for method, op := range methods {
			routes = append(routes, restRoute{name: strings.ToUpper(method) + " " + path, operationSpec: op})
		}
	}
	tag := func(route restRoute) int { return slices.Index(r.api.Tags, tagSpec{Name: route.Tags[0]}) }
	position := func(route restRoute) int {
		if e, ok := r.examples[route.name]; ok {
			return e.position
		}
		return math.MaxInt
	}
	slices.SortFunc(routes, func(a, b restRoute) int {
		return cmp.Or(tag(a)-tag(b), cmp.Compare(position(a), position(b)), cmp.Compare(a.name, b.name))
	})
	return routes
}

// isElsewhere reports whether both ports have a route, and only the other page describes it.
func (r *restReference) isElsewhere(route restRoute) bool {
	_, here := r.examples[route.name]
	_, there := r.elsewhere[route.name]
	return there && !here
}

// writeConventions writes what applies to many routes.
func (p *restWriter) writeConventions() {
	p.WriteString("\n## Reads\n\nEndpoints marked *Read* accept these query parameters:\n\n")
	p.header("Parameter", "Type", "Description")
	for _, param := range p.api.Paths["/events"]["get"].Parameters {
		if slices.Contains(commonReadParameters, param.Name) {
			p.row(inlineCode(param.Name), p.api.typeOf(param.Schema), param.Description)
		}
	}
	p.WriteString("\n## Errors\n\n" +
		"An error response has the form `{\"detail\": \"human-readable message\", \"code\": \"stable_error_code\"}`. " +
		"For status 422, `detail` is a list of validation errors, as in FastAPI. " +
		"[Error codes](codes.md#error-codes) lists the codes, and says when a retry is safe.\n")
}

func (p *restWriter) writeRoute(route restRoute) {
	e, hasExample := p.examples[route.name]
	if !hasExample && !slices.Contains(routesWithoutExample, route.name) {
		p.t.Errorf("%s has no working example: see reference_rest_examples_test.go", route.name)
	}
	parameters := slices.DeleteFunc(slices.Clone(route.Parameters), func(param parameterSpec) bool {
		return param.In == "path" || slices.Contains(commonReadParameters, param.Name)
	})
	has := func(name string) bool {
		return slices.ContainsFunc(route.Parameters, func(param parameterSpec) bool { return param.Name == name })
	}
	fmt.Fprintf(p, "\n### %s\n\n%s.", route.name, strings.TrimSuffix(route.Summary, "."))
	if has("consistency") {
		p.WriteString(" *Read.*")
	} else if has("timeout") {
		parameters = append(parameters, parameterSpec{Name: "timeout", In: "query", Schema: schema{Type: "string"},
			Description: "See [Reads](#reads)."})
	}
	if e.see != "" {
		fmt.Fprintf(p, " See %s.", e.see)
	}
	for source, other := range p.examples {
		if other.capture != "" && strings.Contains(e.target, "$"+other.capture) {
			fmt.Fprintf(p, " Set `%s` to the `%s` from [%s](#%s).", other.capture, strings.ToLower(other.capture),
				source, anchorOf(source))
		}
	}
	p.WriteString("\n")
	if hasExample {
		fmt.Fprintf(p, "\n```sh\n%s\n```\n", e.command)
	}
	if e.language != "" {
		fmt.Fprintf(p, "\n```%s\n%s\n```\n", e.language, e.response)
	}
	p.writeRequestFields(route, parameters)

	success, isSynchronous := route.Responses["200"]
	if !isSynchronous { // The operation continues after the response.
		success = route.Responses["202"]
	}
	body := success.Content["application/json"].Schema
	if other, ok := p.described[body.Ref]; ok {
		fmt.Fprintf(p, "\nThe response has the same fields as %s.\n", other.mention(route.name))
		return
	}
	p.table(p.responseFields(route.name, "", body), "Response field", "Type", "Description")
}

func (p *restWriter) writeRequestFields(route restRoute, parameters []parameterSpec) {
	var rows [][]string
	add := func(name, in, kind, description string) {
		p.requireDescription(route.name, name, description)
		rows = append(rows, []string{inlineCode(name), in, kind, description})
	}
	for _, media := range slices.Sorted(maps.Keys(route.RequestBody.Content)) {
		body, in := route.RequestBody.Content[media].Schema, "body"
		if len(route.RequestBody.Content) > 1 {
			in = media
		}
		for _, name := range slices.SortedFunc(maps.Keys(body.Properties), body.requiredFirst) {
			kind := p.api.typeOf(body.Properties[name])
			if slices.Contains(body.Required, name) {
				kind += ", required"
			}
			add(name, in, kind, body.Properties[name].Description)
		}
	}
	for _, param := range parameters {
		add(param.Name, param.In, p.api.typeOf(param.Schema), param.Description)
	}
	p.table(rows, "Request field", "In", "Type", "Description")
}

// responseFields returns a table row for each field below a path, in the order of the recorded response. A named
// schema is described where it first appears.
func (p *restWriter) responseFields(route, path string, s schema) (rows [][]string) {
	if s.Ref != "" && len(p.api.resolve(s).Properties) > 0 {
		p.described[s.Ref] = fieldList{route: route, path: path}
	}
	s = p.api.resolve(s)
	if len(s.OneOf) > 0 {
		return p.responseFields(route, path, s.OneOf[0])
	}
	response := p.examples[route].response
	if parent := strings.TrimRight(path, "[].*"); parent != "" {
		_, response, _ = strings.Cut(response, `"`+parent[strings.LastIndex(parent, ".")+1:]+`":`)
	}
	offset := func(name string) uint { return uint(strings.Index(response, `"`+name+`":`)) } // absent fields last
	names := slices.SortedFunc(maps.Keys(s.Properties), func(a, b string) int {
		return cmp.Or(cmp.Compare(offset(a), offset(b)), s.requiredFirst(a, b))
	})
	for _, name := range names {
		field := s.Properties[name]
		kind, description := p.api.typeOf(field), cmp.Or(field.Description, p.api.resolve(field).Description)
		p.requireDescription(route, path+name, description)
		if p.api.resolve(field).isNullable() {
			kind += " or null"
		}
		if !slices.Contains(s.Required, name) {
			kind += ", optional"
		}
		element, suffix := p.api.elementOf(field)
		var children [][]string
		if other, ok := p.described[element.Ref]; ok {
			description += " Same fields as " + other.mention(route) + "."
		} else {
			children = p.responseFields(route, path+name+suffix+".", element)
		}
		rows = append(append(rows, []string{inlineCode(path + name), kind, description}), children...)
	}
	return rows
}

func (p *restWriter) requireDescription(route, field, description string) {
	if description == "" {
		p.t.Errorf(`%s: the field %s has no "description" in the OpenAPI document`, route, field)
	}
}

// pageMention matches the name of a page of the reference, with an optional heading.
var pageMention = regexp.MustCompile(`docs/reference/(([\w-]+\.md)(?:#[\w-]+)?)`)

// table writes a table, unless it has no rows. Its last column holds descriptions.
func (p *restWriter) table(rows [][]string, columns ...string) {
	if len(rows) > 0 {
		p.WriteString("\n")
		p.header(columns...)
	}
	for _, row := range rows {
		description := &row[len(row)-1]
		*description = pageMention.ReplaceAllString(*description, "[$2]($1)")
		p.row(row...)
	}
}

var punctuationPattern = regexp.MustCompile(`[^\w -]+`)

// anchorOf returns the URL fragment that GitHub generates for a Markdown heading.
func anchorOf(heading string) string {
	return strings.ReplaceAll(punctuationPattern.ReplaceAllString(strings.ToLower(heading), ""), " ", "-")
}
