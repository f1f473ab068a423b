package api

import (
	_ "embed"
	"maps"
	"math"

	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// responseSchemas is a JSON object that maps the schema names in replica.Route.Response to JSON Schemas.
//
//go:embed openapi_schemas.json
var responseSchemas []byte

// openAPIDocument returns the parts of /openapi.json that cannot be generated from the routes and their body schemas.
func (s *Server) openAPIDocument() replica.Document {
	return replica.Document{
		Title:   "kvctrl coordinator API",
		Version: s.opts.Version,
		Description: "Replicated coordinator for LMCache's multi-process (MP) servers. It serves LMCache's " +
			"coordinator endpoints, plus endpoints for operating the cluster. Any replica accepts any request.",
		Params:  replica.WithParams(queryParamSchemas),
		Schemas: responseSchemas,
		Amend:   amendOperation,
	}
}

// queryParamSchemas maps the names in replica.Route.Params to the JSON Schemas of those query parameters. A suffix
// after a colon distinguishes parameters that have the same name but different meanings.
var queryParamSchemas = map[string]map[string]any{
	"tier": {"type": "string", "enum": []string{"l1", "l2", "all"},
		"description": "Only placements in this tier."},
	"tier:quota": {"type": "string", "enum": []string{"l2"}, "default": "l2",
		"description": "Tier of the quota. Only l2 has quotas."},
	"tier:usage": {"type": "string", "enum": []string{"l1", "l2"}, "default": "l2",
		"description": "Tier whose usage is reported."},
	"instance_id":      {"type": "string", "description": "Only placements that this MP server has reported."},
	"instance_id:scan": {"type": "string", "description": "The MP server whose disk is scanned."},
	"keys:scan":        {"type": "boolean", "default": true, "description": "If false, the keys are left out."},
	"locate:scan":      {"type": "boolean", "default": true, "description": "If false, base_path is left empty."},
	"adapter:scan":     {"type": "string", "description": "fs or fs_native, if the server has both."},
	"directory:scan":   {"type": "string", "description": "The scanned directory, which can select the adapter."},
	"backend":          {"type": "string", "description": "Only placements in this backend."},
	"instance_id:fleet": {"type": "string",
		"description": "Only this MP server, with its details."},
	"offset": {"type": "integer", "minimum": 0, "maximum": math.MaxInt64, "default": 0,
		"description": "Number of results to skip."},
	"limit:list": {"type": "integer", "minimum": 1, "maximum": maxPageSize, "default": defaultPageSize,
		"description": "Maximum number of results."},
	"event_id:pin": {"type": "string",
		"description": "An idempotency key: a repeated request does not release a newer pin with the same ID."},
	"cache_salt:pin": {"type": "string", "maxLength": wire.MaxSaltChars, "pattern": wire.SaltPattern,
		"description": "The pin's tenant; empty for the tenant without a salt. Default: the only tenant with this ID."},
	"cache_salt:models": {"type": "string",
		"description": "Only results for this tenant; empty for the tenant without a salt."},
	"must_be_pinned": {"type": "boolean", "default": false,
		"description": "Return 404 if no chunk of the prompt is pinned."},
	"window": {"type": "integer", "minimum": 1, "maximum": maxWindowSeconds, "default": defaultWindowSeconds,
		"description": "Count only chunks that were stored or read within this many seconds."},
	"cache_salt": {"type": "string", "description": "Only results for this tenant."},
	"model_name": {"type": "string", "description": "Only results for this model."},
}

// amendOperation corrects the generated OpenAPI operation of a path in place. It adds the responses and the body
// constraints that a replica.Route cannot express.
func amendOperation(path string, operation map[string]any) {
	query.AmendOpenAPI(path, operation)
	responses := operation["responses"].(map[string]any)
	switch path {
	case "/":
		responses["200"] = replica.Response("The web UI.", "text/html", map[string]any{"type": "string"})
	case pathInstance:
		responses["204"] = map[string]any{"description": "The server is deregistered, or was never registered.",
			"headers": replica.HeaderDocs}
		delete(responses, "200")
	case pathDrain, pathWarm:
		if _, startsJob := operation["requestBody"]; startsJob {
			responses["202"] = replica.Response("Accepted. GET /events/{id} shows the progress.",
				"application/json", replica.SchemaRef("Accepted"))
			delete(responses, "200")
			return // The body is optional.
		}
	case pathQuota:
		if _, setsQuota := operation["requestBody"]; setsQuota { // The other methods accept any salt, as in LMCache.
			operation["parameters"].([]map[string]any)[0]["schema"] = map[string]any{"type": "string",
				"maxLength": wire.MaxSaltChars, "pattern": wire.SaltPattern}
		}
	case pathHeartbeat:
		responses["404"] = replica.Response("The server is not registered and must register again.", "application/json",
			replica.SchemaRef("Unknown"))
	}
	body, ok := operation["requestBody"].(map[string]any)
	if !ok {
		return
	}
	if path != "/admin/transfer" { // LMCache requires a body even if all of its fields are optional.
		body["required"] = true
	}
	if rules, ok := bodyConstraints[path]; ok {
		content := body["content"].(map[string]any)["application/json"].(map[string]any)
		maps.Copy(content["schema"].(map[string]any), rules)
	}
}

// bodyConstraints maps a path to the JSON Schema keywords that state which fields of its request body must or must not
// be combined. For example, model_name is required only together with token IDs.
var bodyConstraints = map[string]map[string]any{
	pathPurges:       purgeConstraints,
	pathPurgePreview: purgeConstraints,
	"/directory/lookup": {
		"oneOf": []any{requireNonEmpty("keys"), requireNonEmpty("token_ids", "model_name")},
	},
	"/directory/match": {
		"oneOf": []any{requireFields("token_ids"), requireFields("tokens_b64")},
		"allOf": []any{requireNonEmpty("model_name")},
	},
	"/directory/blend-lookup": {
		"not":               requireFields("token_ids", "tokens_b64"),
		"dependentRequired": map[string]any{"token_ids": []string{"model_name"}, "tokens_b64": []string{"model_name"}},
	},
}

// requireFields returns a JSON Schema that requires all of the named fields to be present.
func requireFields(names ...string) map[string]any { return map[string]any{"required": names} }

// requireNonEmpty returns a JSON Schema that requires all of the named fields to be non-empty arrays or strings.
func requireNonEmpty(names ...string) map[string]any {
	properties := map[string]any{}
	for _, name := range names {
		properties[name] = map[string]any{"minItems": 1, "minLength": 1}
	}
	schema := requireFields(names...)
	schema["properties"] = properties
	return schema
}
