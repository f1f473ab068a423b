package replica

import (
	"crypto/sha256"
	"embed"
	"encoding/base64"
	"html"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
)

// pageFiles are the parts of the web UI that both planes share: the API client, DOM helpers, the action dialog and the
// charts. Each plane adds a script of its own.
//
//go:embed page
var pageFiles embed.FS

// pageFile returns the contents of an embedded file of the web UI, and panics if there is no such file.
func pageFile(name string) string {
	b, err := pageFiles.ReadFile("page/" + name)
	if err != nil {
		panic("bug: " + err.Error())
	}
	return string(b)
}

// Page is the web UI, served at GET /: a single file without external resources, which uses the same
// endpoints as any other client.
type Page struct {
	html                  []byte
	styleHash, scriptHash string // hashes of the inline style and script, for the Content-Security-Policy
}

// NewPage builds the web UI of a plane. planeScript must define the JavaScript constant "plane".
func NewPage(fleet, planeScript, version string) Page {
	style := pageFile("uplot/uPlot.min.css") + "\n" + pageFile("page.css")
	script := "\n\"use strict\";\n"
	for _, name := range []string{
		"uplot/uPlot.iife.min.js", "api.js", "dom.js", "actions.js", "charts.js", "hitrate.js",
	} {
		script += pageFile(name) + "\n"
	}
	script += planeScript + "\n" + pageFile("main.js")
	hash := func(s string) string {
		sum := sha256.Sum256([]byte(s))
		return "'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'"
	}
	fill := strings.NewReplacer("{{version}}", html.EscapeString(version), "{{fleet}}", html.EscapeString(fleet),
		"{{style}}", style, "{{script}}", script)
	return Page{html: []byte(fill.Replace(pageFile("page.html"))), styleHash: hash(style), scriptHash: hash(script)}
}

// PageRoute returns the route of the web UI. A client without an API token also gets the page, so that the page can
// show its sign-in form. The response reveals only the version and the replicas' host names.
func (s *Server) PageRoute(p Page) Route {
	s.page = &p
	return Route{Method: "GET", Path: "/", Summary: "Open the web UI",
		Handle: func(w http.ResponseWriter, _ *http.Request) error {
			s.writePage(w, http.StatusOK)
			return nil
		}}
}

// writePage writes the web UI. Its Content-Security-Policy allows the page's own script and style, requests to this
// replica, and the health checks that the page sends to the other replicas when this one fails.
func (s *Server) writePage(w http.ResponseWriter, status int) {
	hosts := strings.Join(append([]string{"'self'"}, s.replicaHosts()...), " ")
	w.Header().Set("Content-Security-Policy", "default-src 'none'; connect-src "+hosts+"; form-action 'none'; "+
		"frame-ancestors 'none'; base-uri 'none'; style-src "+s.page.styleHash+"; script-src "+s.page.scriptHash)
	w.Header().Set("Referrer-Policy", "no-referrer")
	s.Write(w, status, "text/html; charset=utf-8", s.page.html)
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
