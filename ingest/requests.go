package ingest

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/lmcache"
)

// maxQuestion is the size in bytes of the largest frame on a ROUTER. The largest request is a peer
// lookup: 116 000 hashes, a prompt of 30 million tokens.
const maxQuestion = 1 << 20

// roomBytes of a request take the room of another one: what it says is kept until it is answered.
const roomBytes = 512

// router owns one ROUTER socket. A request is [delimiter][payload]; the content of the
// delimiter and any frames after the payload are ignored. The answer is [empty][payload],
// which suits both REQ and DEALER.
//
// LMCache's workers match answers to requests by order alone. So each connection gets its answers in the
// order of its requests, whichever is ready first. Connections do not wait for each other (I3). Every
// request gets exactly one answer (I4).
type router struct {
	s      *Server
	sock   *zmtp.Socket
	send   func(peer string, parts ...[]byte) error // sock.Send
	name   string
	counts *SocketStats // in s.stats
	handle handler

	room      chan struct{} // has an element for each unanswered request, and more for a large one
	answering sync.WaitGroup

	mu   sync.Mutex
	last map[string]chan struct{} // by connection: closed when its last request is answered
}

// handler does what a request says, and returns what makes its answer. It must not wait.
type handler func(m lmcache.Message, from origin) answer

// answer returns the answer to a request. It has a goroutine of its own and may wait, but not for long
// after ctx has ended.
type answer func(ctx context.Context) lmcache.Message

// atOnce is an answer that is known.
func atOnce(m lmcache.Message) answer { return func(context.Context) lmcache.Message { return m } }

func (s *Server) newRouter(name string, counts *SocketStats, handle handler) *router {
	return &router{s: s, name: name, counts: counts, handle: handle, room: make(chan struct{}, s.opts.MaxPending),
		last: make(map[string]chan struct{})}
}

// run is owned by Server.Serve. It ends after sock.Stop, when every request is answered: a worker whose
// registration is not answered goes silent for good. It blocks while the socket has no requests, and while
// there are too many without an answer.
func (r *router) run(ctx context.Context) {
	for m := range r.sock.Messages() {
		more := len(r.sock.Messages()) > 0
		r.s.stats.count(func(*Stats) { r.counts.Pending = more })
		r.one(ctx, m)
	}
	r.answering.Wait()
	r.sock.Close() // what it was given is still sent
}

var errLayout = errors.New("one frame, want an empty delimiter and the payload: " +
	"a DEALER must send the delimiter itself")

// one handles one request.
func (r *router) one(ctx context.Context, m zmtp.Message) {
	from := origin{m.From, r.name}
	if len(m.Parts) < 2 {
		r.s.stats.count(func(*Stats) { r.counts.Messages++ })
		r.s.bad(reasonLayout, from, errLayout)
		return
	}
	size := min(cap(r.room), 1+len(m.Parts[1])/roomBytes)
	for range size {
		r.room <- struct{}{}
	}
	r.s.stats.count(func(*Stats) {
		r.counts.Messages++
		r.counts.Active++
	})
	said, peer := r.read(m.Parts[1], from), m.Peer // and the frame is not kept

	done := make(chan struct{})
	r.mu.Lock()
	before := r.last[peer]
	r.last[peer] = done
	r.mu.Unlock()
	r.answering.Go(func() { // ends with the answer
		out := lmcache.Append(nil, said(ctx))
		if before != nil {
			<-before
		}
		if err := r.send(peer, nil, out); err != nil { // the worker is gone, or has a thousand answers to read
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
			<-r.room
		}
	})
}

// read does what a request says, as far as that does not have to wait: requests take effect in the order
// in which they arrive.
func (r *router) read(frame []byte, from origin) answer {
	request, err := lmcache.Decode(frame)
	if err != nil {
		r.s.bad(lmcache.ReasonOf(err), from, err)
		return atOnce(&lmcache.ErrorMsg{Error: err.Error()})
	}
	return r.handle(request, from)
}

// reply handles a message on the reply socket.
func (s *Server) reply(m lmcache.Message, from origin) answer {
	switch m := m.(type) {
	case *lmcache.RegisterMsg:
		return s.register(m, from)
	case *lmcache.HeartbeatMsg:
		return s.beat(m, from)
	case *lmcache.BatchedP2PLookupMsg:
		return s.lookup(m)
	case *lmcache.FullSyncStartMsg:
		return s.syncStart(m, from)
	case *lmcache.FullSyncStatusMsg:
		return s.syncStatus(m)
	}
	s.refuse(m, from)
	return atOnce(&lmcache.ErrorMsg{Error: "Unknown message type: " + m.Type()})
}

// heartbeatOnly handles a message on the heartbeat socket.
func (s *Server) heartbeatOnly(m lmcache.Message, from origin) answer {
	if m, ok := m.(*lmcache.HeartbeatMsg); ok {
		return s.beat(m, from)
	}
	s.refuse(m, from)
	return atOnce(&lmcache.ErrorMsg{Error: "Expected HeartbeatMsg, got " + m.Type()})
}

// awaited is the outcome of a record, which an answer waits for until it is late.
type awaited struct {
	told  chan outcome
	late  <-chan time.Time
	stats *counters
}

func (s *Server) await(limit time.Duration) awaited {
	return awaited{make(chan outcome, 2), time.After(limit), s.stats} // a status request has two records
}

func (a awaited) tell(o outcome) { a.told <- o }

// wait returns the next outcome, or false if that takes too long.
func (a awaited) wait() (outcome, bool) {
	select {
	case o := <-a.told:
		return o, true
	case <-a.late:
		a.stats.count(func(n *Stats) { n.LateAnswers++ })
		return outcome{}, false
	}
}
