package replica

import (
	"context"
	"fmt"
	"math"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

var (
	codeUnauthorized = rest.Define("unauthorized", rest.ErrorClass{Status: http.StatusUnauthorized})
	codeForbidden    = rest.Define("forbidden", rest.ErrorClass{Status: http.StatusForbidden})
	codeRateLimited  = rest.Define("too_often", rest.ErrorClass{Status: http.StatusTooManyRequests})
)

// publicPaths are the paths that need no API token, for probes and Prometheus.
var publicPaths = append(slices.Clone(probePaths), "/metrics")

// requiredRole returns the role that a client needs for a route. Unless Route.Role is set, GET needs Read, other
// methods below /admin/ need Admin, and all others need Operate.
func requiredRole(rt Route) access.Role {
	switch {
	case slices.Contains(publicPaths, rt.Path):
		return access.Open
	case rt.Role != access.Open:
		return rt.Role
	case rt.Method == http.MethodGet:
		return access.Read
	case strings.HasPrefix(rt.Path, "/admin/"):
		return access.Admin
	}
	return access.Operate
}

// queryRoutes are the routes that the role "query" may use. None of them returns keys, salts or stored token IDs.
var queryRoutes = []string{"POST /query", "POST /directory/match", "POST /lookup", "POST /query_instance",
	"POST /query_worker_info", "POST /tokenize", "GET /instances"}

func isQueryRoute(rt Route) bool { return slices.Contains(queryRoutes, rt.Method+" "+rt.Path) }

// minimumRoleName returns the name of the lowest role that may use a route, as written in the auth file.
func minimumRoleName(rt Route) string {
	if isQueryRoute(rt) {
		return "query"
	}
	return requiredRole(rt).String()
}

// permissionCheck returns a function that reports whether a client may use a route.
func permissionCheck(rt Route) func(access.Caller) bool {
	role := requiredRole(rt)
	forRouters := role == access.Open || isQueryRoute(rt)
	return func(caller access.Caller) bool {
		isBeyondQueries := caller.QueryOnly && !forRouters
		return caller.Role >= role && !isBeyondQueries
	}
}

// isRateLimited reports whether requests to a route count toward the per-client limit on writes.
func isRateLimited(rt Route) bool { return requiredRole(rt) >= access.Operate && !rt.Fleet }

// callerKey is the context key of a request's authenticated access.Caller.
type callerKey struct{}

// callerOf returns the authenticated client of a request. If authentication is disabled, every client is an unnamed
// Admin.
func callerOf(r *http.Request) access.Caller {
	if caller, ok := r.Context().Value(callerKey{}).(access.Caller); ok {
		return caller
	}
	return access.Caller{Role: access.Admin}
}

// authenticate is middleware that rejects cross-origin writes and, if authentication is enabled, requests to
// non-public paths without a valid API token. The client's identity is stored for callerOf.
func (s *Server) authenticate(h http.Handler) http.Handler {
	rejectWith := func(p *rest.Problem) http.Handler {
		return s.Wrap(rest.RequestInfo{Route: "other"}, s.Counters.OfRoute("other"),
			func(w http.ResponseWriter, r *http.Request) error {
				if p.Code == codeUnauthorized {
					w.Header().Set("WWW-Authenticate", "Bearer")
					if s.page != nil && r.URL.Path == "/" && strings.Contains(r.Header.Get("Accept"), "text/html") {
						s.writeSignInPage(w, r)
						return nil
					}
				}
				return p
			})
	}
	rejectUnauthorized := rejectWith(
		&rest.Problem{Code: codeUnauthorized, Detail: "Invalid or missing API key", Plain: true})
	rejectCrossOrigin := rejectWith(
		&rest.Problem{Code: codeForbidden, Detail: "cross-origin write requests are not allowed"})
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if rest.IsCrossOriginWrite(r) {
			rejectCrossOrigin.ServeHTTP(w, r)
			return
		}
		if s.opts.Access != nil && !slices.Contains(publicPaths, r.URL.Path) {
			caller, ok := s.opts.Access.Caller(r.Header)
			if !ok {
				rejectUnauthorized.ServeHTTP(w, r)
				return
			}
			r = r.WithContext(context.WithValue(r.Context(), callerKey{}, caller))
		}
		h.ServeHTTP(w, r)
	})
}

// authorize wraps a route's handler with the role check, the DNS rebinding check and the rate limit.
func (s *Server) authorize(rt Route) rest.Handler {
	role := requiredRole(rt)
	permits := permissionCheck(rt)
	rateLimited := isRateLimited(rt)
	return func(w http.ResponseWriter, r *http.Request) error {
		caller := callerOf(r)
		if !permits(caller) {
			return forbidden(caller, role)
		}
		if err := s.checkHost(r, role); err != nil {
			return err
		}
		if rateLimited {
			if wait := s.opts.Pace.Wait(clientName(caller, r), time.Now()); wait > 0 {
				w.Header().Set("Retry-After", strconv.Itoa(int(math.Ceil(wait.Seconds()))))
				return rest.Problemf(codeRateLimited,
					"rate limit exceeded: more than %g write requests per second from one client", s.opts.Pace.Rate)
			}
		}
		return rt.Handle(w, r)
	}
}

// forbidden returns the 403 error for a caller that lacks the required role.
func forbidden(caller access.Caller, required access.Role) error {
	name := "an API key"
	role := caller.Role.String()
	if caller.QueryOnly {
		role = "query"
	}
	if caller.Name != "" {
		name = fmt.Sprintf("the token %q", caller.Name)
	}
	return rest.Problemf(codeForbidden, "this request requires the role %s, but %s has the role %s", required, name,
		role)
}

// clientName identifies a client for rate limits and logs, by its token's name or else its IP address.
func clientName(caller access.Caller, r *http.Request) string {
	if caller.Name != "" {
		return caller.Name
	}
	host, _, err := net.SplitHostPort(r.RemoteAddr)
	if err != nil {
		return r.RemoteAddr
	}
	return host
}

// headerCaller and headerRole carry the name and role of a forwarded request's authenticated client.
const (
	headerCaller = "Kvctrl-Caller"
	headerRole   = "Kvctrl-Role"
)

// setCallerHeaders adds the name and role of r's client to the headers of a forwarded request.
func setCallerHeaders(h http.Header, r *http.Request) {
	caller := callerOf(r)
	h.Set(headerCaller, strconv.QuoteToASCII(caller.Name))
	h.Set(headerRole, caller.Role.String())
}

// authorizeForwarded repeats the role check for a forwarded request, because the forwarding replica may run a
// release with different rules. It leaves a role that this release does not know to that replica.
func authorizeForwarded(rt Route, r *http.Request) error {
	role, ok := access.RoleOf(r.Header.Get(headerRole))
	if !ok || role >= requiredRole(rt) {
		return nil
	}
	name, _ := strconv.Unquote(r.Header.Get(headerCaller))
	return forbidden(access.Caller{Name: name, Role: role}, requiredRole(rt))
}
