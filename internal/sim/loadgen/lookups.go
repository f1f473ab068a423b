package loadgen

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// responseGracePeriod is how long a run waits for outstanding responses after its end.
const responseGracePeriod = 5 * time.Second

// Lookups generates a load of lookups.
type Lookups struct {
	Credentials
	URLs        []string // http(s)://host:port of the replicas; the connections are spread over them
	Connections int
	// Rate is the number of lookups per second. Latency is then measured from a lookup's scheduled time, which avoids
	// coordinated omission. With 0, each connection sends its next lookup as soon as it has a response.
	Rate     float64
	Duration time.Duration
}

// LookupStats are the results of Lookups.Run.
type LookupStats struct {
	Latencies  Latencies
	Unanswered uint64 // no response within the grace period; the wait counts as their latency
	Elapsed    time.Duration
}

// Learn looks up every prompt and stores the response, against which Run verifies later responses. It retries for up to
// limit until the response is a hit at instance or, if instance is empty, a miss.
func (l *Lookups) Learn(ctx context.Context, prompts []*Prompt, instance string, limit time.Duration) error {
	return l.learn(ctx, prompts, limit, func(p *Prompt, status int, response []byte) error {
		return p.learn(status, response, instance)
	})
}

func (l *Lookups) learn(ctx context.Context, prompts []*Prompt, limit time.Duration,
	learn func(p *Prompt, status int, response []byte) error) error {
	for _, p := range prompts {
		p.encodeRequest(l.Credentials)
	}
	for _, url := range l.URLs {
		c, err := l.dial(ctx, url, time.Now().Add(limit))
		if err != nil {
			return err
		}
		defer c.conn.Close()
		for _, p := range prompts {
			for {
				status, response, err := c.lookup(p)
				if err != nil {
					return err
				}
				if err = learn(p, status, response); err == nil {
					break
				}
				if status == http.StatusUnauthorized || status == http.StatusForbidden {
					return err
				}
				if time.Now().Add(time.Second).After(c.deadline) {
					return fmt.Errorf("%w (for %s)", err, limit)
				}
				if !backoff.Sleep(ctx, 20*time.Millisecond) {
					return ctx.Err()
				}
			}
		}
	}
	return nil
}

// Run looks up the prompts in turn. Learn must have been called with them first.
func (l *Lookups) Run(ctx context.Context, prompts []*Prompt) (*LookupStats, error) {
	start := time.Now()
	r := &lookupRun{Lookups: l, prompts: prompts, start: start, end: start.Add(l.Duration)}
	stats := make([]LookupStats, l.Connections)
	group, ctx := errgroup.WithContext(ctx)
	for i := range stats {
		group.Go(func() error { // until the end, plus grace at most
			c, err := l.dial(ctx, l.URLs[i%len(l.URLs)], r.end.Add(responseGracePeriod))
			if err != nil {
				return err
			}
			defer c.conn.Close()
			defer context.AfterFunc(ctx, func() { c.conn.Close() })()
			return r.runConnection(c, &stats[i])
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	sum := &LookupStats{Elapsed: time.Since(start)}
	for i := range stats {
		sum.Latencies.Add(&stats[i].Latencies)
		sum.Unanswered += stats[i].Unanswered
	}
	return sum, nil
}

type lookupRun struct {
	*Lookups
	prompts    []*Prompt
	start, end time.Time
	next       atomic.Int64 // the number of the next lookup
}

// runConnection sends lookups at their scheduled times on one connection, until the run ends.
func (r *lookupRun) runConnection(c *connection, f *LookupStats) error {
	timer, err := newTimer()
	if err != nil {
		return err
	}
	defer timer.close()
	for {
		n := r.next.Add(1) - 1
		due := time.Now()
		if r.Rate > 0 {
			due = r.start.Add(time.Duration(float64(n) / r.Rate * float64(time.Second)))
		}
		if n > 0 && !due.Before(r.end) { // Even a run that connects too late measures one lookup.
			return nil
		}
		if err := timer.wait(due); err != nil {
			return err
		}
		p := r.prompts[int(n)%len(r.prompts)]
		status, response, err := c.lookup(p)
		f.Latencies.Record(time.Since(due))
		if errors.Is(err, os.ErrDeadlineExceeded) {
			f.Unanswered++ // The connection's deadline has passed, so all remaining lookups fail too.
			continue
		}
		if err == nil {
			err = p.check(status, response)
		}
		if err != nil {
			return err
		}
	}
}

// connection is a keep-alive connection to a REST port.
type connection struct {
	conn          net.Conn
	authorization string // header line
	responses     responseReader
	deadline      time.Time
}

// dial connects to http://host:port or https://host:port. until is the deadline for all requests.
func (c Credentials) dial(ctx context.Context, url string, until time.Time) (*connection, error) {
	dialer := &net.Dialer{Timeout: 10 * time.Second}
	dial := dialer.DialContext
	scheme, addr, _ := strings.Cut(url, "://")
	if scheme == "https" {
		dial = (&tls.Dialer{NetDialer: dialer, Config: c.TLS}).DialContext
	}
	conn, err := dial(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	if err := conn.SetDeadline(until); err != nil { // only once: it costs a tenth of a lookup
		conn.Close()
		return nil, err
	}
	return &connection{
		conn: conn, authorization: c.authorization(), responses: responseReader{r: conn}, deadline: until,
	}, nil
}

func (c *connection) lookup(p *Prompt) (status int, response []byte, err error) {
	if _, err := c.conn.Write(p.request); err != nil {
		return 0, nil, err
	}
	return c.responses.next()
}
