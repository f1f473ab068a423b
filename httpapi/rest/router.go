package rest

import (
	"encoding/json"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/gorilla/mux"
)

// Endpoint binds HTTP methods and a path to a Handler.
type Endpoint struct {
	Methods []string
	Path    string // a mux pattern
	Handle  Handler
}

// Router registers the endpoints with m and returns the resulting handler. If several endpoints match, the first
// one wins. Other requests get FastAPI's responses: 404, 405 with an Allow header, or a 307 redirect that removes a
// trailing slash.
func (s *Server) Router(m *mux.Router, endpoints []Endpoint) http.Handler {
	m.SkipClean(true) // //lookup is not the same path as /lookup
	var paths []string
	allow := map[string][]string{}
	for _, e := range endpoints {
		addPath(m, e.Path, e.Methods...).Methods(e.Methods...).Handler(s.instrument(e.Path, e.Handle)).
			Name(e.Methods[0] + " " + e.Path)
		if allow[e.Path] == nil {
			paths = append(paths, e.Path)
		}
		allow[e.Path] = append(allow[e.Path], e.Methods...)
	}
	for _, path := range paths { // matched after the routes above
		addPath(m, path).Handler(s.instrument(path, methodNotAllowed(allow[path])))
	}
	m.NotFoundHandler = s.instrument("other", func(w http.ResponseWriter, r *http.Request) error {
		if r.Method == http.MethodOptions && r.URL.Path == "*" { // a load balancer's health check
			return nil
		}
		if to := trimTrailingSlashes(r.URL.Path); to != "" {
			var found mux.RouteMatch
			m.Match(&http.Request{Method: r.Method, URL: &url.URL{Path: to}}, &found)
			if found.Route != nil {
				return redirect(w, r, to)
			}
		}
		hint, _ := json.Marshal(map[string]string{"hint": notFoundHint(r.URL.Path, allow)}) // Strings always encode.
		return &Problem{Code: CodeNotFound, Detail: "Not Found", Plain: true, More: json.RawMessage(hint)}
	})
	return m
}

// notFoundHint returns the field "hint" for an unknown path. methods has the methods of each known path. The hint
// cannot be part of the detail, because clients compare that with "Not Found".
func notFoundHint(path string, methods map[string][]string) string {
	switch path {
	case "/lookup", "/move", "/pin", "/unpin", "/clear", "/compress", "/decompress":
		return "this route is for in-process engines, on port 9000 by default; MP servers have /directory/match and " +
			"/cache/ on this port"
	case "/directory/match", "/directory/lookup":
		return "this route is for MP servers, on port 9300 by default"
	}
	const routes = "GET /openapi.json lists the routes of this port"
	if admin := methods["/admin"+path]; admin != nil {
		return "did you mean " + admin[0] + " /admin" + path + "? " + routes
	}
	return routes
}

// addPath adds a route for a path template and the given methods, or for all methods if there are none. The router
// tries all routes in turn, so the route checks the method and both ends of the path before its regular expression.
func addPath(m *mux.Router, template string, methods ...string) *mux.Route {
	literal := strings.TrimSuffix(template, "/") // The router may ignore a trailing slash.
	prefix, _, _ := strings.Cut(literal, "{")
	suffix := literal[strings.LastIndexByte(literal, '}')+1:]
	mayMatch := func(r *http.Request, _ *mux.RouteMatch) bool {
		if !strings.HasPrefix(r.URL.Path, prefix) {
			return false
		}
		allowsMethod := len(methods) == 0 || slices.Contains(methods, r.Method)
		return allowsMethod && strings.HasSuffix(strings.TrimSuffix(r.URL.Path, "/"), suffix)
	}
	return m.MatcherFunc(mayMatch).Path(template)
}

// methodNotAllowed returns a handler that responds with 405 and lists the allowed methods.
func methodNotAllowed(methods []string) Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		w.Header().Set("Allow", strings.Join(methods, ", "))
		return &Problem{Code: codeMethodNotAllowed, Detail: "Method Not Allowed", Plain: true}
	}
}

// trimTrailingSlashes returns the redirect target for a path with trailing slashes, or "" if there is none. A path
// that starts with two slashes has none, because browsers would treat the target as another host.
func trimTrailingSlashes(path string) string {
	trimmed := strings.TrimRight(path, "/")
	if trimmed == path || trimmed == "" || strings.HasPrefix(trimmed, "//") {
		return ""
	}
	return trimmed
}

// redirect responds with a 307 redirect to path, which preserves the method and the body. The URL is absolute, as
// in LMCache's responses.
func redirect(w http.ResponseWriter, r *http.Request, path string) error {
	to := url.URL{Scheme: "http", Host: r.Host, Path: path, RawQuery: r.URL.RawQuery}
	if r.TLS != nil {
		to.Scheme = "https"
	}
	w.Header().Set("Location", to.String())
	w.WriteHeader(http.StatusTemporaryRedirect)
	return nil
}
