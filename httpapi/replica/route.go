package replica

import (
	_ "embed"
	"encoding/json"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// Route is one endpoint, with everything that the router, the metrics and /openapi.json
// need.
type Route struct {
	Method  string
	Path    string // a mux pattern
	Handle  rest.Handler
	Fields  FieldsHandler // instead of Handle: it gets the fields of Body
	Mutate  Mutator       // instead of Handle: any replica accepts the request, and the leader carries it out
	Summary string        // "" to leave it out of /openapi.json
	Body    rest.Schema   // for a request with a body
	Params  []string      // query parameters, as Document.Params calls them
	Answer  string        // name of the schema for status 200 in Document.Schemas; "" for text
	Errors  []int         // statuses other than 200, except those that every route may return
	Role    access.Role   // what a client must be to ask; if it is not given, see need
	File    bool          // the answer is a file, or the body if Method is POST
	Fleet   bool          // engines and servers ask by themselves, as often as they need
	// Quick answers ordinary requests without net/http, see quick.Route; nil for none. Handle calls
	// Resume after any other that it has answered.
	Quick func(contentType string, body, into []byte) (answer []byte, miss string, ok bool)
}

// FieldsHandler answers a request whose body was read.
type FieldsHandler func(w http.ResponseWriter, r *http.Request, vs rest.Values) error

// ReadParams are the query parameters of reads of the replicated state (rest.Server.Fresh).
var ReadParams = []string{"consistency", "max_staleness", "min_index", "timeout"}

// Parameters and errors of mutations that change the cluster or remove its members.
var (
	AdminParams = []string{"timeout"}
	AdminErrors = []int{400, 404, 409, 413, 422, 503, 504}
)

// probed are the paths that load balancers also ask for with HEAD.
var probed = []string{"/healthz", "/readyz", "/servingz"}

// Routed returns the handler for all routes, which /openapi.json describes; any other path
// is 404. PeerHandler answers their mutations. Call it once.
func (s *Server) Routed(all []Route, d Document) http.Handler {
	s.Routes = all
	s.document = sync.OnceValue(func() []byte { return d.JSON(all) })
	var endpoints []rest.Endpoint
	for _, rt := range all {
		if rt.Mutate != nil {
			s.forwards.export(rt.Path)
			rt.Handle = s.mutating(rt)
		}
		if answer := rt.Fields; answer != nil {
			rt.Handle = func(w http.ResponseWriter, r *http.Request) error {
				return s.Parsed(w, r, rt.Body, func(vs rest.Values) error { return answer(w, r, vs) })
			}
		}
		rt.Handle = s.permitted(rt)
		methods := []string{rt.Method}
		if slices.Contains(probed, rt.Path) {
			methods = append(methods, http.MethodHead)
		}
		endpoints = append(endpoints, rest.Endpoint{Methods: methods, Path: rt.Path, Handle: rt.Handle})
	}
	return s.closeIfPartitioned(s.guarded(s.Router(mux.NewRouter(), endpoints)))
}

// Document is what /openapi.json says beyond the table of routes.
type Document struct {
	Title, Version, Description string
	// Params describe the query parameters that routes name; see WithParams. One that does not
	// mean the same everywhere is called name:something there.
	Params map[string]map[string]any
	// Schemas are the JSON Schemas of the plane's answers, by name. One that this package has
	// too, such as Status, adds its properties to that.
	Schemas []byte
	// Amend changes what the table of routes cannot say about an operation; nil for nothing.
	Amend func(path string, operation map[string]any)
}

// schemas are the JSON Schemas of the answers that all planes have.
//
//go:embed openapi_schemas.json
var schemas []byte

// WithParams returns the descriptions of the parameters that all planes have, and a plane's
// own.
func WithParams(own map[string]map[string]any) map[string]map[string]any {
	all := map[string]map[string]any{
		"consistency": {"type": "string", "enum": rest.Consistencies, "default": "stale",
			"description": "Read consistency. stale: respond immediately from this replica's state; bounded: " +
				"from a state no older than max_staleness; linearizable: from a state as recent as the leader's."},
		"max_staleness": {"type": "string", "pattern": stalenessPattern, "examples": []string{"250ms"},
			"description": "Maximum age of the state, up to 24 hours. Requires consistency=bounded."},
		"min_index": {"type": "integer", "minimum": 0, "description": "Wait until this replica has applied this log " +
			"index, such as the X-Kvctrl-Index of an earlier response."},
		"after": {"type": "integer", "minimum": 0, "default": 0,
			"description": "Only samples newer than this time, in Unix milliseconds."},
		"limit": {"type": "integer", "minimum": 1, "maximum": maxEvents, "default": defaultEvents,
			"description": "Maximum number of commands to list."},
		"kind": {"type": "string", "enum": texts(registry.CommandKinds),
			"description": "Only commands of this kind."},
		"status": {"type": "string", "enum": texts(eventStates),
			"description": "Only commands with this status."},
		"require_leader": {"type": "boolean", "default": false, "description": "Also fail if the whole cluster has " +
			"had no leader for several seconds. For load balancers that fall back to all replicas if none is healthy."},
		"replace": {"type": "string", "description": "ID of the cluster whose state is replaced, as shown by " +
			"/admin/status. Required as a confirmation."},
		"timeout": {"type": "string", "pattern": timeoutPattern, "examples": []string{"2s", "5m"},
			"description": "Maximum time to wait, up to 10 minutes. A read waits until the state is fresh enough, " +
				"and a command until every worker responds."},
	}
	maps.Copy(all, own)
	return all
}

// These patterns match the common spellings of a duration, such as 250ms, 2s, 1.5, 5m and 1m30s, up to the limit of the
// parameter. The server also accepts every other spelling that time.ParseDuration does.
// scripts/openapi/hooks.py has a copy of the patterns.
const (
	upToTenMinutes = `([1-9][0-9]{0,4}|[1-5][0-9]{5}|600000)ms|` +
		`(0\.0{0,2}[1-9][0-9]{0,2}|([1-9][0-9]?|[1-5][0-9]{2})(\.[0-9]{1,3})?|600)s?|` +
		`[1-9]m([1-5]?[0-9]s)?|10m(0s)?`
	timeoutPattern   = `^(` + upToTenMinutes + `)$`
	stalenessPattern = `^(` + upToTenMinutes + `|([1-9][0-9]{2,3}|[1-7][0-9]{4}|8[0-5][0-9]{3}|86400)s?|` +
		`[1-9][0-9]{1,2}m|([1-9]|1[0-9]|2[0-4])h)$`
)

// HeaderDocs describe the headers of every answer.
var HeaderDocs = map[string]any{
	rest.HeaderNode: HeaderDoc("string", "Node id of the replica that served the request."),
	rest.HeaderRole: HeaderDoc("string",
		"Raft role of the replica that served the request: leader, follower or candidate."),
	rest.HeaderLeader: HeaderDoc("string", "The leader's URL; empty if there is no leader or it is not known."),
	rest.HeaderIndex: HeaderDoc("integer",
		"The response reflects at least this log index."),
	rest.HeaderStaleness: HeaderDoc("string",
		"Maximum staleness of the response, in milliseconds: it includes everything committed before then. "+
			"Empty if unknown."),
}

func HeaderDoc(typ, text string) map[string]any {
	return map[string]any{"description": text, "schema": map[string]any{"type": typ}}
}

// PathVariable matches {name} or {name:pattern} in a mux pattern.
var PathVariable = regexp.MustCompile(`\{(\w+)(?::[^}]*)?\}`)

// JSON creates the document from the routes and the tables for bodies, so that it always
// matches them.
func (d Document) JSON(routes []Route) []byte {
	paths := map[string]map[string]any{}
	for _, rt := range routes {
		if rt.Summary == "" {
			continue
		}
		path := PathVariable.ReplaceAllString(rt.Path, "{$1}")
		if paths[path] == nil {
			paths[path] = map[string]any{}
		}
		paths[path][strings.ToLower(rt.Method)] = d.operation(rt)
	}
	doc, err := json.MarshalIndent(map[string]any{
		"openapi": "3.1.0",
		"info":    map[string]any{"title": d.Title, "version": d.Version, "description": d.Description},
		"tags":    tagsInUse(routes),
		"paths":   paths,
		"components": map[string]any{"schemas": d.schemas(), "securitySchemes": map[string]any{"token": map[string]any{
			"type": "http", "scheme": "bearer",
			"description": "API token. Required only if authentication is enabled (--auth-file, --api-key-file).",
		}}},
	}, "", " ")
	if err != nil {
		panic("bug: openapi document: " + err.Error())
	}
	return doc
}

// schemas returns the schemas of all planes together with this one's.
func (d Document) schemas() map[string]map[string]any {
	var all, own map[string]map[string]any
	for _, err := range []error{json.Unmarshal(schemas, &all), json.Unmarshal(d.Schemas, &own)} {
		if err != nil {
			panic("bug: openapi_schemas.json: " + err.Error())
		}
	}
	for name, schema := range own {
		base, both := all[name]
		if !both {
			all[name] = schema
			continue
		}
		maps.Copy(base["properties"].(map[string]any), schema["properties"].(map[string]any))
		if more, ok := schema["required"].([]any); ok {
			base["required"] = append(base["required"].([]any), more...)
		}
	}
	return all
}

func (d Document) operation(rt Route) map[string]any {
	id := strings.ToLower(rt.Method) + PathVariable.ReplaceAllString(rt.Path, "$1")
	op := map[string]any{
		"summary":     rt.Summary,
		"tags":        []string{tagOf(rt).Name},
		"operationId": strings.Trim(regexp.MustCompile(`\W+`).ReplaceAllString(id, "_"), "_"),
		"responses":   responses(rt),
	}
	if role := need(rt); role != access.Open {
		op["security"] = []any{map[string]any{}, map[string]any{"token": []string{}}}
		op["description"] = "If authentication is enabled, this operation needs the role " + role.String() + "."
	}
	var params []map[string]any
	for _, v := range PathVariable.FindAllStringSubmatch(rt.Path, -1) {
		params = append(params,
			map[string]any{"name": v[1], "in": "path", "required": true, "schema": map[string]any{"type": "string"}})
	}
	for _, key := range rt.Params {
		name, _, _ := strings.Cut(key, ":")
		params = append(params, map[string]any{"name": name, "in": "query", "required": false, "schema": d.Params[key]})
		if text, ok := d.Params[key]["description"]; ok { // where viewers of the document look for it
			params[len(params)-1]["description"] = text
		}
	}
	if params != nil {
		op["parameters"] = params
	}
	if rt.Body != nil {
		op["requestBody"] = map[string]any{"required": rt.Body.Required(),
			"content": map[string]any{"application/json": map[string]any{"schema": rt.Body.JSONSchema()}}}
	}
	if d.Amend != nil {
		d.Amend(rt.Path, op)
	}
	if rt.File && rt.Method == http.MethodPost {
		op["requestBody"] = map[string]any{"required": true,
			"content": map[string]any{"application/octet-stream": map[string]any{}}}
	}
	return op
}

func responses(rt Route) map[string]any {
	out := map[string]any{"200": Response("Text.", "text/plain", map[string]any{"type": "string"})}
	if rt.File && rt.Answer == "" {
		out["200"] = Response("The file.", "application/octet-stream", map[string]any{})
	}
	if rt.Answer != "" {
		out["200"] = Response("Success.", "application/json", SchemaRef(rt.Answer))
	}
	errors := slices.Clone(rt.Errors)
	if need(rt) != access.Open {
		errors = append(errors, http.StatusUnauthorized, http.StatusForbidden)
	}
	if paced(rt) {
		errors = append(errors, http.StatusTooManyRequests)
	}
	for _, status := range errors {
		name := "Problem"
		if status == http.StatusUnprocessableEntity {
			name = "Unprocessable"
		}
		out[strconv.Itoa(status)] = Response(http.StatusText(status), "application/json", SchemaRef(name))
	}
	return out
}

// Response describes an answer with the usual headers.
func Response(text, contentType string, schema map[string]any) map[string]any {
	return map[string]any{"description": text, "headers": HeaderDocs,
		"content": map[string]any{contentType: map[string]any{"schema": schema}}}
}

// SchemaRef refers to a schema by its name.
func SchemaRef(name string) map[string]any {
	return map[string]any{"$ref": "#/components/schemas/" + name}
}

func (s *Server) serveDocument(w http.ResponseWriter, r *http.Request) error {
	s.Write(w, http.StatusOK, "application/json", s.document())
	return nil
}
