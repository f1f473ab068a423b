package cli

import (
	"cmp"
	"fmt"
	"math"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// This file writes the pages of the REST reference.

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
	t      *testing.T
	shared []fieldRow // the fields that the page describes only once
}

// clusterPage generates the page of the routes that work alike on both ports, with what applies to all routes.
func (r *restReference) clusterPage(t *testing.T, otherPort *restReference) string {
	p := &restWriter{restReference: r, t: t}
	routes := slices.DeleteFunc(r.routes(), func(route restRoute) bool { return !r.isClusterRoute(route) })
	// The document's order suits a port, which begins with lookups. This page begins with the status.
	slices.SortStableFunc(routes, func(a, b restRoute) int { return r.api.tagIndex(b) - r.api.tagIndex(a) })
	for _, route := range routes {
		if !slices.ContainsFunc(otherPort.routes(), func(other restRoute) bool { return other.name == route.name }) {
			t.Errorf("%s is on the cluster's page, but port %d lacks it", route.name, otherPort.port)
		}
	}
	p.WriteString("# REST API for the cluster\n\n" +
		"These endpoints operate the cluster itself, and any replica accepts them. The examples use port 9000, which " +
		"also has the [API for engines](rest-engines.md). They work in the same way on the port for " +
		"[MP servers](../mp/reference/rest.md).\n\n")
	p.writeIntroduction("openapi.json", "make run")
	p.writeIndex(routes)
	p.writeConventions()
	p.writeRoutes(routes)
	return p.String()
}

// planePage generates the page of one port. It refers to the cluster's page for the routes that both ports have, unless
// it has its own example.
func (r *restReference) planePage(t *testing.T, subject, document string, cluster *restReference) string {
	p := &restWriter{restReference: r, t: t}
	routes := slices.DeleteFunc(r.routes(), func(route restRoute) bool {
		_, hasExample := r.examples[route.name]
		return !hasExample && cluster.isClusterRoute(route)
	})
	fmt.Fprintf(p, "# REST API for %s (port %d)\n\n%s The [API for the cluster](rest-cluster.md) describes the "+
		"endpoints that both ports have, such as `GET /events`, the health checks and most of `/admin`. It also "+
		"explains the [parameters](rest-cluster.md#reads) of those marked *Read*, and "+
		"[errors](rest-cluster.md#errors).\n\n", subject, r.port, r.api.Info.Description)
	demo := "make run"
	if r.port != cluster.port { // The cluster's page uses the controller's port.
		demo += " MP=1"
	}
	p.writeIntroduction(document, demo)
	p.WriteString("The examples use a prompt of 1,024 tokens:\n\n```sh\nTOKENS=$(seq 0 1023 | paste -sd, -)\n```\n\n")
	p.writeIndex(routes)
	p.writeSharedFields(routes)
	p.writeRoutes(routes)
	return p.String()
}

// isClusterRoute reports whether a route belongs on the cluster's page, which r must be.
func (r *restReference) isClusterRoute(route restRoute) bool {
	_, hasExample := r.examples[route.name]
	return hasExample || slices.Contains(clusterRoutesWithoutExample, route.name)
}

func (p *restWriter) writeIntroduction(document, demo string) {
	fmt.Fprintf(p, "The [OpenAPI document](%s), which `GET /openapi.json` also returns, describes every field of "+
		"the responses, and the endpoints that have no example here. The responses below were recorded from a real "+
		"replica, with long lists shortened, and use the names of the demo that `%s` starts. If "+
		"[authentication](../security.md#authentication) is enabled, add "+
		"`-H \"Authorization: Bearer $KVCTRL_TOKEN\"` with a token that has the endpoint's role, if it names one.\n\n",
		document, demo)
}

// writeIndex writes the table of contents. The routes that users do not call by hand have no section, and are only
// named.
func (p *restWriter) writeIndex(routes []restRoute) {
	var sections, others []string
	links := map[string][]string{} // by section
	for _, route := range routes {
		if needsNoExample(route) {
			others = append(others, inlineCode(route.name))
			continue
		}
		section := route.Tags[0]
		if links[section] == nil {
			sections = append(sections, section)
		}
		links[section] = append(links[section], fmt.Sprintf("[%s](#%s)", route.name, anchorOf(route.name)))
	}
	p.header("Group", "Endpoints")
	for _, section := range sections {
		p.row(section, strings.Join(links[section], ", "))
	}
	fmt.Fprintf(p, "\nThe remaining endpoints are rarely called by hand: %s.\n", strings.Join(others, ", "))
}

func needsNoExample(route restRoute) bool {
	return slices.Contains(routesWithoutExample, route.name) || slices.Contains(clusterRoutesWithoutExample, route.name)
}

func (p *restWriter) writeRoutes(routes []restRoute) {
	section := ""
	for _, route := range routes {
		for _, status := range []string{"200", "202"} {
			p.requireDescriptions(route.name, "", route.Responses[status].Content["application/json"].Schema)
		}
		if needsNoExample(route) {
			continue
		}
		if route.Tags[0] != section {
			section = route.Tags[0]
			fmt.Fprintf(p, "\n## %s\n", section)
		}
		p.writeRoute(route)
	}
}

func (api openAPI) tagIndex(route restRoute) int {
	return slices.Index(api.Tags, tagSpec{Name: route.Tags[0]})
}

// routes returns the routes by tag, and then in the order of their examples.
func (r *restReference) routes() (routes []restRoute) {
	for path, methods := range r.api.Paths {
		for method, op := range methods {
			routes = append(routes, restRoute{name: strings.ToUpper(method) + " " + path, operationSpec: op})
		}
	}
	tag := r.api.tagIndex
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
	if !hasExample {
		p.t.Errorf("%s has no working example: see reference_rest_examples_test.go", route.name)
	}
	fmt.Fprintf(p, "\n### %s\n\n%s.", route.name, strings.TrimSuffix(route.Summary, "."))
	if route.hasParameter("consistency") {
		p.WriteString(" *Read.*")
	}
	if m := rolePattern.FindStringSubmatch(route.Description); m != nil {
		fmt.Fprintf(p, " Role: `%s`.", m[1])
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
	fmt.Fprintf(p, "\n```sh\n%s\n```\n", e.command)
	if e.returns != "" {
		fmt.Fprintf(p, "\nIt returns %s.\n", e.returns)
	} else if e.language != "" {
		fmt.Fprintf(p, "\n```%s\n%s\n```\n", e.language, e.response)
	}
	if e.fields != "" {
		fmt.Fprintf(p, "\nThe request has the same fields as on %s.\n", e.fields)
		return
	}
	p.writeRequestFields(route)
}

// requireDescriptions checks the fields of a response below a path. Only the OpenAPI document describes them.
func (p *restWriter) requireDescriptions(route, path string, s schema) {
	s = p.api.resolve(s)
	if len(s.OneOf) > 0 {
		s = p.api.resolve(s.OneOf[0])
	}
	for name, field := range s.Properties {
		p.requireDescription(route, path+name, cmp.Or(field.Description, p.api.resolve(field).Description))
		element, suffix := p.api.elementOf(field)
		p.requireDescriptions(route, path+name+suffix+".", element)
	}
}

func (p *restWriter) requireDescription(route, field, description string) {
	if description == "" {
		p.t.Errorf(`%s: the field %s has no "description" in the OpenAPI document`, route, field)
	}
}

var punctuationPattern = regexp.MustCompile(`[^\w -]+`)

// anchorOf returns the URL fragment that GitHub generates for a Markdown heading.
func anchorOf(heading string) string {
	return strings.ReplaceAll(punctuationPattern.ReplaceAllString(strings.ToLower(heading), ""), " ", "-")
}
