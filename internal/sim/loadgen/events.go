package loadgen

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	zmq "github.com/pebbe/zmq4"
	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Events generates a load of admits and evicts.
type Events struct {
	Credentials // for URLs; workers have none

	Pull, Reply []string // the controller's sockets, host:port, one of each per replica
	URLs        []string // REST addresses of the replicas, which must all show every operation
	IP          string   // this host's address, which the workers register

	Name        string // prefix of the instance names; a number follows
	Workers     int
	Connections int // PUSH sockets that the workers share; no more than there are workers
	Batch       int // operations per message
	Evicts      int // percentage of evicts among the operations
	Capacity    int // chunks that a worker holds before each admit evicts another. 0: no limit
	Holders     int // number of workers that hold the same chunks

	Rate       float64       // operations per second. 0: as many as possible
	Operations uint64        // limit for the total. 0: no limit
	Duration   time.Duration // 0: until all Operations are sent, or Stop is closed
	Stop       <-chan struct{}
	Keep       bool // leave the workers and their chunks registered
	// Taken, if set, is called when everything is applied, while the workers' command port
	// is still open: LMCache's controller keeps trying to connect to it.
	Taken func(*EventStats)
}

// EventStats are the results of Events.Run.
type EventStats struct {
	Operations  uint64        // applied by every replica
	Keys        uint64        // held by the workers at the end
	Registering time.Duration // time to register all workers
	Sending     time.Duration
	Elapsed     time.Duration // from the first operation until every replica showed all of them
}

// Run registers the workers, sends the operations, waits until the controller shows all of
// them, and deregisters the workers.
func (e *Events) Run(ctx context.Context) (*EventStats, error) {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.TLSClientConfig = e.TLS.Clone() // The transport modifies its configuration.
	client := &http.Client{Transport: transport}
	defer client.CloseIdleConnections()
	// Wrong credentials must fail now, while there are no workers to leave behind.
	if _, err := e.countKeys(ctx, client, e.URLs[0]); err != nil {
		return nil, err
	}
	zctx, err := zmq.NewContext()
	if err != nil {
		return nil, err
	}
	defer zctx.Term()
	// The controller opens a connection to each worker's command port. These accept
	// commands and never answer.
	ports, commands, err := commandPorts(zctx, e.Workers)
	if err != nil {
		return nil, err
	}
	defer commands.Close()
	began := time.Now()
	streams, err := e.register(ctx, zctx, ports)
	if err != nil {
		return nil, err
	}
	stats := &EventStats{Registering: time.Since(began)}

	began = time.Now()
	sending, sendCtx := errgroup.WithContext(ctx)
	var sent atomic.Uint64
	senders := make([]*sender, min(e.Connections, e.Workers))
	for i := range senders {
		s := &sender{Events: e, rate: e.Rate / float64(len(senders)), began: began, sent: &sent}
		for w := i; w < len(streams); w += len(senders) {
			s.streams = append(s.streams, streams[w])
		}
		if s.sock, err = zctx.NewSocket(zmq.PUSH); err != nil {
			return nil, err
		}
		defer s.sock.Close()
		if err := s.connect(e.Pull[i%len(e.Pull)]); err != nil {
			return nil, err
		}
		senders[i] = s
	}
	for _, s := range senders {
		sending.Go(func() error { return s.run(sendCtx) }) // until the load's end
	}
	if err := sending.Wait(); err != nil {
		return nil, err
	}
	stats.Sending = time.Since(began)
	stats.Operations = sent.Load()
	for _, s := range streams {
		stats.Keys += s.held()
	}
	for _, url := range e.URLs {
		if err := e.awaitKeyCount(ctx, client, url, stats.Keys); err != nil {
			return nil, err
		}
	}
	stats.Elapsed = time.Since(began)
	if e.Taken != nil {
		e.Taken(stats)
	}
	if e.Keep {
		return stats, nil
	}
	for i, s := range senders {
		for w := i; w < len(streams); w += len(senders) {
			m := &lmcache.DeRegisterMsg{InstanceID: e.instance(w), IP: e.IP, Port: ports[w]}
			if err := s.send(ctx, lmcache.AppendWith(nil, m, lmcache.Options{})); err != nil {
				return nil, err
			}
		}
	}
	return stats, nil
}

func (e *Events) instance(worker int) string { return e.Name + strconv.Itoa(worker) }

// register registers all workers and creates their streams. A worker registers at the
// replica to which it pushes.
func (e *Events) register(ctx context.Context, zctx *zmq.Context, ports []int64) ([]*stream, error) {
	streams := make([]*stream, e.Workers)
	byReplica := make([][]*lmcache.RegisterMsg, len(e.Reply))
	seed := rand.Uint64()
	for w := range streams {
		connection := w % e.Connections
		replica := connection % len(e.Reply)
		byReplica[replica] = append(byReplica[replica],
			&lmcache.RegisterMsg{InstanceID: e.instance(w), IP: e.IP, Port: ports[w]})
		holderGroup := uint64(w / e.Holders) // The workers of one group hold the same chunks.
		streams[w] = &stream{
			instance: e.instance(w),
			row:      uint64(streamKey(seed, holderGroup)),
			evicts:   e.Evicts,
			capacity: uint64(e.Capacity),
		}
	}
	group, ctx := errgroup.WithContext(ctx)
	for i, workers := range byReplica {
		group.Go(func() error { return register(ctx, zctx, e.Reply[i], workers) })
	}
	return streams, group.Wait()
}

// commandPorts returns n ports of one socket. Each worker needs its own: an address belongs
// to one process.
func commandPorts(zctx *zmq.Context, n int) (ports []int64, sock *zmq.Socket, err error) {
	if sock, err = zctx.NewSocket(zmq.ROUTER); err != nil {
		return nil, nil, err
	}
	err = sock.SetLinger(0)
	for err == nil && len(ports) < n {
		if err = sock.Bind("tcp://*:*"); err != nil {
			break
		}
		var endpoint string
		if endpoint, err = sock.GetLastEndpoint(); err == nil {
			var port int64
			endpoint = strings.TrimRight(endpoint, "\x00")
			port, err = strconv.ParseInt(endpoint[strings.LastIndex(endpoint, ":")+1:], 10, 64)
			ports = append(ports, port)
		}
	}
	if err != nil {
		sock.Close()
		return nil, nil, fmt.Errorf("command port %d of %d: %w", len(ports)+1, n, err)
	}
	return ports, sock, nil
}

// sender pushes the streams of its workers in turn over one socket. The order within each
// stream is the same as with a socket of its own.
type sender struct {
	*Events
	sock    *zmq.Socket
	streams []*stream
	rate    float64 // its share of Rate
	began   time.Time
	sent    *atomic.Uint64 // operations sent by all senders
}

// connect connects the socket to a replica. It keeps the send queue short, so that the load ends soon after its time.
func (s *sender) connect(address string) error {
	return errors.Join(
		s.sock.SetSndhwm(8),
		s.sock.SetSndbuf(64<<10),
		s.sock.SetSndtimeo(100*time.Millisecond),
		s.sock.SetLinger(5*time.Second),
		s.sock.Connect("tcp://"+address),
	)
}

func (s *sender) run(ctx context.Context) error {
	m := &lmcache.BatchedKVOperationMsg{Operations: make([]lmcache.KVOp, s.Batch)}
	var message []byte
	for n := 0; ctx.Err() == nil; n++ {
		select {
		case <-s.Stop:
			return nil
		default:
		}
		if s.Duration > 0 && time.Since(s.began) >= s.Duration {
			break
		}
		if s.rate > 0 {
			due := s.began.Add(time.Duration(float64(n*s.Batch) / s.rate * float64(time.Second)))
			if !backoff.Sleep(ctx, time.Until(due)) {
				return ctx.Err()
			}
		}
		if all := s.sent.Add(uint64(s.Batch)); s.Operations > 0 && all > s.Operations {
			s.sent.Add(-uint64(s.Batch)) // This batch would exceed the limit, so it is not sent.
			break
		}
		s.streams[n%len(s.streams)].next(m)
		message = lmcache.AppendWith(message[:0], m, lmcache.Options{SignedKeys: true})
		if err := s.send(ctx, message); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// send waits until the socket's queue has room, however long that takes.
func (s *sender) send(ctx context.Context, message []byte) error {
	for {
		_, err := s.sock.SendBytes(message, 0)
		switch zmq.AsErrno(err) {
		case zmq.Errno(syscall.EAGAIN), zmq.Errno(syscall.EINTR):
			if ctx.Err() != nil {
				return ctx.Err()
			}
		default:
			return err
		}
	}
}
