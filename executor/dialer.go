package executor

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/syncutil/warmpool"
	"github.com/kvctrl/kvctrl/internal/telemetry/limits"
)

// Dialer sends requests to workers. LMCache's in-process workers answer on a ZMQ REP
// socket. Its next generation takes commands over HTTP, which can use the same interface.
type Dialer interface {
	// Request sends one request to a worker and waits for the reply until ctx ends.
	//
	// At most once: Request never sends a request twice, and a request that was not sent when
	// Request returns is never sent later.
	//
	// Errors: errUnreachable proves that the worker did not get the request. After any
	// other error it may have.
	//
	// Concurrency: may be called from any number of goroutines.
	Request(ctx context.Context, addr string, request []byte) ([]byte, error)
}

// restartPollInterval is how often a request checks whether its worker has restarted.
const restartPollInterval = 500 * time.Millisecond

var errRestarted = errors.New("the worker has restarted")

// payload is a request that is encoded only when it is sent. With the default dialer, a long one then takes no memory
// while the worker connects or executes it.
type payload struct {
	appendTo func([]byte) []byte
	size     int // of its long parts, in bytes
}

func payloadOf(m lmcache.Message, prompt *lmcache.EncodedTokens, fence lmcache.Fence) (p payload) {
	if prompt != nil {
		p.size = len(prompt.Bytes())
	}
	options := lmcache.Options{Prompt: prompt, Fence: fence}
	p.appendTo = func(dst []byte) []byte { return lmcache.AppendWith(dst, m, options) }
	return p
}

// ask is like Dialer.Request. It returns errRestarted if another process replaces the worker, so that the queue does
// not wait for the old one.
func (e *Executor) ask(ctx context.Context, w process, conn *connection, request payload) (reply []byte, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var watch func()
	watch = func() {
		if now, ok := e.opts.Registry().Worker(w.WorkerRef); ok && processOf(now) != w {
			cancel(errRestarted)
		} else if ctx.Err() == nil {
			time.AfterFunc(restartPollInterval, watch)
		}
	}
	defer time.AfterFunc(restartPollInterval, watch).Stop()

	if e.opts.Dialer != nil {
		reply, err = e.opts.Dialer.Request(ctx, w.addr, request.appendTo(nil))
	} else {
		reply, err = conn.ask(ctx, request)
	}
	if err != nil && !errors.Is(err, errUnreachable) && errors.Is(context.Cause(ctx), errRestarted) {
		return nil, errRestarted
	}
	return reply, err
}

// errUnreachable is returned by Dialer.Request, together with the reason, if there was no
// connection on which to send.
var errUnreachable = errors.New("no connection")

func unreachable(cause error) error { return fmt.Errorf("%w: %w", errUnreachable, cause) }

// isRejected reports whether a connection has failed for another reason than silence, which could hide a hung worker.
func isRejected(err error) bool {
	netErr, ok := errors.AsType[net.Error](err)
	hasTimedOut := ok && netErr.Timeout()
	return errors.Is(err, errUnreachable) && !hasTimedOut
}

// zmqDialer sends requests from a REQ socket to a worker's REP socket. LMCache keeps one socket for a worker's
// lifetime. One lost answer blocks it permanently, and its unsent requests are delivered to whichever process appears
// at the address later. Here, any error closes a socket. It queues nothing without a connection (IMMEDIATE), and drops
// unsent requests when it closes (LINGER 0).
type zmqDialer struct {
	sockets            chan struct{} // a semaphore; see socketLimit
	idle               idleSockets
	reuseTime          time.Duration       // how long a response shows that its worker is alive
	unsent, unsentHuge *semaphore.Weighted // see pace
	requests           warmpool.Pool[[]byte]
}

func newZMQDialer() *zmqDialer {
	return &zmqDialer{sockets: make(chan struct{}, socketLimit()), reuseTime: time.Second,
		unsent: semaphore.NewWeighted(maxUnsent), unsentHuge: semaphore.NewWeighted(maxUnsent)}
}

// isScarce reports whether sockets must be closed as soon as their requests end.
func (d *zmqDialer) isScarce() bool { return len(d.sockets) > cap(d.sockets)/2 }

// tryAcquire takes one of d.sockets if that needs no wait. If they are then scarce, an idle socket gives way.
func (d *zmqDialer) tryAcquire() bool {
	select {
	case d.sockets <- struct{}{}:
	default:
		return false
	}
	if d.isScarce() {
		d.idle.closeOne()
	}
	return true
}

// acquire takes one of d.sockets. Idle sockets have given way long before it has to wait.
func (d *zmqDialer) acquire(ctx context.Context) error {
	if d.tryAcquire() {
		return nil
	}
	select {
	case d.sockets <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%d other requests were in progress until the deadline", cap(d.sockets))
	}
}

func (d *zmqDialer) limitUsage() limits.Usage {
	requests := limits.Group{Effect: "commands and health checks wait for a socket",
		Advice: "restart the engines that hang, or raise the limit on open files"}
	inUse := max(len(d.sockets)-d.idle.len(), 0)
	return requests.Usage("worker_sockets", "requests to workers", int64(inUse), int64(cap(d.sockets)))
}

// Request implements Dialer.
func (d *zmqDialer) Request(ctx context.Context, addr string, request []byte) ([]byte, error) {
	conn := d.connectionTo(addr)
	defer conn.close()
	return conn.ask(ctx, payload{func(dst []byte) []byte { return append(dst, request...) }, len(request)})
}

// libzmq copies each request, and does not report when it has written the copy to the network. A long request therefore
// counts toward maxUnsent until its response arrives. So that hung engines cannot keep that budget, it also stops
// counting once a slow connection would have transmitted it.
const (
	maxUnsent      = 32 << 20
	slowConnection = 10 << 20 // bytes per second
	shortRequest   = 64 << 10 // does not count
	hugeRequest    = 1 << 20  // Larger ones have their own budget, because they hold it for longer.
)

// pace waits until a request of the given size may be sent. The caller must call done.
func (d *zmqDialer) pace(ctx context.Context, size int) (done func(), err error) {
	if size <= shortRequest {
		return func() {}, nil
	}
	budget := d.unsent
	cost := int64(min(size, maxUnsent))
	if size > hugeRequest {
		budget = d.unsentHuge
	}
	if err := budget.Acquire(ctx, cost); err != nil {
		return nil, errors.New("other long commands were being sent until the deadline")
	}
	flushed := time.AfterFunc(time.Duration(size)*time.Second/slowConnection, func() { budget.Release(cost) })
	return func() {
		if flushed.Stop() {
			budget.Release(cost)
		}
	}, nil
}
