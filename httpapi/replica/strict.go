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
	writes      bool // the route changes something, so it must not ignore a dry run or a TTL
	destructive bool
}

func inputChecksOf(rt Route) inputChecks {
	name := rt.Method + " " + PathVariable.ReplaceAllString(rt.Path, "{}")
	return inputChecks{
		route:       rt,
		writes:      rt.Method != http.MethodGet && rt.Role != access.Read || rt.Path == logLevelPath,
		destructive: slices.Contains(destructiveRoutes, name),
	}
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

// checkingQuery wraps the route's handler with a check of the query parameters.
func (c inputChecks) checkingQuery(handle rest.Handler) rest.Handler {
	// Clients may add these to every request. They affect only how long it waits.
	params := append([]string{"wait"}, ReadParams...)
	for _, key := range c.route.Params {
		name, _, _ := strings.Cut(key, ":")
		params = append(params, name)
	}
	return func(w http.ResponseWriter, r *http.Request) error {
		var err error
		switch {
		case c.destructive:
			err = strict.CheckQuery(r.URL.RawQuery, params, c.route.Body)
		case c.writes:
			err = strict.CheckQueryLimits(r.URL.RawQuery, c.route.Body)
		}
		if err != nil {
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
		if err := s.WithBody(w, r, c.checkBody); err != nil {
			return err
		}
		return c.route.Handle(w, r)
	}
}
