package relay

import (
	"net/http"
	"sync/atomic"
)

// apiKeyCache holds the API key that the MP server presented last, for requests that the relay must authenticate
// itself. The key is never written to disk.
type apiKeyCache struct{ headers atomic.Pointer[http.Header] }

// apiKeyHeaders are the request headers that can carry an API key.
var apiKeyHeaders = []string{"Authorization", "X-Lmcache-Api-Key"}

// remember caches the API key in a request's headers, if there is one.
func (k *apiKeyCache) remember(from http.Header) {
	key := http.Header{}
	if copyAPIKey(key, from) {
		k.headers.Store(&key)
	}
}

// addTo adds the cached API key, if there is one, to a request's headers.
func (k *apiKeyCache) addTo(to http.Header) {
	if key := k.headers.Load(); key != nil {
		copyAPIKey(to, *key)
	}
}

// copyAPIKey copies the API key headers from src to dst, and reports whether src has any.
func copyAPIKey(dst, src http.Header) (found bool) {
	for _, name := range apiKeyHeaders {
		if values := src.Values(name); len(values) > 0 {
			dst[name] = values
			found = true
		}
	}
	return found
}

// isSentWithoutKey reports whether req is one of the two requests that MP servers send without their API key: peer
// discovery and CacheBlend lookups. The relay adds the key to these requests.
func isSentWithoutKey(req *http.Request) bool {
	route := req.Method + " " + req.URL.Path
	return route == "GET /instances" || route == "POST /directory/blend-lookup"
}
