package agent

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// idleTimeout is how long a request may go without receiving data. Before a replica responds to a scan, it may wait
	// 30 s for the server's status.
	idleTimeout = 45 * time.Second
	// pollTimeout limits a request that is not retried, so that a hanging replica does not hide the agent from a purge.
	pollTimeout = 4 * time.Second
	// maxResponseBytes limits a response that is read into memory.
	maxResponseBytes = 32 << 20
)

// errNotRegistered means that the cluster does not know the server, which has stopped or is about to register again.
var errNotRegistered = errors.New("the MP server is not registered")

// clusterClient sends the requests of one scan to the replicas. Unlike the relay, it never sends a request to two
// replicas at once: both would read their whole index, or begin a repair. It is not safe for concurrent use.
type clusterClient struct {
	transport   http.RoundTripper
	credentials http.Header
	replicas    func() []string
	preferred   int // modulo the number of replicas
}

func (a *Agent) newClusterClient(credentials http.Header) *clusterClient {
	replicas := a.relay.CurrentReplicas
	return &clusterClient{
		transport: a.toReplicas, credentials: credentials, replicas: replicas, preferred: rand.N(len(replicas())),
	}
}

// send tries each replica once, briefly.
func (c *clusterClient) send(ctx context.Context, call diskscan.Call) (body []byte, err error) {
	for range c.replicas() {
		attemptCtx, cancel := context.WithTimeout(ctx, pollTimeout)
		body, err = c.attempt(attemptCtx, call)
		cancel()
		if !isTransient(err) {
			break
		}
	}
	return body, err
}

// sendPatiently retries a call until a replica has accepted or rejected it, or ctx ends. An outage of the cluster is
// not a failure of the scan.
func (c *clusterClient) sendPatiently(ctx context.Context, call diskscan.Call) ([]byte, error) {
	for range backoff.Attempts(ctx, 100*time.Millisecond, 3*time.Second) {
		if body, err := c.attempt(ctx, call); !isTransient(err) {
			return body, err
		}
	}
	return nil, ctx.Err()
}

// attempt sends a call to the preferred replica, and prefers the next one after an error. The next one may also succeed
// where this one has refused, as during an upgrade.
func (c *clusterClient) attempt(ctx context.Context, call diskscan.Call) ([]byte, error) {
	replicas := c.replicas()
	body, err := send(ctx, c.transport, replicas[c.preferred%len(replicas)], c.credentials, call)
	if err != nil {
		c.preferred++
	}
	return body, err
}

// responseError is a response whose status is not 2xx.
type responseError struct {
	status int
	Detail any    `json:"detail"`
	Code   string `json:"code"`
}

func (e *responseError) Error() string {
	if e.Detail == nil {
		return fmt.Sprintf("%d %s", e.status, http.StatusText(e.status))
	}
	return fmt.Sprintf("%d %s: %.300s", e.status, http.StatusText(e.status), fmt.Sprint(e.Detail))
}

func (e *responseError) Is(target error) bool {
	return target == errNotRegistered && e.Code == "unknown_server"
}

// isTransient reports whether another replica, or the same one later, may succeed.
func isTransient(err error) bool {
	if response, ok := errors.AsType[*responseError](err); ok {
		return response.status == http.StatusTooManyRequests || response.status >= http.StatusBadGateway
	}
	return err != nil
}

// send sends one request, and returns the body of a successful response unless call.Read consumes it. It follows no
// redirect, which could lead the API key elsewhere.
func send(
	ctx context.Context, transport http.RoundTripper, baseURL string, credentials http.Header, call diskscan.Call,
) ([]byte, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timer := time.AfterFunc(idleTimeout, func() { cancel(fmt.Errorf("no response within %s", idleTimeout)) })
	defer timer.Stop()

	var content bytes.Buffer
	if call.Body != nil {
		if err := json.NewEncoder(&content).Encode(call.Body); err != nil {
			return nil, err
		}
	}
	req, err := http.NewRequestWithContext(ctx, call.Method, baseURL+call.Path, &content)
	if err != nil {
		return nil, err
	}
	maps.Copy(req.Header, credentials)
	if call.Body != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	body := timedReader{Reader: resp.Body, timer: timer}
	switch {
	case resp.StatusCode/100 != 2:
		rejection := &responseError{status: resp.StatusCode}
		_ = json.NewDecoder(io.LimitReader(body, 64<<10)).Decode(rejection) // A proxy's error page has no details.
		return nil, rejection
	case call.Read != nil:
		return nil, call.Read(body)
	}
	return io.ReadAll(io.LimitReader(body, maxResponseBytes))
}

// timedReader restarts a request's idle timer with each read.
type timedReader struct {
	io.Reader
	timer *time.Timer
}

func (r timedReader) Read(p []byte) (int, error) {
	r.timer.Reset(idleTimeout)
	return r.Reader.Read(p)
}
