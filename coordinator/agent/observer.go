package agent

import (
	"bytes"
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
)

// maxRegistrationBytes limits how much of a registration, and of its response, the agent reads.
const maxRegistrationBytes = 1 << 20

// observer follows the MP servers through the requests that the relay forwards for them.
type observer struct {
	agent *Agent
	next  http.RoundTripper
}

// RoundTrip implements http.RoundTripper.
func (o observer) RoundTrip(req *http.Request) (*http.Response, error) {
	subpath, isInstance := strings.CutPrefix(req.URL.Path, "/instances/")
	id, isHeartbeat := strings.CutSuffix(subpath, "/heartbeat")
	switch {
	case req.Method == http.MethodPost && req.URL.Path == "/instances":
		return o.register(req)
	case req.Method == http.MethodPut && isInstance && isHeartbeat:
		return o.heartbeat(req, id)
	case req.Method == http.MethodDelete && isInstance:
		return o.deregister(req, subpath)
	}
	return o.next.RoundTrip(req)
}

func (o observer) register(req *http.Request) (*http.Response, error) {
	var r registration
	req = req.Clone(req.Context())
	req.Body = peekJSON(req.Body, &r)
	resp, err := o.next.RoundTrip(req)
	if err == nil && resp.StatusCode/100 == 2 {
		resp.Body = peekJSON(resp.Body, &r) // The response has the ID, which the cluster may have generated.
		o.agent.registered(r, credentialsOf(req.Header))
	}
	return resp, err
}

func (o observer) heartbeat(req *http.Request, id string) (*http.Response, error) {
	resp, err := o.next.RoundTrip(req)
	status := 0
	if err == nil {
		status = resp.StatusCode
	}
	o.agent.markSeen(id, credentialsOf(req.Header), status)
	return resp, err
}

// deregister ends a server's scans at once if the request has its key, because it stops whatever the response is. Other
// clients need the cluster's consent.
func (o observer) deregister(req *http.Request, id string) (*http.Response, error) {
	o.agent.mu.Lock()
	s := o.agent.servers[id]
	o.agent.mu.Unlock()
	if s == nil || maps.EqualFunc(s.credentials, credentialsOf(req.Header), slices.Equal) {
		o.agent.forget(id)
		return o.next.RoundTrip(req)
	}
	resp, err := o.next.RoundTrip(req)
	if err == nil && resp.StatusCode/100 == 2 {
		o.agent.forget(id)
	}
	return resp, err
}

// peekJSON decodes a body into v if it can, and returns a reader of the whole body.
func peekJSON(body io.ReadCloser, v any) io.ReadCloser {
	if body == nil || body == http.NoBody {
		return body
	}
	var start bytes.Buffer
	_ = json.NewDecoder(io.TeeReader(io.LimitReader(body, maxRegistrationBytes), &start)).Decode(v)
	return struct {
		io.Reader
		io.Closer
	}{io.MultiReader(&start, body), body}
}

// credentialsOf returns the headers that carry an MP server's API key. The key is valid for both the cluster and the
// server's own port.
func credentialsOf(header http.Header) http.Header {
	credentials := http.Header{}
	for _, name := range []string{"Authorization", "X-Lmcache-Api-Key"} {
		if value := header.Get(name); value != "" {
			credentials.Set(name, value)
		}
	}
	return credentials
}
