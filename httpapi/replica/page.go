package replica

import (
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/kvctrl/kvctrl/httpapi/internal/webui"
)

// Page is the web UI, served at GET /: a single file without external resources, which uses the same
// endpoints as any other client.
type Page struct {
	document func() webui.Document // builds the document when it is first requested
}

// NewPage builds the web UI of a plane. fleet names the plane's instances, and planeScript must define the JavaScript
// constant "plane" as the plane's name.
func NewPage(fleet, planeScript, version string) Page {
	return Page{document: sync.OnceValue(func() webui.Document { return webui.New(fleet, planeScript, version) })}
}

// PageRoute returns the route of the web UI. A client without an API token also gets the page, so that the page can
// show its sign-in form. The response reveals only the version and the replicas' host names.
func (s *Server) PageRoute(p Page) Route {
	s.page = &p
	return Route{Method: "GET", Path: "/", Summary: "Open the web UI",
		Handle: func(w http.ResponseWriter, _ *http.Request) error {
			s.writePage(w, http.StatusOK, false)
			return nil
		}}
}

// writeSignInPage writes the web UI for a browser without an API token. Behind a proxy, the status is 200: a 401 would
// make the browser forget its password for the proxy, or make the proxy substitute its own login page.
func (s *Server) writeSignInPage(w http.ResponseWriter, r *http.Request) {
	status := http.StatusUnauthorized
	scheme, _, _ := strings.Cut(r.Header.Get("Authorization"), " ")
	hasForeignScheme := scheme != "" && !strings.EqualFold(scheme, "Bearer")
	if hasProxyHeader(r) || hasForeignScheme {
		status = http.StatusOK
	}
	s.writePage(w, status, true)
}

// writePage writes the web UI. Its Content-Security-Policy allows the page's own script and style, requests to this
// replica, and the health checks that the page sends to the other replicas when this one fails.
func (s *Server) writePage(w http.ResponseWriter, status int, needsToken bool) {
	var page webui.Document
	if s.page.document != nil {
		page = s.page.document()
	}
	hosts := strings.Join(append([]string{"'self'"}, s.replicaHosts()...), " ")
	w.Header().Set("Content-Security-Policy", "default-src 'none'; connect-src "+hosts+"; form-action 'none'; "+
		"frame-ancestors 'none'; base-uri 'none'; style-src "+page.StyleSources+"; script-src "+page.ScriptSources)
	w.Header().Set("Referrer-Policy", "no-referrer")
	w.Header().Set("Cache-Control", "no-store") // The page depends on the request's credentials.
	s.Write(w, status, "text/html; charset=utf-8", page.HTML(needsToken))
}

// safeHostPattern matches host names that can be placed in a Content-Security-Policy without escaping.
var safeHostPattern = regexp.MustCompile(`^[A-Za-z0-9.-]+$`)

// replicaHosts returns a Content-Security-Policy source, host:*, for each replica. Any port is allowed because each
// plane has its own.
func (s *Server) replicaHosts() []string {
	var hosts []string
	for _, n := range s.opts.Node.Status().Nodes {
		if u, err := url.Parse(n.URL); err == nil && safeHostPattern.MatchString(u.Hostname()) {
			hosts = append(hosts, u.Hostname()+":*")
		}
	}
	slices.Sort(hosts)
	return slices.Compact(hosts)
}
