package replica

import (
	"fmt"
	"net/http"
	"net/netip"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// checkHost rejects a request that may be the result of DNS rebinding, which is possible only without authentication
// and without TLS. role is the one that the route requires.
//
// A replica on loopback checks the Host of all its direct clients. Otherwise, and behind a proxy, it checks only that
// of browsers, because programs reach it under names that it cannot know.
func (s *Server) checkHost(r *http.Request, role access.Role) error {
	if s.opts.Access != nil || r.TLS != nil || role == access.Open {
		return nil
	}
	if role > access.Read && rest.IsWriteFromUntrustedPage(r, s.PageNames) {
		s.logRefusedHost(r, "origin", r.Header.Get("Origin"))
		return &rest.Problem{Code: codeForbidden, Detail: "without API tokens, the web UI can send write " +
			"requests only from known host names; add this host name to --page-names"}
	}
	isChecked := rest.IsFromPlainPage(r) || s.ListensOnLoopback() && isDirectLocalClient(r)
	if isChecked && !rest.IsTrustedHost(r.Context(), r.Host, s.PageNames) {
		s.logRefusedHost(r, "host", r.Host)
		return rest.Problemf(codeForbidden, "this replica has no authentication, and does not know the host name "+
			"in %.300q; use its IP address, or add the name to --page-names", r.Host)
	}
	return nil
}

// logRefusedHost tells the operator, who may never see the response that a router or a proxy gets. The name
// comes from the given header.
func (s *Server) logRefusedHost(r *http.Request, header, name string) {
	name = fmt.Sprintf("%.300s", name)
	s.refusedHostLog.Log(s.Logger.Warn, name, "refused a request with an unknown host name", header, name,
		"client", r.RemoteAddr, "hint", "if the name is yours, add it to --page-names")
}

// acceptsHost reports whether checkHost accepts every request for a host that does not come from a browser.
func (s *Server) acceptsHost(host string) bool {
	return s.opts.Access != nil || s.TLSCert != "" || !s.ListensOnLoopback() ||
		rest.IsTrustedHost(s.Life, host, s.PageNames)
}

// proxyHeaders are the request headers by which a reverse proxy reveals itself.
var proxyHeaders = []string{"Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Real-Ip"}

func hasProxyHeader(r *http.Request) bool {
	return slices.ContainsFunc(proxyHeaders, func(name string) bool { return len(r.Header.Values(name)) > 0 })
}

// isDirectLocalClient reports whether a request comes from a loopback address, and has no proxy's headers.
func isDirectLocalClient(r *http.Request) bool {
	client, err := netip.ParseAddrPort(r.RemoteAddr)
	return err == nil && client.Addr().Unmap().IsLoopback() && !hasProxyHeader(r)
}
