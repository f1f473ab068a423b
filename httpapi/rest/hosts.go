package rest

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strings"
)

// This file defends against DNS rebinding, in which an attacker points the host name of a loaded page at this server.
// The browser then lets the page send any request, and read the response.

// privateDomains do not exist in the public DNS.
var privateDomains = []string{".localhost", ".internal", ".svc", ".cluster.local"}

// hostsFile resolves only the names in /etc/hosts.
var hostsFile = net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
	return nil, errors.ErrUnsupported
}}

// IsTrustedHost reports whether no attacker can choose the address of a host, which may have a port. That holds for IP
// addresses, for names that the public DNS does not resolve, and for the given names.
func IsTrustedHost(ctx context.Context, host string, names []string) bool {
	host = canonicalName((&url.URL{Host: host}).Hostname())
	if _, err := netip.ParseAddr(host); err == nil || !strings.Contains(host, ".") {
		return true
	}
	if slices.ContainsFunc(names, func(name string) bool { return canonicalName(name) == host }) ||
		slices.ContainsFunc(privateDomains, func(domain string) bool { return strings.HasSuffix(host, domain) }) {
		return true
	}
	if own, err := os.Hostname(); err == nil && canonicalName(own) == host {
		return true
	}
	_, err := hostsFile.LookupHost(ctx, host+".") // The dot turns off the search domains.
	return err == nil
}

func canonicalName(host string) string { return strings.ToLower(strings.TrimSuffix(host, ".")) }

// IsFromPlainPage reports whether r may come from a web page that was loaded over plain HTTP. A page can change
// Accept-Language, but can remove neither it nor Origin. It also cannot add Sec-Fetch-Mode, which browsers send only
// with HTTPS or to localhost, and Node.js always.
func IsFromPlainPage(r *http.Request) bool {
	has := func(header string) bool { return len(r.Header.Values(header)) > 0 }
	needsOrigin := r.Method != http.MethodGet && r.Method != http.MethodHead
	return has("Accept-Language") && (has("Origin") || !needsOrigin) && !has("Sec-Fetch-Mode")
}

// IsWriteFromUntrustedPage reports whether r is a browser's write request whose Origin fails IsTrustedHost. Unlike the
// Host header, the Origin passes through every proxy.
func IsWriteFromUntrustedPage(r *http.Request, names []string) bool {
	origin := r.Header.Get("Origin")
	if origin == "" || slices.Contains([]string{http.MethodGet, http.MethodHead, http.MethodOptions}, r.Method) {
		return false
	}
	u, err := url.Parse(origin)
	isOpaque := err != nil || u.Hostname() == "" // such as "null"
	return isOpaque || !IsTrustedHost(r.Context(), u.Host, names)
}
