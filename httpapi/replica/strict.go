package replica

import (
	"net/http"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/internal/strict"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// destructiveRoutes are the routes of both planes that delete data or expose it to eviction, and the preview of one.
// They reject input that other routes ignore; see package strict. The routes that MP servers call by themselves are
// absent, so that a later version of LMCache can add parameters.
var destructiveRoutes = []string{
	"POST /clear", "POST /move", "POST /unpin",
	"POST /cache/delete", "POST /cache/moves", "POST /cache/purges", "POST /cache/purge-preview",
	"DELETE /cache/pins", "DELETE /cache/pins/{}",
	"PUT /quota/config", "PUT /quota/{}", "DELETE /quota/{}",
	"POST /instances/{}/drain",
	"POST /admin/forget", "POST /admin/chunk-size", "POST /admin/leave", "POST /admin/restore",
}

// inputChecks rejects the parts of a route's requests that it must not ignore.
type inputChecks struct {
	route       Route
	params      []string // the names of the query parameters that the route accepts
	writes      bool     // the route changes something, so it must not ignore a dry run or a TTL
	destructive bool
	// scopes is nil for reads, and for the reports of MP servers, to which a later version of LMCache may add fields.
	scopes *strict.Scopes
}

func inputChecksOf(rt Route) inputChecks {
	name := rt.Method + " " + PathVariable.ReplaceAllString(rt.Path, "{}")
	isWrite := rt.Method != http.MethodGet && rt.Role != access.Read
	c := inputChecks{
		route: rt,
		// Clients may add these to every request. They affect only how long it waits.
		params:      append([]string{"wait"}, ReadParams...),
		writes:      isWrite || rt.Path == logLevelPath,
		destructive: slices.Contains(destructiveRoutes, name),
	}
	for _, key := range rt.Params {
		param, _, _ := strings.Cut(key, ":")
		c.params = append(c.params, param)
	}
	isOperatorWrite := isWrite && !rt.Fleet
	if isOperatorWrite || rt.Command || c.destructive {
		c.scopes = &strict.Scopes{Path: rt.Path, Params: c.params, Body: rt.Body}
	}
	return c
}

// checkScopes checks how a request's body names a scope. It precedes the route's schema, which may reject the same
// field without saying how to spell it.
func (c inputChecks) checkScopes(body []byte) error {
	if c.scopes == nil {
		return nil
	}
	return c.scopes.CheckBody(body)
}

// checkBody checks a request's body, in addition to the route's schema.
func (c inputChecks) checkBody(body []byte) error {
	if c.writes {
		if err := strict.CheckBodyLimits(body, c.route.Body); err != nil {
			return err
		}
	}
	if c.destructive {
		return strict.CheckBody(body, c.route.Body)
	}
	return nil
}

// checkQuery checks a request's query parameters.
func (c inputChecks) checkQuery(rawQuery string) error {
	if c.scopes != nil {
		if err := c.scopes.CheckQuery(rawQuery); err != nil {
			return err
		}
	}
	switch {
	case c.destructive:
		return strict.CheckQuery(rawQuery, c.params, c.route.Body)
	case c.writes:
		return strict.CheckQueryLimits(rawQuery, c.route.Body)
	}
	return nil
}

// checkingQuery wraps the route's handler with checkQuery.
func (c inputChecks) checkingQuery(handle rest.Handler) rest.Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		if err := c.checkQuery(r.URL.RawQuery); err != nil {
			return err
		}
		return handle(w, r)
	}
}

// checkingBody wraps the handler of a route that takes no body. It finds the parameters that were put there by mistake.
func (s *Server) checkingBody(c inputChecks) rest.Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		if r.ContentLength == 0 {
			return c.route.Handle(w, r)
		}
		err := s.WithBody(w, r, func(body []byte) error {
			if err := c.checkScopes(body); err != nil {
				return err
			}
			return c.checkBody(body)
		})
		if err != nil {
			return err
		}
		return c.route.Handle(w, r)
	}
}
