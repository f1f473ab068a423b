package values

import (
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"strings"
	"unicode"

	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
)

// This file parses hosts, ports and URLs. An address in the wrong form, such as a URL in place of a host, is rejected.
// Each error has the form `"value", want ...`, so that the caller can put "--flag is" in front.

// HostOfURL returns the host name of a URL. It returns "" for an invalid URL, or for a wildcard host such as 0.0.0.0.
func HostOfURL(text string) string {
	if u, err := url.Parse(text); err == nil && !loopback.IsWildcard(u.Hostname()) {
		return u.Hostname()
	}
	return ""
}

// ParseRESTURL parses an HTTP or HTTPS URL, or host:port for HTTP. It returns a base URL without a trailing slash.
func ParseRESTURL(text string) (string, error) {
	fullURL := Unquote(text)
	if !strings.Contains(fullURL, "://") {
		if ip, err := netip.ParseAddr(fullURL); err == nil && ip.Is6() {
			return "", fmt.Errorf("%q, without a port or brackets: want a URL such as http://[%s]:9000", text, ip)
		}
		fullURL = "http://" + fullURL
	}
	u, err := url.Parse(fullURL)
	if err != nil || !isBaseURL(u) {
		return "", fmt.Errorf("%q, want a URL such as http://10.0.0.1:9000", text)
	}
	u.ForceQuery = false
	return strings.TrimRight(u.String(), "/"), nil
}

// isBaseURL reports whether u is an HTTP or HTTPS URL to which the path of a route can be appended.
func isBaseURL(u *url.URL) bool {
	isHTTP := u.Scheme == "http" || u.Scheme == "https"
	hasExtras := u.RawQuery != "" || u.Fragment != "" || u.User != nil
	hasInvisible := strings.ContainsFunc(u.Host+u.Path, func(r rune) bool { return !unicode.IsPrint(r) })
	if !isHTTP || u.Host == "" || hasExtras || hasInvisible {
		return false
	}
	return u.Port() == "" || isPort(u.Port())
}

// ParseListenHost parses the host of a listen address. "*" and "" become 0.0.0.0.
func ParseListenHost(text string) (string, error) {
	if text == "*" || text == "" {
		return "0.0.0.0", nil
	}
	return ParseHost(text)
}

// ParseHost parses a host name or an IP address without a scheme or port. It removes the brackets of an IPv6 address.
func ParseHost(text string) (string, error) {
	host := strings.TrimSuffix(strings.TrimPrefix(text, "["), "]")
	if !isVisibleASCII(text) {
		return "", fmt.Errorf("%+q, want a host name or IP address, without spaces or special characters", text)
	}
	if _, err := netip.ParseAddr(host); err == nil {
		return host, nil
	}
	if !strings.ContainsAny(text, ":/[]@,") {
		return text, nil
	}
	suggestion := "10.0.0.1"
	withoutScheme := text
	if _, after, found := strings.Cut(text, "://"); found {
		withoutScheme = after
	}
	if u, err := url.Parse("//" + withoutScheme); err == nil && u.Hostname() != "" {
		suggestion = u.Hostname()
	}
	return "", fmt.Errorf("%q, want a host name or IP address without scheme or port, such as %s", text, suggestion)
}

// ParseHeartbeatHost parses the host, with an optional port, that the controller advertises to workers for their
// heartbeats. A wildcard host such as 0.0.0.0 becomes "", which means that no host is configured.
//
// The check is strict because a worker keeps the address until its engine restarts, and stops reporting if it cannot
// parse the address.
func ParseHeartbeatHost(text string) (string, error) {
	text = strings.TrimPrefix(text, "tcp://") // LMCache's settings allow this prefix.
	host, _, _ := net.SplitHostPort(text)
	if _, err := ParseHostPort(text); err == nil && !loopback.IsWildcard(host) {
		return text, nil
	}
	host, err := ParseHost(text)
	if loopback.IsWildcard(host) {
		host = ""
	}
	return host, err
}

// ParseHostPort returns text unchanged if it has the form host:port, and an error otherwise.
func ParseHostPort(text string) (string, error) {
	_, port, err := net.SplitHostPort(text)
	if err != nil || !isPort(port) || strings.ContainsAny(text, "/@") || !isVisibleASCII(text) {
		return "", fmt.Errorf("%+q, want host:port, such as 10.0.0.1:9400 or [fd00::1]:9400", text)
	}
	return text, nil
}

// isVisibleASCII rejects what a name picks up when it is copied from a web page, such as a zero-width space.
func isVisibleASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r <= ' ' || r > '~' })
}

// isPort reports whether text is a TCP port number or a service name such as "http". Port 0 is valid.
func isPort(text string) bool {
	_, err := net.LookupPort("tcp", text)
	return err == nil && text != ""
}

// MissingPortHint returns a suffix for a connection error that names the default ports, or "" if addr has a port.
func MissingPortHint(addr string) string {
	if u, err := url.Parse(addr); err != nil || u.Port() != "" {
		return ""
	}
	return "; the address has no port (the default ports are 9000 for kvctrld serve and 9300 for kvctrld coordinator)"
}
