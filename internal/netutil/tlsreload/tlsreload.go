// Package tlsreload lets a long-running HTTP client follow changes of its TLS configuration, such as a rotated CA.
//
// A tls.Config has no callback for its root CAs, and a hand-written verification would not know the name of a server
// that is addressed by IP. The whole transport is therefore replaced.
package tlsreload

import (
	"crypto/tls"
	"net/http"
	"sync"
)

// Transport is an http.RoundTripper that uses the current TLS configuration for each request.
type Transport struct {
	config func() *tls.Config

	mu      sync.Mutex
	applied *tls.Config
	current *http.Transport
}

// NewTransport returns a transport with the settings of template. It calls config for every request, which must return
// the same pointer for as long as the configuration has not changed.
func NewTransport(template *http.Transport, config func() *tls.Config) *Transport {
	return &Transport{config: config, current: template}
}

// RoundTrip implements http.RoundTripper. Requests that are in flight during a change keep their connections.
func (t *Transport) RoundTrip(req *http.Request) (*http.Response, error) {
	t.mu.Lock()
	if config := t.config(); config != t.applied {
		t.current.CloseIdleConnections()
		t.applied = config
		t.current = t.current.Clone()
		t.current.TLSClientConfig = config.Clone() // net/http modifies it.
	}
	transport := t.current
	t.mu.Unlock()
	return transport.RoundTrip(req)
}

// CloseIdleConnections closes the connections that are not in use.
func (t *Transport) CloseIdleConnections() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.current.CloseIdleConnections()
}
