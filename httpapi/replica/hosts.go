package replica

import (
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
		return &rest.Problem{Code: codeForbidden, Detail: "without API tokens, the web UI can send write " +
			"requests only from known host names; add this host name to --page-names"}
	}
	isChecked := rest.IsFromPlainPage(r) || s.ListensOnLoopback() && isDirectLocalClient(r)
	if isChecked && !rest.IsTrustedHost(r.Context(), r.Host, s.PageNames) {
		return rest.Problemf(codeForbidden, "this replica has no authentication, and does not know the host name "+
			"in %.300q; use its IP address, or add the name to --page-names", r.Host)
	}
	return nil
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
