package simserver

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"time"
)

// callWait is LMCache's timeout for all requests to the coordinator except event reports.
const callWait = 10 * time.Second

// maxResponseBytes is enough for GET /instances of the largest fleet.
const maxResponseBytes = 16 << 20

// coordinator is an HTTP client for the coordinator's replicas.
type coordinator struct {
	urls    []string
	current atomic.Uint32 // index in urls of the replica to try first
	key     string
	http    *http.Client

	retryLost bool
}

func newCoordinator(o Options) *coordinator {
	transport := o.Transport
	if transport == nil {
		network := http.DefaultTransport.(*http.Transport).Clone()
		network.TLSClientConfig = o.TLS.Clone() // the transport modifies its config
		transport = network
	}
	return &coordinator{urls: o.Coordinators, key: o.Key, retryLost: o.RetryLost, http: &http.Client{
		Transport: transport,
		// LMCache treats a redirect as an error.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
}

func (c *coordinator) close() { c.http.CloseIdleConnections() }

// rejection is an answer with an error status.
type rejection struct {
	status int
	text   string
}

func (r *rejection) Error() string { return fmt.Sprintf("%d %s", r.status, r.text) }

// call is fetch without the response body.
func (c *coordinator) call(ctx context.Context, method, path string, body []byte) error {
	_, err := c.fetch(ctx, method, path, body)
	return err
}

// fetch calls fetchWithin with LMCache's default timeout.
func (c *coordinator) fetch(ctx context.Context, method, path string, body []byte) ([]byte, error) {
	return c.fetchWithin(ctx, callWait, method, path, body)
}

// fetchWithin sends a request to one replica and returns the response body. If the replica cannot be reached, it tries
// the next one, as a client does with the addresses of a name.
func (c *coordinator) fetchWithin(
	ctx context.Context, timeout time.Duration, method, path string, body []byte,
) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var errs []error
	for range c.urls {
		n := c.current.Load()
		response, err := c.send(ctx, method, strings.TrimSuffix(c.urls[n], "/")+path, body)
		var dial *net.OpError
		unreachable := errors.As(err, &dial) && dial.Op == "dial"
		responseLost := err != nil && ctx.Err() == nil && !errors.As(err, new(*rejection))
		shouldRetry := unreachable || (responseLost && c.retryLost)
		if !shouldRetry {
			return response, err
		}
		errs = append(errs, err)
		c.current.CompareAndSwap(n, (n+1)%uint32(len(c.urls)))
	}
	return nil, errors.Join(errs...)
}

func (c *coordinator) send(ctx context.Context, method, target string, body []byte) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, target, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	if body != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	if c.key != "" {
		req.Header.Set("Authorization", "Bearer "+c.key)
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	response, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes))
	if err != nil {
		return nil, err
	}
	if resp.StatusCode/100 != 2 {
		return nil, &rejection{resp.StatusCode, strings.TrimSpace(string(response))}
	}
	return response, nil
}
