package ingest

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
)

// maxRequestBytes limits a frame on a ROUTER socket. The largest request is a peer lookup with 116,000 hashes, which is
// a prompt of 30 million tokens.
const maxRequestBytes = 1 << 20

// bytesPerSlot is the request size that one slot of router.slots covers. A large request takes several slots, because
// its contents stay in memory until its response is sent.
const bytesPerSlot = 512

// router owns one ROUTER socket. A request is [delimiter][payload]; the content of the delimiter and any frames after
// the payload are ignored. The response is [empty][payload], which suits both REQ and DEALER.
//
// LMCache's workers match responses to requests by order alone, so each connection gets its responses in request order.
// Connections do not block each other (I3). Every request gets exactly one response (I4).
type router struct {
	s      *Server
	sock   *zmtp.Socket
	send   func(peer string, parts ...[]byte) error // sock.Send
	name   string
	counts *SocketStats // in s.stats
	handle handler

	slots      chan struct{} // semaphore with one element per pending request, more for a large one
	responders sync.WaitGroup

	mu   sync.Mutex
	last map[string]chan struct{} // connection -> closed when its latest request has its response
}

// connection identifies a worker's connection to a router.
type connection struct {
	sock *zmtp.Socket
	peer string
}

// responds reports whether the process at the other end is still running.
func (c connection) responds() bool { return c.sock != nil && c.sock.Responds(c.peer) }

// handler starts to process a request, and returns the function that produces the response. It must not block.
type handler func(m lmcache.Message, from origin) responder

// responder produces the response to a request. It runs on its own goroutine and may block, but must return soon after
// ctx ends.
type responder func(ctx context.Context) lmcache.Message

// respondWith returns a responder for a response that is already known.
func respondWith(m lmcache.Message) responder {
	return func(context.Context) lmcache.Message { return m }
}

func (s *Server) newRouter(name string, counts *SocketStats, handle handler) *router {
	return &router{s: s, name: name, counts: counts, handle: handle, slots: make(chan struct{}, s.opts.MaxPending),
		last: make(map[string]chan struct{})}
}

// run serves the socket until sock.Stop is called and every request has its response, because a worker whose
// registration gets no response never sends again. It blocks while the socket is idle, and while too many requests are
// pending. Server.Serve owns the goroutine.
func (r *router) run(ctx context.Context) {
	for m := range r.sock.Messages() {
		more := len(r.sock.Messages()) > 0
		r.s.stats.count(func(*Stats) { r.counts.Pending = more })
		r.handleRequest(ctx, m)
	}
	r.responders.Wait()
	r.sock.Close() // Queued responses are still sent.
}

var errLayout = errors.New("one frame, want an empty delimiter and the payload: " +
	"a DEALER must send the delimiter itself")

// handleRequest dispatches one request, and starts the goroutine that sends its response.
func (r *router) handleRequest(ctx context.Context, m zmtp.Message) {
	from := origin{address: m.From, local: m.To, socket: r.name, connection: connection{r.sock, m.Peer}}
	if len(m.Parts) < 2 {
		r.s.stats.count(func(*Stats) { r.counts.Messages++ })
		r.s.rejectBadFrame(reasonLayout, from, errLayout)
		return
	}
	size := min(cap(r.slots), 1+len(m.Parts[1])/bytesPerSlot)
	for range size {
		r.slots <- struct{}{}
	}
	respond := r.dispatch(m.Parts[1], from)
	peer := m.Peer // The frame is not retained.
	// Count the request after dispatching it, when it is already queued or rejected.
	r.s.stats.count(func(*Stats) {
		r.counts.Messages++
		r.counts.Active++
	})

	done := make(chan struct{})
	r.mu.Lock()
	before := r.last[peer]
	r.last[peer] = done
	r.mu.Unlock()
	r.responders.Go(func() { // ends when the response is sent
		out := lmcache.Append(nil, respond(ctx))
		if before != nil {
			<-before
		}
		if err := r.send(peer, nil, out); err != nil { // The worker is gone, or has 1,000 unread responses.
			r.s.stats.count(func(n *Stats) { n.UndeliveredReplies++ })
		}
		r.mu.Lock()
		if r.last[peer] == done {
			delete(r.last, peer)
		}
		r.mu.Unlock()
		close(done)
		r.s.stats.count(func(*Stats) { r.counts.Active-- })
		for range size {
			<-r.slots
		}
	})
}

// dispatch decodes a request and runs its non-blocking part, so that requests take effect in arrival order.
func (r *router) dispatch(frame []byte, from origin) responder {
	request, err := lmcache.Decode(frame)
	if err != nil {
		r.s.rejectBadFrame(lmcache.ReasonOf(err), from, err)
		return respondWith(&lmcache.ErrorMsg{Error: err.Error()})
	}
	return r.handle(request, from)
}

// handleReplySocket handles a message on the reply socket.
func (s *Server) handleReplySocket(m lmcache.Message, from origin) responder {
	switch m := m.(type) {
	case *lmcache.RegisterMsg:
		return s.register(m, from)
	case *lmcache.HeartbeatMsg:
		return s.handleHeartbeat(m, from)
	case *lmcache.BatchedP2PLookupMsg:
		return s.lookup(m)
	case *lmcache.FullSyncStartMsg:
		return s.syncStart(m, from)
	case *lmcache.FullSyncStatusMsg:
		return s.syncStatus(m)
	}
	s.rejectMessage(m, from)
	return respondWith(&lmcache.ErrorMsg{Error: "Unknown message type: " + m.Type()})
}

// handleHeartbeatSocket handles a message on the heartbeat socket.
func (s *Server) handleHeartbeatSocket(m lmcache.Message, from origin) responder {
	if m, ok := m.(*lmcache.HeartbeatMsg); ok {
		return s.handleHeartbeat(m, from)
	}
	s.rejectMessage(m, from)
	return respondWith(&lmcache.ErrorMsg{Error: "Expected HeartbeatMsg, got " + m.Type()})
}

// outcomeFuture lets a responder wait for the outcomes of its records, with a timeout.
type outcomeFuture struct {
	outcomes chan outcome
	timeout  <-chan time.Time
	stats    *counters
}

func (s *Server) await(limit time.Duration) outcomeFuture {
	return outcomeFuture{make(chan outcome, 2), time.After(limit), s.stats} // a status request has two records
}

func (a outcomeFuture) notify(o outcome) { a.outcomes <- o }

// wait returns the next outcome, or false after the timeout.
func (a outcomeFuture) wait() (outcome, bool) {
	select {
	case o := <-a.outcomes:
		return o, true
	case <-a.timeout:
		a.stats.count(func(n *Stats) { n.LateResponses++ })
		return outcome{}, false
	}
}
