package simworker

import (
	"context"
	"fmt"
	"sync"
	"syscall"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
)

// maxParts is how many messages LMCache's worker puts into one ZeroMQ message.
const maxParts = 50

// sender owns the PUSH socket. It turns operations into numbered batches, and sends these
// and all other messages in order.
//
// Numbers start at 0 for each location and continue for the life of the sender. As in
// LMCache, they are assigned when a batch is created.
type sender struct {
	instance string
	rank     int64
	batchOps int
	delay    time.Duration
	max      int
	sock     *zmq.Socket

	mu      sync.Mutex
	queue   []queued
	ops     int       // operations in queue
	idle    sync.Cond // on mu: the queue is empty and everything was passed to the socket, or it is closed
	sending bool
	closed  bool
	lose    int // how many of the next messages are not sent
	sent    SentStats
	sample  []pluginwire.SampledChunk

	wake chan struct{} // capacity 1
	next map[string]int64
}

// queued is an element of the send queue: a complete message if message is not nil, and otherwise one operation.
type queued struct {
	location string
	op       lmcache.KVOp
	message  lmcache.Message
}

// SentStats count what a worker has sent on PUSH.
type SentStats struct {
	Messages, Operations, Lost uint64
}

func newSender(o Options, sock *zmq.Socket) *sender {
	s := &sender{instance: o.Instance, rank: o.Rank, batchOps: o.BatchOps, delay: o.BatchDelay, max: o.MaxQueued,
		sock: sock, wake: make(chan struct{}, 1), next: make(map[string]int64)}
	s.idle.L = &s.mu
	return s
}

// operation queues one event. It never blocks.
func (s *sender) operation(location string, kind lmcache.OpKind, key lmcache.Key) {
	s.enqueue(queued{location: location, op: lmcache.KVOp{Kind: kind, Key: key}}, 1)
}

// message adds a message at the end of the queue.
func (s *sender) message(m lmcache.Message) { s.enqueue(queued{message: m}, 0) }

func (s *sender) enqueue(q queued, ops int) {
	s.mu.Lock()
	if !s.closed {
		s.queue = append(s.queue, q)
		s.ops += ops
	}
	kick := len(s.queue) == 1 || s.ops >= s.batchOps || q.message != nil
	s.mu.Unlock()
	if kick {
		s.kick()
	}
}

func (s *sender) kick() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// awaitCapacity blocks until fewer than max operations are queued.
func (s *sender) awaitCapacity() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for s.ops >= s.max && !s.closed {
		s.idle.Wait()
	}
}

// flush waits until everything queued has been passed to the socket, or the sender has
// ended, for at most limit.
func (s *sender) flush(limit time.Duration) bool {
	expired := false
	timer := time.AfterFunc(limit, func() {
		s.mu.Lock()
		expired = true
		s.mu.Unlock()
		s.idle.Broadcast()
	})
	defer timer.Stop()
	s.mu.Lock()
	defer s.mu.Unlock()
	for (len(s.queue) > 0 || s.sending) && !s.closed && !expired {
		s.idle.Wait()
	}
	return len(s.queue) == 0 && !s.sending
}

// run is owned by the Worker and ends with ctx. It blocks on its channels only.
func (s *sender) run(ctx context.Context) error {
	defer s.close()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-s.wake:
		}
		if !s.full() { // wait for more, but only for BatchDelay
			select {
			case <-ctx.Done():
				return nil
			case <-time.After(s.delay):
			}
		}
		for {
			parts, more := s.take()
			if !more {
				break
			}
			if err := s.send(ctx, parts); err != nil {
				return err
			}
		}
	}
}

func (s *sender) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	s.sending = false
	s.idle.Broadcast()
}

// full reports whether the queue should be sent now.
func (s *sender) full() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ops >= s.batchOps
}

// take removes the next messages from the queue and encodes them. Operations of the same
// location share a batch of up to batchOps; a message closes the batches before it. more is
// false if there was nothing to take; messages that are lost on purpose count as taken.
func (s *sender) take() (parts [][]byte, more bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	more = len(s.queue) > 0
	open := make(map[string]*lmcache.BatchedKVOperationMsg)
	var order []*lmcache.BatchedKVOperationMsg
	flush := func() {
		for _, b := range order {
			parts = append(parts, lmcache.AppendWith(nil, b, lmcache.Options{SignedKeys: true}))
			s.sent.Operations += uint64(len(b.Operations))
		}
		clear(open)
		order = order[:0]
	}
	n := 0
	for ; n < len(s.queue) && len(parts)+len(order) < maxParts; n++ {
		q := s.queue[n]
		if q.message != nil {
			flush()
			parts = append(parts, lmcache.AppendWith(nil, q.message, lmcache.Options{SignedKeys: true}))
			continue
		}
		b := open[q.location]
		if b == nil {
			b = &lmcache.BatchedKVOperationMsg{InstanceID: s.instance, WorkerID: s.rank, Location: q.location,
				Sample: s.takeSample()}
			open[q.location] = b
			order = append(order, b)
		}
		q.op.Seq = s.next[q.location]
		s.next[q.location]++
		b.Operations = append(b.Operations, q.op)
		s.ops--
		if len(b.Operations) >= s.batchOps {
			delete(open, q.location)
		}
	}
	flush()
	s.queue = append(s.queue[:0], s.queue[n:]...)
	for s.lose > 0 && len(parts) > 0 {
		parts = parts[1:]
		s.lose--
		s.sent.Lost++
	}
	s.sent.Messages += uint64(len(parts))
	s.sending = more
	s.idle.Broadcast()
	return parts, more
}

// send passes one ZeroMQ message to the socket, whose queue may be full as long as the
// controller is unreachable.
func (s *sender) send(ctx context.Context, parts [][]byte) error {
	for i := 0; i < len(parts); {
		flags := zmq.DONTWAIT
		if i < len(parts)-1 {
			flags |= zmq.SNDMORE
		}
		_, err := s.sock.SendBytes(parts[i], flags)
		switch zmq.AsErrno(err) {
		case 0:
			if err != nil {
				return fmt.Errorf("push: %w", err)
			}
			i++
		case zmq.Errno(syscall.EAGAIN), zmq.Errno(syscall.EINTR):
			select {
			case <-ctx.Done():
				return nil
			case <-time.After(2 * time.Millisecond):
			}
		default:
			return fmt.Errorf("push: %w", err)
		}
	}
	return nil
}

// loseNext makes the next n messages disappear, as a broken connection does.
func (s *sender) loseNext(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lose += n
}

func (s *sender) stats() SentStats {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sent
}
