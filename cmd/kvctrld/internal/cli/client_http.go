package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// This file sends a single HTTP request to a single address. client_routing.go chooses the address.

// maxResponseBytes is the size limit for a response that is read into memory.
const maxResponseBytes = 256 << 20

// restClient sends HTTP requests to the REST API of replicas. It is safe for concurrent use.
type restClient struct {
	http  *http.Client
	token string // API token or API key, sent as a bearer token; "" for none
	// idleTimeout is how long a request may go without transferring data. The timer restarts with every read, so a
	// large backup can take longer than idleTimeout in total.
	idleTimeout time.Duration
	extraGrace  time.Duration // added to probeGrace
}

// restRequest describes one REST request, independently of the replica that receives it.
type restRequest struct {
	plane  replica.Plane // the plane whose port serves the route; anyPlane if both ports serve it
	method string
	path   string // URL path, with the query string
	body   any    // request body, encoded as JSON; nil for none

	// openBody, if set, opens a binary request body that is streamed in place of body. It is called once per attempt.
	openBody func() (io.ReadCloser, error)
	// readResponse, if set, consumes the body of a successful response, which is then not buffered in memory.
	readResponse func(io.Reader) error

	// idempotent allows a retry on another replica after an attempt with an unknown outcome. Without this guard, a
	// stalled replica could later apply a write a second time, or overwrite a newer write.
	idempotent bool
	// isRead lets the request fail over as soon as its replica hangs, without waiting for --timeout.
	isRead bool
}

// anyPlane is the restRequest.plane of a route that both REST ports serve.
const anyPlane replica.Plane = ""

// send sends req to the server at baseURL, without retries, and returns the body of a 2xx response. The body is nil if
// req.readResponse consumed it.
//
// Errors: a *responseError for any other status; errNoResponse if the request may have arrived but no response did.
func (c *restClient) send(ctx context.Context, baseURL string, req restRequest) ([]byte, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	idleTimer := time.AfterFunc(c.idleTimeout, func() { cancel(fmt.Errorf("%w within %s", errTimeout, c.idleTimeout)) })
	defer idleTimer.Stop()
	resetTimerOnRead := func(r io.Reader) io.Reader {
		return io.TeeReader(r, writeNotifier(func() { idleTimer.Reset(c.idleTimeout) }))
	}

	var body io.Reader
	header := http.Header{hitrate.UncountedHeader: {"1"}}
	switch {
	case req.openBody != nil:
		file, err := req.openBody()
		if err != nil {
			return nil, err
		}
		defer file.Close()
		body = resetTimerOnRead(file)
		header.Set("Content-Type", "application/octet-stream")
		header.Set("Expect", "100-continue") // The server can reject the request before the upload starts.
	case req.body != nil:
		encoded, err := json.Marshal(req.body)
		if err != nil {
			return nil, fmt.Errorf("encode request: %w", err)
		}
		body = bytes.NewReader(encoded)
		header.Set("Content-Type", "application/json")
	}
	if c.token != "" {
		header.Set("Authorization", "Bearer "+c.token) // net/http drops this header on a redirect to another host.
	}
	httpReq, err := http.NewRequestWithContext(ctx, req.method, baseURL+req.path, body)
	if err != nil {
		return nil, err
	}
	httpReq.Header = header

	resp, err := c.http.Do(httpReq)
	if err != nil {
		return nil, transportError(ctx, err)
	}
	defer resp.Body.Close()
	succeeded := resp.StatusCode/100 == 2
	if succeeded && req.readResponse != nil {
		err := req.readResponse(resetTimerOnRead(resp.Body))
		if err != nil && !isLocalFileError(err) {
			err = errors.Join(err, context.Cause(ctx))
		}
		return nil, err
	}
	response, err := io.ReadAll(io.LimitReader(resetTimerOnRead(resp.Body), maxResponseBytes))
	if err != nil {
		return nil, transportError(ctx, err)
	}
	if !succeeded {
		return nil, parseErrorResponse(resp.StatusCode, response)
	}
	return response, nil
}

// writeNotifier is an io.Writer that discards the data and calls the function on every write.
type writeNotifier func()

func (notify writeNotifier) Write(p []byte) (int, error) {
	notify()
	return len(p), nil
}

// decodeResponse decodes a JSON response body into a T. If requestErr is not nil, decodeResponse returns that error
// instead, so that it can wrap a request directly: decodeResponse[T](c.get(plane, path)).
func decodeResponse[T any](response []byte, requestErr error) (T, error) {
	var decoded T
	if requestErr != nil {
		return decoded, requestErr
	}
	if err := json.Unmarshal(response, &decoded); err != nil {
		return decoded, fmt.Errorf("unexpected response: %w", err)
	}
	return decoded, nil
}
