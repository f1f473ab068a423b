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

// This file decides who may ask for what. Without tokens (Options.Access), everybody may ask for
// everything.

var (
	codeNoToken   = rest.Define("unauthorized", rest.KindOf{Status: http.StatusUnauthorized})
	codeForbidden = rest.Define("forbidden", rest.KindOf{Status: http.StatusForbidden})
	codeTooOften  = rest.Define("too_often", rest.KindOf{Status: http.StatusTooManyRequests})
)

// open are the paths that need no token, so that probes and Prometheus need none.
var open = append(slices.Clone(probed), "/metrics")

// need returns the role that a route needs, if the table does not say so itself.
func need(rt Route) access.Role {
	switch {
	case slices.Contains(open, rt.Path):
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

// paced reports whether a route counts towards the limit of changes for each client.
func paced(rt Route) bool { return need(rt) >= access.Operate && !rt.Fleet }

type callerKey struct{}

// callerOf returns who has sent a request. Without tokens, that is an Admin without a name.
func callerOf(r *http.Request) access.Caller {
	if who, ok := r.Context().Value(callerKey{}).(access.Caller); ok {
		return who
	}
	return access.Caller{Role: access.Admin}
}

// guarded returns a handler that passes on what comes from a client with a token, or is for an
// open path. Other sites' pages in somebody's browser change nothing here, token or not.
func (s *Server) guarded(h http.Handler) http.Handler {
	refuse := func(p *rest.Problem) http.Handler {
		return s.Wrap(rest.Asked{Route: "other"}, s.Counts.OfRoute("other"),
			func(w http.ResponseWriter, r *http.Request) error {
				if p.Code == codeNoToken {
					w.Header().Set("WWW-Authenticate", "Bearer")
					if s.page != nil && r.URL.Path == "/" && strings.Contains(r.Header.Get("Accept"), "text/html") {
						s.writePage(w, http.StatusUnauthorized) // which asks for a token
						return nil
					}
				}
				return p
			})
	}
	unknown := refuse(&rest.Problem{Code: codeNoToken, Detail: "Invalid or missing API key", Plain: true})
	abroad := refuse(&rest.Problem{Code: codeForbidden, Detail: "cross-origin write requests are not allowed"})
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if rest.OfAnotherSite(r) {
			abroad.ServeHTTP(w, r)
			return
		}
		if s.opts.Access != nil && !slices.Contains(open, r.URL.Path) {
			who, ok := s.opts.Access.Caller(r.Header)
			if !ok {
				unknown.ServeHTTP(w, r)
				return
			}
			r = r.WithContext(context.WithValue(r.Context(), callerKey{}, who))
		}
		h.ServeHTTP(w, r)
	})
}

// permitted returns a route's handler for clients whose role is enough, and who do not change
// something too often.
func (s *Server) permitted(rt Route) rest.Handler {
	role := need(rt)
	paced := paced(rt)
	return func(w http.ResponseWriter, r *http.Request) error {
		who := callerOf(r)
		if err := enough(who, role); err != nil {
			return err
		}
		// With a token or a certificate, browsers and this replica know each other.
		if role > access.Read && s.opts.Access == nil && r.TLS == nil && rest.UnderAnotherName(r, s.PageNames) {
			return &rest.Problem{Code: codeForbidden, Detail: "without API tokens, the web UI can send write " +
				"requests only from known host names; add this host name to --page-names"}
		}
		if paced {
			if wait := s.opts.Pace.Wait(clientOf(who, r), time.Now()); wait > 0 {
				w.Header().Set("Retry-After", strconv.Itoa(int(math.Ceil(wait.Seconds()))))
				return rest.Problemf(codeTooOften,
					"rate limit exceeded: more than %g write requests per second from one client", s.opts.Pace.Rate)
			}
		}
		return rt.Handle(w, r)
	}
}

func enough(who access.Caller, role access.Role) error {
	if who.Role >= role {
		return nil
	}
	name := "an API key"
	if who.Name != "" {
		name = fmt.Sprintf("the token %q", who.Name)
	}
	return rest.Problemf(codeForbidden, "this request requires the role %s, but %s has the role %s", role, name,
		who.Role)
}

// clientOf returns what a client is counted under: its token's name, or its address.
func clientOf(who access.Caller, r *http.Request) string {
	if who.Name != "" {
		return who.Name
	}
	host, _, err := net.SplitHostPort(r.RemoteAddr)
	if err != nil {
		return r.RemoteAddr
	}
	return host
}

// headerCaller and headerRole tell the leader for whom a replica asks, which has checked it.
const (
	headerCaller = "Kvctrl-Caller"
	headerRole   = "Kvctrl-Role"
)

// sendCaller names the client of a request that is forwarded.
func sendCaller(h http.Header, r *http.Request) {
	who := callerOf(r)
	h.Set(headerCaller, strconv.QuoteToASCII(who.Name))
	h.Set(headerRole, who.Role.String())
}

// permittedByPeer checks the client of a forwarded request once more: replicas of different
// releases may differ in what a route needs. Older ones do not name it.
func permittedByPeer(rt Route, r *http.Request) error {
	role, ok := access.RoleOf(r.Header.Get(headerRole))
	if !ok {
		return nil
	}
	name, _ := strconv.Unquote(r.Header.Get(headerCaller))
	return enough(access.Caller{Name: name, Role: role}, need(rt))
}
