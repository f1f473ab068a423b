package replica

import (
	"context"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
)

// This file controls access to the Go runtime profiles under /debug/pprof/.

// maxProfileSeconds limits the duration of a CPU profile, an execution trace or a delta profile.
const maxProfileSeconds = 120

// profileRoutes returns the routes of Options.Profiler. They are not part of the OpenAPI document, because their
// format is defined by the Go toolchain.
func (s *Server) profileRoutes() []Route {
	if s.opts.Profiler == nil {
		return nil
	}
	return []Route{
		{Method: "GET", Path: "/debug/pprof", Role: access.Admin, Handle: redirectToProfileIndex},
		{Method: "GET", Path: "/debug/pprof/", Role: access.Admin, Handle: s.serveProfile},
		{Method: "GET", Path: "/debug/pprof/{profile}", Role: access.Admin, Handle: s.serveProfile},
	}
}

// redirectToProfileIndex adds the trailing slash that the relative links of the index page need.
func redirectToProfileIndex(w http.ResponseWriter, _ *http.Request) error {
	w.Header().Set("Location", "pprof/")
	w.WriteHeader(http.StatusTemporaryRedirect)
	return nil
}

// serveProfile checks the client and the duration, and passes the request to Options.Profiler.
func (s *Server) serveProfile(w http.ResponseWriter, r *http.Request) error {
	if s.opts.Access == nil && !isDirectLoopbackRequest(r) {
		return rest.Problemf(codeForbidden, "without authentication, profiles are served only to clients that "+
			"connect directly to localhost or a loopback address; for remote access, set --auth-file and send a "+
			"token with the role admin")
	}
	query := rest.QueryOf(r)
	seconds := query.Within("seconds", 0, 1, maxProfileSeconds)
	if err := query.Err(); err != nil {
		return err
	}

	// A running profile ends early when the server stops, so that it does not delay the shutdown.
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	defer context.AfterFunc(s.Serving, cancel)()
	r = r.Clone(ctx)
	if seconds > 0 {
		// The profiler must see only the validated value. It would read the first of several, and QueryOf the last.
		values := r.URL.Query()
		values.Set("seconds", strconv.FormatInt(seconds, 10))
		r.URL.RawQuery = values.Encode()
	}
	s.opts.Profiler.ServeHTTP(streamWriter{ResponseWriter: w, timeout: s.WriteTimeout}, r)
	return nil
}

// isDirectLoopbackRequest reports whether a request comes from this machine without passing a proxy. The Host header
// must be a loopback name too, which excludes DNS rebinding and proxies that only preserve the client's Host.
func isDirectLoopbackRequest(r *http.Request) bool {
	if !isDirectLocalClient(r) {
		return false
	}
	requestedHost := (&url.URL{Host: r.Host}).Hostname()
	return requestedHost == "" || loopback.Is(requestedHost) // `go tool pprof :9000` sends no host name.
}

// streamWriter applies the write timeout to each write instead of the whole response. An execution trace is streamed
// for its entire duration, which may exceed the timeout.
type streamWriter struct {
	http.ResponseWriter
	timeout time.Duration
}

// Write sets the connection's write deadline to w.timeout from now, and then writes b to the response.
func (w streamWriter) Write(b []byte) (int, error) {
	// The error is ignored because not every writer supports deadlines.
	_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now().Add(w.timeout))
	return w.ResponseWriter.Write(b)
}
