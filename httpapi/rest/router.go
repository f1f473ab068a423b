package rest

import (
	"cmp"
	"context"
	"errors"
	"mime"
	"net/http"
	"net/netip"
	"net/url"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"github.com/gorilla/mux"
)

// Endpoint is a route as the router needs it.
type Endpoint struct {
	Methods []string
	Path    string // a mux pattern
	Handle  Handler
}

// Router returns the handler for all endpoints. For paths and methods that do not exist, it
// answers like FastAPI: 404, 405 with Allow, and 307 to the path without its trailing slash. If
// several endpoints match a path, the first one counts.
func (s *Server) Router(m *mux.Router, all []Endpoint) http.Handler {
	m.SkipClean(true) // //lookup is not the same path as /lookup
	var paths []string
	allow := map[string][]string{}
	for _, e := range all {
		m.Path(e.Path).Methods(e.Methods...).Handler(s.track(e.Path, e.Handle)).Name(e.Methods[0] + " " + e.Path)
		if allow[e.Path] == nil {
			paths = append(paths, e.Path)
		}
		allow[e.Path] = append(allow[e.Path], e.Methods...)
	}
	for _, path := range paths { // matched after the routes above
		m.Path(path).Handler(s.track(path, notAllowed(allow[path])))
	}
	m.NotFoundHandler = s.track("other", func(w http.ResponseWriter, r *http.Request) error {
		if r.Method == http.MethodOptions && r.URL.Path == "*" { // a load balancer asks whether the server answers
			return nil
		}
		if to := withoutSlash(r.URL.Path); to != "" {
			var found mux.RouteMatch
			m.Match(&http.Request{Method: r.Method, URL: &url.URL{Path: to}}, &found)
			if found.Route != nil {
				return redirect(w, r, to)
			}
		}
		return &Problem{Code: CodeNotFound, Detail: "Not Found", Plain: true}
	})
	return m
}

func notAllowed(methods []string) Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		w.Header().Set("Allow", strings.Join(methods, ", "))
		return &Problem{Code: codeMethod, Detail: "Method Not Allowed", Plain: true}
	}
}

// withoutSlash returns a path without its trailing slashes, or "" if it has none. It also
// returns "" if the result begins with two slashes, because browsers would take that for
// another host.
func withoutSlash(path string) string {
	short := strings.TrimRight(path, "/")
	if short == path || short == "" || strings.HasPrefix(short, "//") {
		return ""
	}
	return short
}

// redirect redirects a client to the path without the trailing slash. Status 307 preserves
// method and body; the address is absolute, as in LMCache's answers.
func redirect(w http.ResponseWriter, r *http.Request, path string) error {
	to := url.URL{Scheme: "http", Host: r.Host, Path: path, RawQuery: r.URL.RawQuery}
	if r.TLS != nil {
		to.Scheme = "https"
	}
	w.Header().Set("Location", to.String())
	w.WriteHeader(http.StatusTemporaryRedirect)
	return nil
}

// Handler answers a request. If it returns an error, it has written nothing.
type Handler func(w http.ResponseWriter, r *http.Request) error

// Asked is what a request's context says about the request.
type Asked struct {
	Route string // the route's pattern, never the path that the client sent
	Peer  bool   // the request comes from another replica, through the peer port
}

type askedKey struct{}

func askedOf(r *http.Request) Asked {
	a, _ := r.Context().Value(askedKey{}).(Asked)
	return a
}

// track returns the http.Handler for requests from clients. It counts and times them under
// the route's name.
func (s *Server) track(name string, h Handler) http.Handler {
	return s.Wrap(Asked{Route: name}, s.Counts.OfRoute(name), h)
}

// Wrap returns an http.Handler that sets the common headers, writes errors and catches
// panics.
func (s *Server) Wrap(a Asked, count Done, h Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		began := time.Now()
		rec := &recorder{ResponseWriter: w, timeout: s.WriteTimeout}
		if a.Peer { // the peer port sets the deadlines of its connections
			rec.timeout = 0
		}
		defer func() { count(r.Method, cmp.Or(rec.status, http.StatusOK), time.Since(began)) }()
		r = r.WithContext(context.WithValue(r.Context(), askedKey{}, a))
		w.Header().Set("X-Content-Type-Options", "nosniff")
		s.SetPlace(w.Header())
		if !s.Requests.Enter() {
			s.writeProblem(rec, r, &Problem{Code: CodeStopping, Detail: "this replica is stopping"})
			return
		}
		defer s.Requests.Leave()
		defer s.caught(rec, r)
		if r.ContentLength != 0 { // even if the handler does not read the body, because net/http then does
			s.setReadDeadline(w, time.Now().Add(s.BodyTimeout))
		}
		if err := h(rec, r); err != nil {
			s.writeProblem(rec, r, err)
		}
	})
}

// caught converts a panic of a handler to a 500 answer. It must be deferred directly.
func (s *Server) caught(w *recorder, r *http.Request) {
	p := recover()
	if p == nil {
		return
	}
	if err, ok := p.(error); ok && errors.Is(err, http.ErrAbortHandler) {
		panic(p)
	}
	s.Panicked(askedOf(r).Route, p)
	if w.status == 0 {
		s.writeProblem(w, r,
			&Problem{Code: CodeInternal, Detail: "internal error; see the replica's log for details"})
	}
}

// Panicked counts and logs a panic that was caught.
func (s *Server) Panicked(route string, p any) {
	s.Counts.Panics.Inc()
	s.Logger.Error("panic in a handler", "route", route, "panic", p, "stack", string(debug.Stack()))
}

// recorder records the status of an answer, and limits the time in which the client has to
// receive it. Clients that take longer are disconnected.
type recorder struct {
	http.ResponseWriter
	timeout time.Duration
	status  int // 0: nothing sent yet
}

func (w *recorder) WriteHeader(status int) {
	if w.status == 0 {
		w.status = status
		if w.timeout > 0 {
			// Not every writer has a deadline.
			_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now().Add(w.timeout))
		}
	}
	w.ResponseWriter.WriteHeader(status)
}

func (w *recorder) Write(b []byte) (int, error) {
	if w.status == 0 {
		w.WriteHeader(http.StatusOK)
	}
	return w.ResponseWriter.Write(b)
}

// Unwrap lets http.ResponseController reach the connection.
func (w *recorder) Unwrap() http.ResponseWriter { return w.ResponseWriter }

var sameOrigin = http.NewCrossOriginProtection()

// OfAnotherSite reports whether a page of another site may have sent a request that changes something.
// For JSON, and for methods that HTML forms lack, browsers ask for leave first, which nobody gets
// here: these come from this site's page behind a proxy that changes Host, or from a program.
func OfAnotherSite(r *http.Request) bool {
	if r.Method != http.MethodPost || sameOrigin.Check(r) == nil {
		return false
	}
	media, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
	return media != "application/json"
}

// UnderAnotherName reports whether a page may have sent a request that changes something, and was opened under a
// name that may be a stranger's. He can point his name here after his page was loaded, and then browsers take it for
// this site's own. Nobody can do that with an address, with a name without a dot, or with those that are given.
// Programs send no Origin.
func UnderAnotherName(r *http.Request, names []string) bool {
	origin := r.Header.Get("Origin")
	if origin == "" || slices.Contains([]string{http.MethodGet, http.MethodHead, http.MethodOptions}, r.Method) {
		return false
	}
	u, err := url.Parse(origin)
	if err != nil || u.Hostname() == "" { // "null": the page hides where it is from
		return true
	}
	host := strings.TrimSuffix(u.Hostname(), ".")
	_, err = netip.ParseAddr(host)
	return err != nil && strings.Contains(host, ".") &&
		!slices.ContainsFunc(names,
			func(name string) bool { return strings.EqualFold(strings.TrimSuffix(name, "."), host) })
}
