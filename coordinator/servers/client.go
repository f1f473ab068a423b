package servers

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/loopback"
)

// Limits of requests to MP servers.
const (
	// DefaultDeadline is the limit for a whole request, as in LMCache.
	DefaultDeadline = 30 * time.Second
	connectWait     = 5 * time.Second
	// idleFor is less than the 5 s after which LMCache's servers close idle connections. A request
	// on one that is just being closed may have been carried out or not.
	idleFor = 4 * time.Second

	maxCalls     = 256      // at the same time
	maxPerServer = 8        // connections
	maxAnswer    = 16 << 20 // a page of a listing has up to 5 000 keys
	maxReason    = 300      // bytes of a server's own words in an error
)

// Client sends requests to MP servers.
type Client struct {
	http  *http.Client
	key   string
	slots chan struct{} // semaphore for requests in flight; nil if the caller holds the slot
	// rejectDeletes is set on a Commander's client, so that its deletes must pass through the gate.
	rejectDeletes bool
	// deadline is the limit for each request of a Commander. Others bring theirs in the context.
	deadline time.Duration
}

// NewClient returns a client that shows an API key, or none if it is empty. over sends the
// requests; nil is the network. Close the client.
func NewClient(key string, over http.RoundTripper) *Client {
	if over == nil {
		over = &http.Transport{
			DialContext:            (&net.Dialer{Timeout: connectWait}).DialContext,
			MaxConnsPerHost:        maxPerServer,
			MaxIdleConnsPerHost:    maxPerServer,
			IdleConnTimeout:        idleFor,
			MaxResponseHeaderBytes: 64 << 10,
			DisableCompression:     true, // an answer that expands would not be bounded
		}
	}
	return &Client{key: key, slots: make(chan struct{}, maxCalls), http: &http.Client{
		Transport: over,
		// A redirect would take the key elsewhere.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
}

// Close closes idle connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

// Failure says what went wrong with a request to an MP server.
type Failure uint8

const (
	Unreachable Failure = iota + 1 // nothing was sent
	NoAnswer                       // it may have done it, or do it yet
	Refused                        // it answered that it did not do it, or not all of it
	BadAnswer                      // it answered what makes no sense
)

// Error is a request that failed.
type Error struct {
	Failure
	Why string
}

func (e *Error) Error() string { return e.Why }

// Refuses reports whether a server has refused a request, with these words among others.
func Refuses(err error, words string) bool {
	var e *Error
	return errors.As(err, &e) && e.Failure == Refused && strings.Contains(e.Why, words)
}

// answer is what a server said, whatever it was.
type answer struct {
	status int
	body   []byte
}

// call sends a request to a server and returns its answer. path may contain escapes.
func (c *Client) call(ctx context.Context, to directory.Server, method, path string, query url.Values,
	body any) (a answer, err error) {
	if c.deadline != 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.deadline)
		defer cancel()
	}
	if loopback.Astray(to.Notes().From, to.IP) {
		return a, &Error{Unreachable, fmt.Sprintf("not sent: it has registered %s from another machine, "+
			"which leads to this one; it needs --coordinator-advertise-ip", to.Address())}
	}
	var content io.Reader = http.NoBody
	if body != nil {
		content = bytes.NewReader(asJSON(body))
	}
	if c.rejectDeletes && method == http.MethodDelete {
		return a, &Error{Unreachable, "bug: a delete request bypassed the gate and was not sent"}
	}
	release, err := c.acquireSlot(ctx)
	if err != nil {
		return a, err
	}
	defer release()
	req, err := http.NewRequestWithContext(ctx, method, "http://server"+path, content)
	if err != nil {
		return a, err
	}
	// The host is not parsed as a part of a URL: whatever a server registered as its IP, it
	// is nothing but that.
	req.URL.Host = to.Address()
	req.Host, req.URL.RawQuery = req.URL.Host, query.Encode()
	if body != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	if c.key != "" {
		req.Header.Set("Authorization", "Bearer "+c.key)
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return a, failed(ctx, err)
	}
	defer resp.Body.Close()
	a.status = resp.StatusCode
	a.body, err = io.ReadAll(io.LimitReader(resp.Body, maxAnswer+1))
	switch {
	case err != nil:
		return a, failed(ctx, err)
	case len(a.body) > maxAnswer:
		return a, &Error{BadAnswer, fmt.Sprintf("its answer has more than %d bytes", maxAnswer)}
	}
	return a, nil
}

// acquireSlot waits until fewer than maxCalls requests are in flight. The caller must call release.
func (c *Client) acquireSlot(ctx context.Context) (release func(), err error) {
	if c.slots == nil {
		return func() {}, nil
	}
	if c.deadline != 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.deadline)
		defer cancel()
	}
	select {
	case c.slots <- struct{}{}:
		return func() { <-c.slots }, nil
	case <-ctx.Done():
		return nil, &Error{Unreachable, fmt.Sprintf("not sent, because %d other requests were in progress", maxCalls)}
	}
}

// failed explains why there is no answer.
func failed(ctx context.Context, err error) error {
	var wrapped *url.Error
	if errors.As(err, &wrapped) {
		err = wrapped.Err // without the URL, which the caller knows
	}
	var dial *net.OpError
	switch {
	case errors.As(err, &dial) && dial.Op == "dial":
		return &Error{Unreachable, fmt.Sprintf("no connection, so nothing was sent: %v", err)}
	case errors.Is(ctx.Err(), context.Canceled):
		return &Error{NoAnswer, "given up before it answered; it may still do it"}
	case errors.Is(err, context.DeadlineExceeded):
		return &Error{NoAnswer, "it did not answer in time; it may still do it"}
	}
	return &Error{NoAnswer, fmt.Sprintf("it did not answer: %v; it may have done it", err)}
}

// ask sends a request that should succeed, and reads the answer.
func (c *Client) ask(ctx context.Context, to directory.Server, method, path string, query url.Values,
	body, into any) (a answer, err error) {
	a, err = c.call(ctx, to, method, path, query, body)
	switch {
	case err != nil:
	case a.status < 200 || a.status > 299:
		err = &Error{Refused, fmt.Sprintf("it answered %d %s: %s", a.status, http.StatusText(a.status), a.words())}
	case json.Unmarshal(a.body, into) != nil:
		err = &Error{BadAnswer, fmt.Sprintf("it answered %d, but not in JSON as expected: %s", a.status, a.words())}
	}
	return a, err
}

// words returns the server's own explanation, or the beginning of its answer.
func (a answer) words() string {
	var said struct{ Detail any }
	text := strings.TrimSpace(string(a.body))
	if json.Unmarshal(a.body, &said) == nil && said.Detail != nil {
		text = fmt.Sprint(said.Detail)
	}
	if len(text) > maxReason {
		text = strings.ToValidUTF8(text[:maxReason], "") + "..."
	}
	if text == "" {
		return "nothing more"
	}
	return text
}
