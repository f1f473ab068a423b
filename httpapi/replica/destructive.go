package replica

import (
	"net/http"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/internal/strict"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// destructiveRoutes are the routes of both planes that delete data or expose it to eviction, and the preview of one.
// They reject input that other routes ignore; see package strict. The routes that MP servers call by themselves are
// absent, so that a later version of LMCache can add parameters.
var destructiveRoutes = []string{
	"POST /clear", "POST /move",
	"POST /cache/delete", "POST /cache/moves", "POST /cache/purges", "POST /cache/purge-preview",
	"DELETE /cache/pins", "DELETE /cache/pins/{}",
	"PUT /quota/config", "PUT /quota/{}", "DELETE /quota/{}",
	"POST /instances/{}/drain",
	"POST /admin/forget", "POST /admin/chunk-size", "POST /admin/leave", "POST /admin/restore",
}

func isDestructive(rt Route) bool {
	return slices.Contains(destructiveRoutes, rt.Method+" "+PathVariable.ReplaceAllString(rt.Path, "{}"))
}

// checkingQuery wraps the handler of a destructive route with a check of the query parameters.
func checkingQuery(rt Route) rest.Handler {
	// Clients may add these to every request. They affect only how long it waits.
	params := append([]string{"wait"}, ReadParams...)
	for _, key := range rt.Params {
		name, _, _ := strings.Cut(key, ":")
		params = append(params, name)
	}
	return func(w http.ResponseWriter, r *http.Request) error {
		if err := strict.CheckQuery(r.URL.RawQuery, params, rt.Body); err != nil {
			return err
		}
		return rt.Handle(w, r)
	}
}

// checkingBody wraps the handler of a destructive route that takes no body. It finds the parameters that were put there
// by mistake.
func (s *Server) checkingBody(rt Route) rest.Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		return s.WithBody(w, r, func(body []byte) error {
			if err := strict.CheckBody(body, nil); err != nil {
				return err
			}
			return rt.Handle(w, r)
		})
	}
}
