package api

import (
	_ "embed"
	"maps"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/routers/query"
)

// This file is about /openapi.json: what the table of routes and the fields of bodies do not say.

// answerSchemas are the JSON Schemas of the answers, by name.
//
//go:embed openapi_schemas.json
var answerSchemas []byte

// document describes the API in /openapi.json.
func (s *Server) document() replica.Document {
	return replica.Document{
		Title: "LMCache MP Coordinator", Version: s.opts.Version,
		Description: "Replicated coordinator for LMCache's MP servers. It has LMCache's own endpoints, and others " +
			"for running a cluster. Any replica answers any request.",
		Params: replica.WithParams(listParams), Schemas: answerSchemas,
		Amend: amend,
	}
}

// listParams describe what lists can be asked for.
var listParams = map[string]map[string]any{
	"tier":       {"type": "string", "enum": []string{"l1", "l2", "all"}, "description": "Only placements in this tier."},
	"tier:quota": {"type": "string", "enum": []string{"l2"}, "default": "l2", "description": "Quotas are for l2 only."},
	"tier:usage": {"type": "string", "enum": []string{"l1", "l2"}, "default": "l2",
		"description": "Where usage is counted."},
	"instance_id": {"type": "string", "description": "Only placements that this MP server has reported."},
	"backend":     {"type": "string", "description": "Only placements in this backend."},
	"offset":      {"type": "integer", "minimum": 0, "default": 0, "description": "How many to leave out first."},
	"limit:list":  {"type": "integer", "minimum": 1, "maximum": 10_000, "default": 1000, "description": "Most to list."},
	"must_be_pinned": {"type": "boolean", "default": false,
		"description": "Answer 404 if no chunk of the prompt is pinned."},
	"window": {"type": "integer", "minimum": 1, "maximum": longestWindow, "default": usualWindow,
		"description": "Only what was stored or read within so many seconds."},
	"cache_salt": {"type": "string", "description": "Only this tenant's."},
	"model_name": {"type": "string", "description": "Only this model's."},
}

// amend describes what the table of routes cannot.
func amend(path string, operation map[string]any) {
	query.Amend(path, operation)
	responses := operation["responses"].(map[string]any)
	switch path {
	case "/":
		responses["200"] = replica.Response("The page.", "text/html", map[string]any{"type": "string"})
	case pathInstance:
		responses["204"] = map[string]any{"description": "It is not registered any more, or never was.",
			"headers": replica.HeaderDocs}
		delete(responses, "200")
	case pathDrain, pathWarm:
		if _, begins := operation["requestBody"]; begins {
			responses["202"] = replica.Response("Accepted; GET /events/{id} shows how far it is.", "application/json", replica.SchemaRef("Accepted"))
			delete(responses, "200")
			return // it needs no body
		}
	case pathHeartbeat:
		responses["404"] = replica.Response("It is not registered, and has to register again.", "application/json",
			replica.SchemaRef("Unknown"))
	}
	body, ok := operation["requestBody"].(map[string]any)
	if !ok {
		return
	}
	if path != "/admin/transfer" { // LMCache wants one even if no field is needed
		body["required"] = true
	}
	if rules, ok := bodyRules[path]; ok {
		content := body["content"].(map[string]any)["application/json"].(map[string]any)
		maps.Copy(content["schema"].(map[string]any), rules)
	}
}

// bodyRules say which fields of a body go together. Names are looked at only with tokens.
var bodyRules = map[string]map[string]any{
	"/directory/lookup": {"oneOf": []any{some("keys"), some("token_ids", "model_name")}},
	"/directory/match":  {"oneOf": []any{needed("token_ids"), needed("tokens_b64")}, "allOf": []any{some("model_name")}},
	"/directory/blend-lookup": {"not": needed("token_ids", "tokens_b64"),
		"dependentRequired": map[string]any{"token_ids": []string{"model_name"}, "tokens_b64": []string{"model_name"}}},
}

func needed(names ...string) map[string]any { return map[string]any{"required": names} }

// some is for lists and texts that must not be empty.
func some(names ...string) map[string]any {
	rule, fields := needed(names...), map[string]any{}
	for _, name := range names {
		fields[name] = map[string]any{"minItems": 1, "minLength": 1}
	}
	rule["properties"] = fields
	return rule
}
