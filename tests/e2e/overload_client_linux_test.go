package e2e

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

// The outcomes of a request, besides the error codes.
const (
	outcomeOK     = "ok"
	outcomeClosed = "connection closed"
)

// floodClient sends POST requests to replicas. It writes prepared bodies straight to its connections, because
// net/http's client would take much of the CPU time that the replicas need.
type floodClient struct {
	replicas []*Replica
	security *security
	path     string
	// body returns the parts of the n-th request's body.
	body func(n int64) [][]byte

	sent     atomic.Int64
	requests sync.WaitGroup
	// dials limits the connections that are being opened. Thousands of handshakes would keep the mock engines, which
	// run in this process too, from answering.
	dials chan struct{}

	mu       sync.Mutex
	idle     map[*Replica][]*floodConn
	outcomes map[string]int
	lastOK   int64 // the number of the latest request that has succeeded
}

// maxDials is the capacity of floodClient.dials.
const maxDials = 16

type floodConn struct {
	net.Conn
	responses *bufio.Reader
}

// closedLoop has each of several clients send one request after another until ctx ends, and returns the rate of
// successes.
func (f *floodClient) closedLoop(ctx context.Context, clients int) (rate float64) {
	var running sync.WaitGroup
	var succeeded atomic.Int64
	began := time.Now()
	for range clients {
		running.Go(func() {
			for ctx.Err() == nil {
				if f.sendNext() == outcomeOK {
					succeeded.Add(1)
				}
			}
		})
	}
	running.Wait()
	return float64(succeeded.Load()) / time.Since(began).Seconds()
}

// openLoop sends requests at a fixed rate until ctx ends, without waiting for the responses. It skips those that would
// exceed maxOpen.
func (f *floodClient) openLoop(ctx context.Context, rate float64, maxOpen int) {
	open := make(chan struct{}, maxOpen)
	began := time.Now()
	for sent := 0.0; tick(ctx, 2*time.Millisecond); {
		for ; sent < rate*time.Since(began).Seconds(); sent++ {
			select {
			case open <- struct{}{}:
				f.requests.Go(func() {
					f.sendNext()
					<-open
				})
			default:
			}
		}
	}
}

// takeOutcomes returns how the requests have ended since the previous call.
func (f *floodClient) takeOutcomes() map[string]int {
	f.mu.Lock()
	defer f.mu.Unlock()
	outcomes := maps.Clone(f.outcomes)
	clear(f.outcomes)
	return outcomes
}

func (f *floodClient) sendNext() (outcome string) {
	n := f.sent.Add(1)
	outcome = f.send(f.replicas[n%int64(len(f.replicas))], n)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.outcomes[outcome]++
	if outcome == outcomeOK {
		f.lastOK = n
	}
	return outcome
}

// repeatLastSuccess repeats the latest successful request, if possible at another replica.
func (f *floodClient) repeatLastSuccess() (outcome string) {
	f.mu.Lock()
	n := f.lastOK
	f.mu.Unlock()
	return f.send(f.replicas[(n+1)%int64(len(f.replicas))], n)
}

func (f *floodClient) send(r *Replica, n int64) (outcome string) {
	conn, err := f.connect(r)
	if err != nil {
		return outcomeClosed
	}
	_ = conn.SetDeadline(time.Now().Add(2 * time.Minute))
	parts := f.body(n)
	size := 0
	for _, part := range parts {
		size += len(part)
	}
	const format = "POST %s HTTP/1.1\r\nHost: %s\r\nAuthorization: Bearer admin\r\nContent-Length: %d\r\n\r\n"
	head := fmt.Appendf(nil, format, f.path, r.Host, size)
	request := append(net.Buffers{head}, parts...)
	_, _ = request.WriteTo(conn.Conn) // The read fails too.
	response, err := http.ReadResponse(conn.responses, nil)
	var body []byte
	if err == nil {
		body, err = io.ReadAll(response.Body)
	}
	if err != nil {
		conn.Close()
		return outcomeClosed
	}
	if response.Close {
		conn.Close()
	} else {
		f.keep(r, conn)
	}
	if response.StatusCode == http.StatusOK {
		return outcomeOK
	}
	var problem struct{ Code string }
	if json.Unmarshal(body, &problem) != nil || problem.Code == "" {
		return response.Status
	}
	return problem.Code
}

// connect returns an idle connection, or else a new one.
func (f *floodClient) connect(r *Replica) (*floodConn, error) {
	if conn := f.takeIdle(r); conn != nil {
		return conn, nil
	}
	f.dials <- struct{}{}
	defer func() { <-f.dials }()
	if conn := f.takeIdle(r); conn != nil {
		return conn, nil
	}
	conn, err := f.dial(r)
	if err != nil {
		return nil, err
	}
	return &floodConn{Conn: conn, responses: bufio.NewReader(conn)}, nil
}

func (f *floodClient) takeIdle(r *Replica) *floodConn {
	f.mu.Lock()
	defer f.mu.Unlock()
	idle := f.idle[r]
	if len(idle) == 0 {
		return nil
	}
	f.idle[r] = idle[:len(idle)-1]
	return idle[len(idle)-1]
}

func (f *floodClient) dial(r *Replica) (net.Conn, error) {
	dialer := &net.Dialer{Timeout: readyTimeout}
	if f.security == nil {
		return dialer.Dial("tcp", r.address(r.Ports.REST))
	}
	return tls.DialWithDialer(dialer, "tcp", r.address(r.Ports.REST), &tls.Config{
		RootCAs: f.security.tls.RootCAs, ServerName: r.Host, DynamicRecordSizingDisabled: true,
	})
}

// keep pools a connection. Like an HTTP library, it limits the idle ones.
func (f *floodClient) keep(r *Replica, conn *floodConn) {
	const maxIdle = 512
	f.mu.Lock()
	defer f.mu.Unlock()
	f.idle[r] = append(f.idle[r], conn)
	if idle := f.idle[r]; len(idle) > maxIdle {
		idle[0].Close()
		f.idle[r] = idle[1:]
	}
}

// close waits for all responses, and closes the connections.
func (f *floodClient) close() {
	f.requests.Wait()
	for _, idle := range f.idle {
		for _, conn := range idle {
			conn.Close()
		}
	}
}
