package cli

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// This file writes the tables of request fields in the REST reference.

// minSharingRoutes is the number of routes from which an optional field that they all have is described only once.
const minSharingRoutes = 3

// fieldRow is what the reference says about a field of a request's body, or a query parameter.
type fieldRow struct {
	name, in, kind, description string
	required                    bool
}

func (route restRoute) hasParameter(name string) bool {
	return slices.ContainsFunc(route.Parameters, func(param parameterSpec) bool { return param.Name == name })
}

// requestFields returns a route's fields, without the parameters that all reads accept.
func (api openAPI) requestFields(route restRoute) (fields []fieldRow) {
	for _, media := range slices.Sorted(maps.Keys(route.RequestBody.Content)) {
		body, in := route.RequestBody.Content[media].Schema, "body"
		if len(route.RequestBody.Content) > 1 {
			in = media
		}
		for _, name := range slices.SortedFunc(maps.Keys(body.Properties), body.requiredFirst) {
			field := body.Properties[name]
			fields = append(fields, fieldRow{name: name, in: in, kind: api.typeOf(field),
				description: field.Description, required: slices.Contains(body.Required, name)})
		}
	}
	for _, param := range route.Parameters {
		if param.In != "path" && !slices.Contains(commonReadParameters, param.Name) {
			fields = append(fields, fieldRow{name: param.Name, in: param.In, kind: api.typeOf(param.Schema),
				description: param.Description})
		}
	}
	if route.hasParameter("timeout") && !route.hasParameter("consistency") {
		fields = append(fields, fieldRow{name: "timeout", in: "query", kind: "string",
			description: "See [Reads](rest-cluster.md#reads)."})
	}
	return fields
}

// writeSharedFields chooses the fields that the page describes only once, and writes their section. Routes refer to
// them by name, so if a name has several meanings, only the most common one is shared.
func (p *restWriter) writeSharedFields(routes []restRoute) {
	uses := map[fieldRow]int{}
	for _, route := range slices.DeleteFunc(slices.Clone(routes), needsNoExample) {
		for _, f := range p.api.requestFields(route) {
			uses[f]++
		}
	}
	maps.DeleteFunc(uses, func(f fieldRow, n int) bool { return f.required || n < minSharingRoutes })
	p.shared = slices.SortedFunc(maps.Keys(uses), func(a, b fieldRow) int {
		return cmp.Or(cmp.Compare(a.name, b.name), uses[b]-uses[a], cmp.Compare(fmt.Sprint(a), fmt.Sprint(b)))
	})
	p.shared = slices.CompactFunc(p.shared, func(a, b fieldRow) bool { return a.name == b.name })
	p.WriteString("\n## Shared fields\n\nEach endpoint lists which of these it accepts.\n")
	p.writeFieldTable(p.shared)
}

func (p *restWriter) writeRequestFields(route restRoute) {
	var listed []fieldRow
	var mentioned []string
	for _, f := range p.api.requestFields(route) {
		p.requireDescription(route.name, f.name, f.description)
		if slices.Contains(p.shared, f) {
			mentioned = append(mentioned, inlineCode(f.name))
		} else {
			listed = append(listed, f)
		}
	}
	p.writeFieldTable(listed)
	if len(mentioned) > 0 {
		fmt.Fprintf(p, "\n[Shared fields](#shared-fields): %s.\n", strings.Join(mentioned, ", "))
	}
}

// pageMention matches the name of a page of the manual, with an optional heading.
var pageMention = regexp.MustCompile(`docs/((?:\w+/)*([\w-]+\.md)(?:#[\w-]+)?)`)

// writeFieldTable writes a table of fields, unless there are none.
func (p *restWriter) writeFieldTable(fields []fieldRow) {
	if len(fields) > 0 {
		p.WriteString("\n")
		p.header("Request field", "In", "Type", "Description")
	}
	for _, f := range fields {
		if f.required {
			f.kind += ", required"
		}
		p.row(inlineCode(f.name), f.in, f.kind, pageMention.ReplaceAllString(f.description, "[$2](../$1)"))
	}
}
