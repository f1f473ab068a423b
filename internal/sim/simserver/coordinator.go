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

// callWait is how long LMCache waits for all answers but those to events.
const callWait = 10 * time.Second

// coordinator is the client of the replicas.
type coordinator struct {
	urls []string
	now  atomic.Uint32 // the place in urls of the one that answered last
	key  string
	http *http.Client
}

func newCoordinator(o Options) *coordinator {
	transport := o.Transport
	if transport == nil {
		network := http.DefaultTransport.(*http.Transport).Clone()
		network.TLSClientConfig = o.TLS.Clone() // the transport modifies its config
		transport = network
	}
	return &coordinator{urls: o.Coordinators, key: o.Key, http: &http.Client{
		Transport: transport,
		// a redirect is an error for LMCache
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
}

func (c *coordinator) close() { c.http.CloseIdleConnections() }

// refusal is an answer with an error status.
type refusal struct {
	status int
	text   string
}

func (r *refusal) Error() string { return fmt.Sprintf("%d %s", r.status, r.text) }

// call sends a request to one replica. If that cannot be reached, it tries the next one, as a
// client does with the addresses of a name.
func (c *coordinator) call(ctx context.Context, method, path string, body []byte) error {
	ctx, cancel := context.WithTimeout(ctx, callWait)
	defer cancel()
	var faults []error
	for range c.urls {
		n := c.now.Load()
		err := c.ask(ctx, method, strings.TrimSuffix(c.urls[n], "/")+path, body)
		var dial *net.OpError
		if !errors.As(err, &dial) || dial.Op != "dial" {
			return err
		}
		faults = append(faults, err)
		c.now.CompareAndSwap(n, (n+1)%uint32(len(c.urls)))
	}
	return errors.Join(faults...)
}

func (c *coordinator) ask(ctx context.Context, method, target string, body []byte) error {
	req, err := http.NewRequestWithContext(ctx, method, target, bytes.NewReader(body))
	if err != nil {
		return err
	}
	if body != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	if c.key != "" {
		req.Header.Set("Authorization", "Bearer "+c.key)
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(io.LimitReader(resp.Body, 64<<10))
	if err != nil {
		return err
	}
	if resp.StatusCode/100 != 2 {
		return &refusal{resp.StatusCode, strings.TrimSpace(string(text))}
	}
	return nil
}
