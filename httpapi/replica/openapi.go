package replica

import (
	_ "embed"
	"encoding/json"
	"maps"
	"math"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// Document holds the parts of the OpenAPI document that do not follow from the route table.
type Document struct {
	Title, Version, Description string
	// Params maps the keys in Route.Params to JSON Schemas; see WithParams. A key is the parameter's name, or
	// name:variant if the parameter differs between routes.
	Params map[string]map[string]any
	// Schemas is a JSON object of the plane's response schemas, by name. A schema with the name of a shared one,
	// such as Status, adds its properties to the shared schema.
	Schemas []byte
	// Amend optionally modifies each generated operation object.
	Amend func(path string, operation map[string]any)
}

// sharedSchemas is a JSON object of the response schemas that both planes use, by name.
//
//go:embed openapi_schemas.json
var sharedSchemas []byte

// WithParams returns a value for Document.Params: the schemas of the shared query parameters, merged with a plane's
// own.
func WithParams(own map[string]map[string]any) map[string]map[string]any {
	all := map[string]map[string]any{
		"consistency": {"type": "string", "enum": rest.Consistencies, "default": "stale",
			"description": "Read consistency. stale: respond immediately from this replica's state; bounded: " +
				"from a state no older than max_staleness; linearizable: from a state as recent as the leader's."},
		"max_staleness": {"type": "string", "pattern": stalenessPattern, "examples": []string{"250ms"},
			"description": "Maximum age of the state, up to 24 hours. Requires consistency=bounded."},
		"min_index": {"type": "integer", "minimum": 0, "maximum": math.MaxInt64,
			"description": "Wait until this replica has applied this log index, such as the X-Kvctrl-Index of an " +
				"earlier response."},
		"after": {"type": "integer", "minimum": 0, "maximum": maxHistoryAfter, "default": 0,
			"description": "Only samples newer than this time, in Unix milliseconds."},
		"scope": {"type": "string", "enum": []string{scopeReplica, scopeCluster}, "default": scopeReplica,
			"description": "cluster combines the replicas that respond: it adds up their lookups, and takes the " +
				"latency of the slowest."},
		"problems": {"type": "string", "enum": []string{problemsSummary, problemsDetailed}, "default": problemsSummary,
			"description": "detailed lists the subjects of each problem, and adds the problems that only other " +
				"replicas observe."},
		"offset:operations": {"type": "integer", "minimum": 0, "maximum": 1<<31 - 1, "default": 0,
			"description": "Number of operations to skip."},
		"limit": {"type": "integer", "minimum": 1, "maximum": maxListLimit, "default": defaultListLimit,
			"description": "Maximum number of operations to list."},
		"kind": {"type": "string", "enum": toStrings(registry.CommandKinds),
			"description": "Only operations of this kind."},
		"status": {"type": "string", "enum": toStrings(eventStates),
			"description": "Only operations with this status."},
		"evictions": {"type": "string", "enum": []string{evictionsList, evictionsSummary}, "default": evictionsList,
			"description": "summary returns totals in place of the eviction rounds, and lists only the newest one " +
				"that failed."},
		"logger_name": {"type": "string", "description": "Name of the logger. All names share one level."},
		"level:log": {"type": "string", "enum": []string{"TRACE", "DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL"},
			"description": "The level to set, together with logger_name."},
		"require_leader": {"type": "boolean", "default": false, "description": "Also fail if the whole cluster has " +
			"had no leader for several seconds. For load balancers that fall back to all replicas if none is healthy."},
		"replace": {"type": "string", "description": "ID of the cluster whose state is replaced, as shown by " +
			"/admin/status. Required as a confirmation."},
		"timeout": {"type": "string", "pattern": timeoutPattern, "examples": []string{"2s", "5m"},
			"description": "Maximum time to wait, up to 10 minutes. A read waits until the state is fresh enough, " +
				"and a command until every worker responds."},
		"timeout:any": {"type": "string", "examples": []string{"2s", "5m"},
			"description": "Maximum time to wait for the requested consistency; it limits nothing else. A longer " +
				"time than 10 minutes counts as 10 minutes, and a value that is not a duration is ignored."},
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

// HeaderDocs are the OpenAPI descriptions of the headers of every response.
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

// HeaderDoc returns an OpenAPI header object with the given JSON Schema type and description.
func HeaderDoc(typ, text string) map[string]any {
	return map[string]any{"description": text, "schema": map[string]any{"type": typ}}
}

// JSON generates the OpenAPI document for the routes that have a Summary.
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
		"components": map[string]any{
			"schemas": d.mergedSchemas(),
			"securitySchemes": map[string]any{"token": map[string]any{
				"type":        "http",
				"scheme":      "bearer",
				"description": "API token. Required only if authentication is enabled (--auth-file, --api-key-file).",
			}},
		},
	}, "", " ")
	if err != nil {
		panic("bug: openapi document: " + err.Error())
	}
	return doc
}

// mergedSchemas returns the shared response schemas merged with those of the plane.
func (d Document) mergedSchemas() map[string]map[string]any {
	var all, own map[string]map[string]any
	for _, err := range []error{json.Unmarshal(sharedSchemas, &all), json.Unmarshal(d.Schemas, &own)} {
		if err != nil {
			panic("bug: openapi_schemas.json: " + err.Error())
		}
	}
	for name, schema := range own {
		base, isShared := all[name]
		if !isShared {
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

// operation returns the OpenAPI operation object of a route.
func (d Document) operation(rt Route) map[string]any {
	id := strings.ToLower(rt.Method) + PathVariable.ReplaceAllString(rt.Path, "$1")
	op := map[string]any{
		"summary":     rt.Summary,
		"tags":        []string{tagOf(rt).Name},
		"operationId": strings.Trim(regexp.MustCompile(`\W+`).ReplaceAllString(id, "_"), "_"),
		"responses":   responseDocs(rt),
	}
	if requiredRole(rt) != access.Open {
		op["security"] = []any{map[string]any{}, map[string]any{"token": []string{}}}
		op["description"] = "If authentication is enabled, this operation needs the role " + minimumRoleName(rt) + "."
	}
	var params []map[string]any
	for _, v := range PathVariable.FindAllStringSubmatch(rt.Path, -1) {
		params = append(params,
			map[string]any{"name": v[1], "in": "path", "required": true, "schema": map[string]any{"type": "string"}})
	}
	for _, key := range rt.Params {
		name, _, _ := strings.Cut(key, ":")
		params = append(params, map[string]any{"name": name, "in": "query", "required": false, "schema": d.Params[key]})
		if text, ok := d.Params[key]["description"]; ok { // API viewers show the parameter's description.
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
	if rt.Path == logLevelPath {
		amendLogLevel(op)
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

// responseDocs returns the OpenAPI response objects of a route, by status.
func responseDocs(rt Route) map[string]any {
	out := map[string]any{"200": Response("Text.", "text/plain", map[string]any{"type": "string"})}
	if rt.File && rt.Response == "" {
		out["200"] = Response("The file.", "application/octet-stream", map[string]any{})
	}
	if rt.Response != "" {
		out["200"] = Response("Success.", "application/json", SchemaRef(rt.Response))
	}
	statuses := slices.Clone(rt.Errors)
	if slices.Contains(statuses, http.StatusRequestEntityTooLarge) { // The route reads a body.
		statuses = append(statuses, http.StatusUnsupportedMediaType)
	}
	if requiredRole(rt) != access.Open {
		statuses = append(statuses, http.StatusUnauthorized, http.StatusForbidden)
	}
	if isRateLimited(rt) {
		statuses = append(statuses, http.StatusTooManyRequests)
	}
	for _, status := range statuses {
		name := "Problem"
		if status == http.StatusUnprocessableEntity {
			name = "Unprocessable"
		}
		out[strconv.Itoa(status)] = Response(http.StatusText(status), "application/json", SchemaRef(name))
	}
	if rt.Path == "/" { // A browser without an API token gets the web UI's sign-in form.
		content := out["401"].(map[string]any)["content"].(map[string]any)
		content["text/html"] = map[string]any{"schema": map[string]any{"type": "string"}}
	}
	return out
}

// Response returns an OpenAPI response object with the standard headers and one content type.
func Response(text, contentType string, schema map[string]any) map[string]any {
	return map[string]any{"description": text, "headers": HeaderDocs,
		"content": map[string]any{contentType: map[string]any{"schema": schema}}}
}

// SchemaRef returns a JSON Schema reference to the named component schema.
func SchemaRef(name string) map[string]any {
	return map[string]any{"$ref": "#/components/schemas/" + name}
}

// serveDocument handles GET /openapi.json.
func (s *Server) serveDocument(w http.ResponseWriter, r *http.Request) error {
	s.Write(w, http.StatusOK, "application/json", s.document())
	return nil
}
