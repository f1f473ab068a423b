package query

import (
	_ "embed"
	"encoding/json"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// routePath is the URL path of the endpoint.
const routePath = "/query"

// Routes registers the endpoint's metrics with s, and returns the route of POST /query for the route table of s. A nil
// Endpoint has no routes.
func (e *Endpoint) Routes(s *replica.Server) []replica.Route {
	if e == nil {
		return nil
	}
	s.Metrics.MustRegister(e)
	hits := s.HitCounter(routePath)
	return []replica.Route{{
		Method:   "POST",
		Path:     routePath,
		Role:     access.Read,
		Handle:   e.handler(s, hits),
		Quick:    e.fastPath(hits),
		Summary:  "Get the cached prefix length of a prompt for each pod and tier (for routers)",
		Body:     jsonSchema,
		Params:   replica.ReadParams,
		Response: "Object",
		Errors:   []int{400, 404, 413, 422, 503},
	}}
}

// openAPISchemas holds the schemas of the MessagePack request and of both responses, by content type.
//
//go:embed openapi.json
var openAPISchemas []byte

// AmendOpenAPI adds the schemas that the route table cannot express to the OpenAPI operation of POST /query: the
// response bodies, and the MessagePack request and errors. It does nothing for any other route.
func AmendOpenAPI(route string, operation map[string]any) {
	if route != routePath {
		return
	}
	var schemas struct{ Request, Response map[string]any }
	if err := json.Unmarshal(openAPISchemas, &schemas); err != nil {
		panic("bug: openapi.json: " + err.Error())
	}
	responses := operation["responses"].(map[string]any)
	setContent(operation["requestBody"], schemas.Request)
	setContent(responses["200"], schemas.Response)

	stringSchema := map[string]any{"type": "string"}
	msgpackError := map[string]any{contentTypeMsgpack: map[string]any{
		"type":       "object",
		"properties": map[string]any{"error": stringSchema, "reason": stringSchema},
		"required":   []string{"error", "reason"},
	}}
	for _, status := range []string{"400", "404", "413", "415", "503"} {
		setContent(responses[status], msgpackError)
	}
}

// setContent adds schemas, keyed by content type, to an OpenAPI request body or response object.
func setContent(object any, schemas map[string]any) {
	content := object.(map[string]any)["content"].(map[string]any)
	for contentType, schema := range schemas {
		content[contentType] = map[string]any{"schema": schema}
	}
}
