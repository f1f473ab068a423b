package loadgen

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// grace is how long to wait for answers after the end.
const grace = 5 * time.Second

// Lookups generates a load of lookups.
type Lookups struct {
	Addrs       []string // host:port of REST; the connections are spread over them
	Connections int
	// Rate is the number of lookups per second. Latency is then measured from the time at
	// which a lookup was due, so that waiting behind a slow answer counts. With 0, each
	// connection sends the next lookup as soon as it has an answer.
	Rate     float64
	Duration time.Duration
}

// LookupStats are the results of a load of lookups.
type LookupStats struct {
	Latencies  Latencies
	Unanswered uint64 // without an answer when grace was over. That time counts as their latency
	Elapsed    time.Duration
}

// Learn looks up every prompt once. If the answer does not match what was stored, it
// repeats the lookup until limit. The match is a hit at instance, or no hit at all if
// instance is empty.
func (l *Lookups) Learn(ctx context.Context, prompts []*Prompt, instance string, limit time.Duration) error {
	return l.learn(ctx, prompts, limit, func(p *Prompt, status int, answer []byte) error {
		return p.learn(status, answer, instance)
	})
}

func (l *Lookups) learn(ctx context.Context, prompts []*Prompt, limit time.Duration,
	learn func(p *Prompt, status int, answer []byte) error) error {
	for _, addr := range l.Addrs {
		c, err := dial(ctx, addr, time.Now().Add(limit))
		if err != nil {
			return err
		}
		defer c.conn.Close()
		for _, p := range prompts {
			for {
				status, answer, err := c.ask(p)
				if err != nil {
					return err
				}
				if err = learn(p, status, answer); err == nil {
					break
				}
				if time.Now().Add(time.Second).After(c.until) {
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
	figures := make([]LookupStats, l.Connections)
	group, ctx := errgroup.WithContext(ctx)
	for i := range figures {
		group.Go(func() error { // until the end, plus grace at most
			c, err := dial(ctx, l.Addrs[i%len(l.Addrs)], r.end.Add(grace))
			if err != nil {
				return err
			}
			defer c.conn.Close()
			defer context.AfterFunc(ctx, func() { c.conn.Close() })()
			return r.connection(c, &figures[i])
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	sum := &LookupStats{Elapsed: time.Since(start)}
	for i := range figures {
		sum.Latencies.Add(&figures[i].Latencies)
		sum.Unanswered += figures[i].Unanswered
	}
	return sum, nil
}

type lookupRun struct {
	*Lookups
	prompts    []*Prompt
	start, end time.Time
	next       atomic.Int64 // the number of the next lookup
}

// connection sends each lookup when it is due, until none is due before the end.
func (r *lookupRun) connection(c *connection, f *LookupStats) error {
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
		if !due.Before(r.end) {
			return nil
		}
		if err := timer.wait(due); err != nil {
			return err
		}
		p := r.prompts[int(n)%len(r.prompts)]
		status, answer, err := c.ask(p)
		f.Latencies.Record(time.Since(due))
		if errors.Is(err, os.ErrDeadlineExceeded) {
			f.Unanswered++ // and so is everything that is still due: the connection's time is over
			continue
		}
		if err == nil {
			err = p.check(status, answer)
		}
		if err != nil {
			return err
		}
	}
}

// connection is one to a controller's REST port.
type connection struct {
	conn    net.Conn
	answers answers
	until   time.Time
}

func dial(ctx context.Context, addr string, until time.Time) (*connection, error) {
	conn, err := (&net.Dialer{Timeout: 10 * time.Second}).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	if err := conn.SetDeadline(until); err != nil { // only once: it costs a tenth of a lookup
		conn.Close()
		return nil, err
	}
	return &connection{conn: conn, answers: answers{r: conn}, until: until}, nil
}

func (c *connection) ask(p *Prompt) (status int, answer []byte, err error) {
	if _, err := c.conn.Write(p.request); err != nil {
		return 0, nil, err
	}
	return c.answers.next()
}
