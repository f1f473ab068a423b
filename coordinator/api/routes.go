package api

import (
	"net/http"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file has the constructors of read-only routes.

// readRoute returns a GET route that is served from this replica's state. Before the route calls handle, it waits until
// the state is as fresh as the request's consistency parameters demand. responseSchema names a schema in
// openapi_schemas.json, and params name the route's own query parameters in queryParamSchemas.
func (s *Server) readRoute(path string, handle rest.Handler, responseSchema, summary string,
	params ...string) replica.Route {
	waitAndHandle := func(w http.ResponseWriter, r *http.Request) error {
		if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
			return err
		}
		return handle(w, r)
	}
	return replica.Route{
		Method:   "GET",
		Path:     path,
		Handle:   waitAndHandle,
		Response: responseSchema,
		Summary:  summary,
		Params:   slices.Concat(params, replica.ReadParams),
		Errors:   []int{422, 503},
	}
}

// withNotFound returns a route made by readRoute with 404 added to its documented error statuses.
func withNotFound(route replica.Route) replica.Route {
	route.Errors = []int{404, 422, 503}
	return route
}

// postReadRoute returns a read-only POST route, for a query that is sent as a JSON body, such as a lookup. The route
// requires only the read role. Unlike with readRoute, handle must wait for the requested consistency itself.
func postReadRoute(path string, handle rest.Handler, body rest.Schema, responseSchema, summary string) replica.Route {
	return replica.Route{
		Method:   "POST",
		Path:     path,
		Role:     access.Read,
		Handle:   handle,
		Body:     body,
		Response: responseSchema,
		Summary:  summary,
		Params:   replica.ReadParams,
		Errors:   []int{400, 413, 422, 503},
	}
}
