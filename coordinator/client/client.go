package client

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
)

// DefaultDeadline is the timeout for one request to an MP server. LMCache uses the same value.
const DefaultDeadline = 30 * time.Second

const (
	// dialTimeout limits how long the client waits for a TCP connection to an MP server.
	dialTimeout = 5 * time.Second
	// idleTimeout is shorter than the 5 s after which LMCache closes an idle connection. The outcome of
	// a request on a connection that is just being closed would be unknown.
	idleTimeout = 4 * time.Second

	// maxRequestsInFlight limits the concurrent requests of one Client, across all servers.
	maxRequestsInFlight = 256
	// maxConnsPerServer limits the connections, active or idle, to one MP server.
	maxConnsPerServer = 8
	// maxResponseBytes limits a response that is held in memory. It is enough for a listing page of 5,000 keys.
	maxResponseBytes = 16 << 20
	// maxDetailBytes limits how much of a server's response is quoted in an error message.
	maxDetailBytes = 300
)

// Client sends HTTP requests to MP servers, LMCache's multiprocess cache servers. It refuses to contact a server
// whose registration was restored from a backup, until that server has registered again.
//
// Concurrency: all methods may be called from any goroutine.
type Client struct {
	// http performs the requests. It does not follow redirects.
	http *http.Client
	// apiKey is sent as a bearer token with every request, unless it is empty.
	apiKey string
	// slots is the semaphore for requests in flight. It is nil if the caller acquires the slot.
	slots *share.Semaphore
	// deadline is the timeout for each request. If it is 0, only the caller's context limits a request.
	deadline time.Duration
	// rejectDeletes is set on a Commander's client, so that its deletes must pass through the gate.
	rejectDeletes bool
	// statuses serves all readers of GET /status. Copies of the client share it.
	statuses *sampler[statusSource, *serverStatus]
	// prefetches holds the prefetches that still need a poll. Copies of the client share it.
	prefetches *prefetchRecords
	// unsupported holds the servers whose deletes have no outcome. Copies of the client share it.
	unsupported *unsupportedServers
}

// New returns a client that sends key as a bearer token, unless key is empty. If transport is nil, the client
// uses its own connection pool. The caller must close the client.
func New(key string, transport http.RoundTripper) *Client {
	if transport == nil {
		transport = &http.Transport{
			DialContext:            (&net.Dialer{Timeout: dialTimeout}).DialContext,
			MaxConnsPerHost:        maxConnsPerServer,
			MaxIdleConnsPerHost:    maxConnsPerServer,
			IdleConnTimeout:        idleTimeout,
			MaxResponseHeaderBytes: 64 << 10,
			DisableCompression:     true, // The size of a compressed response would not be bounded.
		}
	}
	limits := share.Limits{Of: "requests in flight", Total: maxRequestsInFlight, PerMember: maxConnsPerServer}
	return &Client{
		apiKey:      key,
		slots:       share.NewSemaphore(limits),
		statuses:    newSampler[statusSource, *serverStatus](statusSpacing, maxStatusesInFlight),
		prefetches:  &prefetchRecords{byID: map[prefetchID]prefetchRecord{}},
		unsupported: &unsupportedServers{byID: map[string]unsupportedServer{}},
		http: &http.Client{
			Transport: transport,
			// Following a redirect would send the API key to another host.
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		},
	}
}

// NewForMonitoring returns a client for probes and scrapes. Those are far apart, so it opens a connection for each
// request: an idle one to every server would only use up file descriptors. The caller must limit the number
// of concurrent requests.
func NewForMonitoring(key string) *Client {
	// A server that drops packets must fail as unreachable, before the request itself times out.
	dialer := &net.Dialer{Timeout: dialTimeout - time.Second, KeepAlive: -1}
	c := New(key, &http.Transport{
		DialContext:            dialer.DialContext,
		DisableKeepAlives:      true,
		DisableCompression:     true,
		MaxResponseHeaderBytes: 64 << 10,
	})
	c.slots = nil
	return c
}

// Close closes idle connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

// response is an MP server's HTTP response, with any status.
type response struct {
	// status is the HTTP status code.
	status int
	// body is the entire response body, at most maxResponseBytes long.
	body []byte
	date string // the Date header
}

// requestJSON sends a request and decodes the JSON response body into result. It returns an *Error with Failure
// Rejected if the status is not 2xx, and with BadResponse if the body cannot be decoded. The other parameters and
// errors are those of roundTrip.
func (c *Client) requestJSON(ctx context.Context, server directory.Server, method, path string, query url.Values,
	body, result any) (response, error) {
	resp, err := c.roundTrip(ctx, server, method, path, query, body)
	if err != nil {
		return resp, err
	}
	return resp, resp.decode(result)
}

// decode decodes the body of a successful response into result.
func (r response) decode(result any) error {
	if r.status < 200 || r.status > 299 {
		return errorf(plan.Rejected, "the server responded with %d %s: %s", r.status, http.StatusText(r.status),
			r.detail())
	}
	if json.Unmarshal(r.body, result) != nil {
		return r.notExpectedJSON()
	}
	return nil
}

func (r response) notExpectedJSON() error {
	return errorf(plan.BadResponse, "the server responded with %d, but not with the expected JSON: %s", r.status,
		r.detail())
}

// roundTrip sends a request and returns the response. The path must already be escaped. A body that is not nil is sent
// as JSON.
func (c *Client) roundTrip(ctx context.Context, server directory.Server, method, path string, query url.Values,
	body any) (response, error) {
	return c.stream(ctx, server, method, path, query, body, nil)
}

// stream is like roundTrip, but passes the body of a 200 response to read, unless that is nil. Every request to an MP
// server passes through it.
func (c *Client) stream(ctx context.Context, server directory.Server, method, path string, query url.Values,
	body any, read func(io.Reader) error) (response, error) {
	if err := c.checkAllowed(server, method); err != nil {
		return response{}, err
	}
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	release, err := c.acquireSlot(ctx, server.ID)
	if err != nil {
		return response{}, err
	}
	defer release()
	if prompt, isCompact := body.(CompactPrompt); isCompact {
		body = prompt.body()
	}
	req, err := c.newRequest(ctx, server, method, path, query, body)
	if err != nil {
		return response{}, err
	}

	resp, err := c.http.Do(req)
	if err != nil {
		return response{}, transportError(ctx, err)
	}
	defer resp.Body.Close()
	var content []byte
	if read != nil && resp.StatusCode == http.StatusOK {
		err = read(resp.Body)
	} else {
		content, err = io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes+1))
	}
	if err != nil {
		return response{}, transportError(ctx, err)
	}
	if len(content) > maxResponseBytes {
		return response{}, errorf(plan.BadResponse, "the response exceeds the limit of %d bytes", maxResponseBytes)
	}
	if isGatewayError(resp.StatusCode, content) {
		return response{}, errorf(plan.NoResponse, "no response: a proxy responded with %d %s; the server may have "+
			"executed the request", resp.StatusCode, http.StatusText(resp.StatusCode))
	}
	return response{status: resp.StatusCode, body: content, date: resp.Header.Get("Date")}, nil
}

// checkAllowed returns an *Error with Failure Unreachable if a request must not be sent: the server is no longer
// registered, has not registered since a restore, or registered a loopback address from another machine, or the
// request is a DELETE that bypasses the gate.
func (c *Client) checkAllowed(server directory.Server, method string) error {
	switch {
	case server.IP == "" && server.HTTPPort == 0: // the zero Server, which a lookup returns after a deregistration
		return errorf(plan.Unreachable, "request not sent: the server is no longer registered")
	case server.Unverified():
		return errorf(plan.Unreachable, "request not sent: the server's registration was restored from a backup, "+
			"and the server has not registered with this cluster since; retry after its next heartbeat")
	case loopback.IsRemote(server.Annotations().From, server.IP):
		return errorf(plan.Unreachable, "request not sent: the server registered the loopback address %s from another "+
			"machine; start it with --coordinator-advertise-ip", server.Address())
	case c.rejectDeletes && method == http.MethodDelete:
		return errorf(plan.Unreachable, "bug: a delete request bypassed the gate and was not sent")
	}
	return nil
}

// newRequest builds an HTTP request to a server's registered address, with the API key. path must already be
// escaped. A body that is not nil is encoded as JSON.
func (c *Client) newRequest(ctx context.Context, server directory.Server, method, path string, query url.Values,
	body any) (*http.Request, error) {
	var content io.Reader = http.NoBody
	if body != nil {
		content = bytes.NewReader(asJSON(body))
	}
	req, err := http.NewRequestWithContext(ctx, method, "http://server"+path, content)
	if err != nil {
		return nil, err
	}
	// Set the host after parsing, so that a registered address cannot change the path or the query.
	req.URL.Host = server.Address()
	req.Host = req.URL.Host
	req.URL.RawQuery = query.Encode()
	if body != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	if c.apiKey != "" {
		req.Header.Set("Authorization", "Bearer "+c.apiKey)
	}
	return req, nil
}

// withDeadline returns a child of ctx that expires after the client's request timeout. If the client has no timeout,
// it returns ctx itself and a no-op cancel function.
func (c *Client) withDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if c.deadline == 0 {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.deadline)
}

// acquireSlot reserves a request slot, and waits while the server's share of them is in use. It fails with
// Unreachable if ctx ends first. After success, the caller must call release.
func (c *Client) acquireSlot(ctx context.Context, serverID string) (release func(), err error) {
	if c.slots == nil {
		return func() {}, nil
	}
	target := share.Target{Member: serverID}
	if err := c.slots.Acquire(ctx, target); err != nil {
		return nil, errorf(plan.Unreachable, "request not sent before the deadline: %v", err)
	}
	return func() { c.slots.Release(target) }, nil
}

// detail returns text for an error message: the "detail" field of a JSON body, or else the body itself, truncated to
// maxDetailBytes.
func (r response) detail() string {
	text := strings.TrimSpace(string(r.body))
	var problem struct{ Detail any }
	if json.Unmarshal(r.body, &problem) == nil && problem.Detail != nil {
		text = fmt.Sprint(problem.Detail)
	}
	switch {
	case text == "":
		return "(empty body)"
	case len(text) > maxDetailBytes:
		return strings.ToValidUTF8(text[:maxDetailBytes], "") + "..."
	}
	return text
}

// asJSON returns the JSON encoding of v. It panics if v cannot be encoded, so use it only for types that always can.
func asJSON(v any) []byte {
	encoded, err := json.Marshal(v)
	if err != nil {
		panic("bug: cannot encode a value as JSON: " + err.Error())
	}
	return encoded
}

// isGatewayError reports whether a response comes from a proxy that got none from the server, such as a service mesh's
// sidecar. LMCache uses these statuses too, but always with a JSON object.
func isGatewayError(status int, body []byte) bool {
	return status >= http.StatusBadGateway && status <= http.StatusGatewayTimeout && !isJSONObject(body)
}

func isJSONObject(body []byte) bool { return json.Unmarshal(body, new(struct{})) == nil }
