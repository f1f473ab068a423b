package servers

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
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
)

// DefaultDeadline is the timeout for one request to an MP server. LMCache uses the same value.
const DefaultDeadline = 30 * time.Second

const (
	dialTimeout = 5 * time.Second
	// idleTimeout is shorter than the 5 s after which LMCache closes an idle connection. The outcome of
	// a request on a connection that is just being closed would be unknown.
	idleTimeout = 4 * time.Second

	maxRequestsInFlight = 256
	maxConnsPerServer   = 8
	maxResponseBytes    = 16 << 20 // enough for a listing page of 5,000 keys
	maxDetailBytes      = 300      // length of a server's own explanation in an error message
)

// Client sends HTTP requests to MP servers. It sends nothing to a server that is unverified after a
// restore.
//
// Concurrency: all methods may be called from any goroutine.
type Client struct {
	http   *http.Client
	apiKey string
	// slots is the semaphore for requests in flight. It is nil if the caller acquires the slot.
	slots chan struct{}
	// deadline is the timeout for each request. If it is 0, only the caller's context limits a request.
	deadline time.Duration
	// rejectDeletes is set on a Commander's client, so that its deletes must pass through the gate.
	rejectDeletes bool
}

// NewClient returns a client that sends the API key, unless it is empty. A nil transport selects the
// network. The caller must close the client.
func NewClient(key string, transport http.RoundTripper) *Client {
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
	return &Client{
		apiKey: key,
		slots:  make(chan struct{}, maxRequestsInFlight),
		http: &http.Client{
			Transport: transport,
			// Following a redirect would send the API key to another host.
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		},
	}
}

// Close closes idle connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

// response is an MP server's HTTP response, with any status.
type response struct {
	status int
	body   []byte
	date   string // the Date header
}

// ask sends a request, requires a 2xx status, and decodes the JSON response body into result.
func (c *Client) ask(ctx context.Context, server directory.Server, method, path string, query url.Values,
	body, result any) (response, error) {
	resp, err := c.roundTrip(ctx, server, method, path, query, body)
	if err != nil {
		return resp, err
	}
	if resp.status < 200 || resp.status > 299 {
		return resp, errorf(Refused, "the server responded with %d %s: %s",
			resp.status, http.StatusText(resp.status), resp.detail())
	}
	if json.Unmarshal(resp.body, result) != nil {
		return resp, errorf(BadAnswer, "the server responded with %d, but not with the expected JSON: %s",
			resp.status, resp.detail())
	}
	return resp, nil
}

// roundTrip sends a request and returns the response. Every request to an MP server passes through it.
// The path must already be escaped. A body that is not nil is sent as JSON.
func (c *Client) roundTrip(ctx context.Context, server directory.Server, method, path string, query url.Values,
	body any) (response, error) {
	if err := c.checkAllowed(server, method); err != nil {
		return response{}, err
	}
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	req, err := c.newRequest(ctx, server, method, path, query, body)
	if err != nil {
		return response{}, err
	}
	release, err := c.acquireSlot(ctx)
	if err != nil {
		return response{}, err
	}
	defer release()

	resp, err := c.http.Do(req)
	if err != nil {
		return response{}, transportError(ctx, err)
	}
	defer resp.Body.Close()
	content, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes+1))
	if err != nil {
		return response{}, transportError(ctx, err)
	}
	if len(content) > maxResponseBytes {
		return response{}, errorf(BadAnswer, "the response exceeds the limit of %d bytes", maxResponseBytes)
	}
	return response{status: resp.StatusCode, body: content, date: resp.Header.Get("Date")}, nil
}

// checkAllowed returns an error if the request must not be sent.
func (c *Client) checkAllowed(server directory.Server, method string) error {
	switch {
	case server.IP == "" && server.HTTPPort == 0: // the zero Server, which a lookup returns after a deregistration
		return errorf(Unreachable, "request not sent: the server is no longer registered")
	case server.Unverified():
		return errorf(Unreachable, "request not sent: the server's registration was restored from a backup, "+
			"and the server has not registered with this cluster since; retry after its next heartbeat")
	case loopback.Astray(server.Notes().From, server.IP):
		return errorf(Unreachable, "request not sent: the server registered the loopback address %s from another "+
			"machine; start it with --coordinator-advertise-ip", server.Address())
	case c.rejectDeletes && method == http.MethodDelete:
		return errorf(Unreachable, "bug: a delete request bypassed the gate and was not sent")
	}
	return nil
}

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

// withDeadline limits ctx to the client's timeout, if it has one.
func (c *Client) withDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if c.deadline == 0 {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.deadline)
}

// acquireSlot waits until fewer than maxRequestsInFlight requests are running. The caller must call release.
func (c *Client) acquireSlot(ctx context.Context) (release func(), err error) {
	if c.slots == nil {
		return func() {}, nil
	}
	select {
	case c.slots <- struct{}{}:
		return func() { <-c.slots }, nil
	case <-ctx.Done():
		return nil, errorf(Unreachable, "request not sent: %d other requests were in flight until the deadline",
			maxRequestsInFlight)
	}
}

// detail returns the server's own explanation, or else the start of the response body.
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

// asJSON encodes a value whose type is known to be encodable.
func asJSON(v any) []byte {
	encoded, err := json.Marshal(v)
	if err != nil {
		panic("bug: cannot encode a value as JSON: " + err.Error())
	}
	return encoded
}
