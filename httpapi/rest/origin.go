package rest

import (
	"mime"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"
)

// sameOrigin detects cross-origin browser requests from their Sec-Fetch-Site and Origin headers.
var sameOrigin = http.NewCrossOriginProtection()

// IsCrossOriginWrite reports whether r may be a cross-site request forgery: a cross-origin POST that is not JSON.
// Browsers send JSON and other methods across origins only after a CORS preflight, which this server never
// approves. Such requests therefore come from a program, or from the web UI behind a proxy that rewrites Host.
func IsCrossOriginWrite(r *http.Request) bool {
	if r.Method != http.MethodPost || sameOrigin.Check(r) == nil {
		return false
	}
	media, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
	return media != "application/json"
}

// IsWriteFromUntrustedHost reports whether r is a browser's write request that may be the result of DNS rebinding,
// in which an attacker points the host name of a loaded page at this server. An Origin is trusted if its host is an
// IP address, has no dot, or is in trustedHosts. Requests without an Origin do not come from a browser, and are
// trusted too.
func IsWriteFromUntrustedHost(r *http.Request, trustedHosts []string) bool {
	origin := r.Header.Get("Origin")
	if origin == "" || slices.Contains([]string{http.MethodGet, http.MethodHead, http.MethodOptions}, r.Method) {
		return false
	}
	u, err := url.Parse(origin)
	if err != nil || u.Hostname() == "" { // The origin is opaque, such as "null".
		return true
	}
	host := strings.TrimSuffix(u.Hostname(), ".")
	if _, err := netip.ParseAddr(host); err == nil || !strings.Contains(host, ".") {
		return false
	}
	isHost := func(name string) bool { return strings.EqualFold(strings.TrimSuffix(name, "."), host) }
	return !slices.ContainsFunc(trustedHosts, isHost)
}
