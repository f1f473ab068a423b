package query

import (
	_ "embed"
	"encoding/json"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// Routes returns the endpoint for a server's table of routes, or nothing if there is none.
func (e *Endpoint) Routes(s *replica.Server) []replica.Route {
	if e == nil {
		return nil
	}
	s.Metrics.MustRegister(e)
	hits := s.HitCounter(path)
	return []replica.Route{{
		Method: "POST", Path: path, Role: access.Read, Handle: e.handler(s, hits), Quick: e.quick(hits),
		Summary: "Get the cached prefix length of a prompt for each pod and tier (for routers)",
		Body:    jsonSchema, Params: replica.ReadParams, Answer: "Object", Errors: []int{400, 404, 413, 422, 503},
	}}
}

const path = "/query"

//go:embed openapi.json
var schemas []byte

// Amend adds to /openapi.json what a table of routes cannot say: the answer, and the other encoding.
func Amend(route string, operation map[string]any) {
	if route != path {
		return
	}
	var own struct{ Request, Answer map[string]any }
	if err := json.Unmarshal(schemas, &own); err != nil {
		panic("bug: openapi.json: " + err.Error())
	}
	put := func(to any, content map[string]any) {
		for typ, schema := range content {
			to.(map[string]any)["content"].(map[string]any)[typ] = map[string]any{"schema": schema}
		}
	}
	put(operation["requestBody"], own.Request)
	put(operation["responses"].(map[string]any)["200"], own.Answer)
	text := map[string]any{"type": "string"}
	msgpackError := map[string]any{typeMsgpack: map[string]any{
		"type":       "object",
		"properties": map[string]any{"error": text, "reason": text},
		"required":   []string{"error", "reason"},
	}}
	for _, status := range []string{"400", "404", "413", "503"} {
		put(operation["responses"].(map[string]any)[status], msgpackError)
	}
}
