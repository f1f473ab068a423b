package routing

import (
	"container/heap"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// thinkTime is the shortest time from the first token of a conversation's turn to its next turn.
const thinkTime = time.Second

// schedule decides when the requests of a trace are sent. A client waits for a response before it continues, so a slow
// fleet postpones the next turn of a conversation. Requests that were recorded less than thinkTime apart ran in
// parallel, and do not wait for each other.
type schedule struct {
	requests []trace.Request // those whose recorded time has not come yet
	latest   []turn          // by conversation
	// postponed has the first waiting turn of each conversation, and behind has the others.
	postponed postponedTurns
	behind    map[int32][]*trace.Request
}

// turn is a request that has been served.
type turn struct {
	recorded *trace.Request
	readyAt  time.Duration // when the client can send the next turn
	// The address of the server changes in a rollout.
	server, address uint16
	isWaiting       bool // the conversation has a postponed turn
}

func newSchedule(t *trace.Trace) *schedule {
	return &schedule{
		requests: t.Requests, latest: make([]turn, t.Conversations()), behind: map[int32][]*trace.Request{},
	}
}

// next returns the next request and the time at which it is sent. The caller must call served before it asks again.
func (s *schedule) next() (request *trace.Request, sentAt time.Duration) {
	for len(s.requests) > 0 && (len(s.postponed) == 0 || s.requests[0].Arrival < s.postponed[0].sentAt) {
		request = &s.requests[0]
		s.requests = s.requests[1:]
		if s.latest[request.Session].isWaiting {
			s.behind[request.Session] = append(s.behind[request.Session], request)
		} else if s.earliest(request) > request.Arrival {
			s.postpone(request, request.Arrival)
		} else {
			return request, request.Arrival
		}
	}
	first := heap.Pop(&s.postponed).(postponedTurn)
	return first.request, first.sentAt
}

// served records the outcome of the request that next has returned.
func (s *schedule) served(t turn, sentAt time.Duration) {
	request := t.recorded
	latest := &s.latest[request.Session]
	wasWaiting := latest.isWaiting
	t.readyAt = max(t.readyAt, latest.readyAt) // A parallel request may take longer.
	*latest = t
	if !wasWaiting {
		return
	}
	if waiting := s.behind[request.Session]; len(waiting) > 0 {
		s.behind[request.Session] = waiting[1:]
		s.postpone(waiting[0], sentAt)
	} else {
		delete(s.behind, request.Session)
	}
}

// earliest returns the time before which a request cannot be sent.
func (s *schedule) earliest(request *trace.Request) time.Duration {
	previous := &s.latest[request.Session]
	if previous.readyAt <= request.Arrival || request.Arrival-previous.recorded.Arrival < thinkTime {
		return request.Arrival
	}
	return previous.readyAt
}

func (s *schedule) postpone(request *trace.Request, now time.Duration) {
	s.latest[request.Session].isWaiting = true
	heap.Push(&s.postponed, postponedTurn{request: request, sentAt: max(s.earliest(request), now)})
}

type postponedTurn struct {
	request *trace.Request
	sentAt  time.Duration
}

// postponedTurns is a heap, with the earliest turn on top.
type postponedTurns []postponedTurn

func (p postponedTurns) Len() int           { return len(p) }
func (p postponedTurns) Less(i, j int) bool { return p[i].sentAt < p[j].sentAt }
func (p postponedTurns) Swap(i, j int)      { p[i], p[j] = p[j], p[i] }
func (p *postponedTurns) Push(t any)        { *p = append(*p, t.(postponedTurn)) }

func (p *postponedTurns) Pop() any {
	last := (*p)[len(*p)-1]
	*p = (*p)[:len(*p)-1]
	return last
}
