package ingest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/leaderrpc"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// heardFrom records that a worker was heard from. Any goroutine.
//
// A name that is too long to be registered is not kept. When the limit is reached,
// unregistered names are dropped, so that invented names cannot make the real workers look
// silent.
func (s *Server) heardFrom(w registry.WorkerRef, at registry.Micros, heartbeat bool) {
	h := registry.Heard{WorkerRef: w, Any: at}
	if heartbeat {
		h.Heartbeat = at
	}
	s.addContact(h)
}

func (s *Server) addContact(h registry.Heard) {
	if len(h.Instance) > fsm.MaxName || s.contacts.Add(h.WorkerRef, h) {
		return
	}
	s.PutBackHeard(s.takeRegistered())
	s.contacts.Add(h.WorkerRef, h)
}

// bothHeard is what two contacts with a worker say together, whichever was first. Any message counts as a sign of
// life; heartbeats are noted separately because LMCache shows their time.
func bothHeard(a, b registry.Heard) registry.Heard {
	return registry.Heard{WorkerRef: a.WorkerRef, Any: max(a.Any, b.Any), Heartbeat: max(a.Heartbeat, b.Heartbeat)}
}

// TakeHeard removes and returns the workers heard from since the last call, by this replica
// and by those that have reported to it, for a lease. They are sorted.
func (s *Server) TakeHeard(context.Context) []registry.Heard {
	return slices.SortedFunc(maps.Values(s.contacts.Take()),
		func(a, b registry.Heard) int { return compareWorkers(a.WorkerRef, b.WorkerRef) })
}

// PutBackHeard puts back what TakeHeard returned and did not get into the log.
func (s *Server) PutBackHeard(heard []registry.Heard) {
	for _, h := range heard {
		s.contacts.Add(h.WorkerRef, h)
	}
}

// takeRegistered is TakeHeard for those who are registered, and drops the others.
func (s *Server) takeRegistered() []registry.Heard {
	reg := s.opts.State.Registry()
	return slices.DeleteFunc(s.TakeHeard(context.Background()), func(h registry.Heard) bool {
		_, known := reg.Worker(h.WorkerRef)
		return !known
	})
}

func compareWorkers(a, b registry.WorkerRef) int {
	return cmp.Or(cmp.Compare(a.Instance, b.Instance), cmp.Compare(a.Worker, b.Worker))
}

const (
	pathHeard = "/ingest/heard"

	// maxHeardPart is the approximate size in bytes at which a report is split into several
	// requests: names are chosen by the workers and can be up to a kilobyte each.
	maxHeardPart = 32 << 10
)

// everySecond runs every HeardEvery. On a follower it reports to the leader which workers
// this replica has heard from; on the leader these contacts wait for its LivenessTask, and
// everySecond checks which workers have started the sync that they were asked for, and warns
// of those that only a person can help. Every replica tries again whether peers answer that did
// not. everySecond is owned by Serve, ends with ctx after a last report, and blocks in requests
// to the leader.
func (s *Server) everySecond(ctx context.Context) {
	var warned map[registry.WorkerRef]bool
	for backoff.Sleep(ctx, s.opts.HeardEvery) {
		s.noteTerm()
		if s.opts.Leader.IsLeader() {
			s.slots.look(s.opts.Now())
		}
		s.peers.look()
		warned = s.warn(warned)
		s.sendHeard(ctx)
	}
	last, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaderrpc.Timeout)
	defer cancel()
	s.sendHeard(last)
}

// sendHeard sends the contacts to the leader and puts back what it did not acknowledge.
func (s *Server) sendHeard(ctx context.Context) {
	if s.opts.Leader.IsLeader() {
		return
	}
	heard := s.takeRegistered()
	if len(heard) == 0 {
		return
	}
	parts := leaseParts(registry.LivenessReport{Heard: heard}, maxHeardPart)
	for i, part := range parts {
		part.At = micros(s.opts.Now())
		body := fsm.EncodeLivenessReport(part)
		if _, err := leaderrpc.Call(ctx, s.opts.Leader, pathHeard, body, s.takeHeardOf); err != nil {
			for _, late := range parts[i:] {
				s.PutBackHeard(late.Heard) // sending one twice does no harm: it holds a time, not a count
			}
			s.stats.count(func(n *Stats) { n.HeardLate++ })
			// Without a leader this happens every second, so it is not logged.
			if !errors.Is(err, cluster.ErrNoLeader) && !errors.Is(err, cluster.ErrNotLeader) && ctx.Err() == nil {
				s.opts.Logger.Debug("cannot send the liveness report to the leader; will retry",
					"parts", len(parts)-i, "error", err)
			}
			return
		}
		s.stats.count(func(n *Stats) { n.HeardSent += uint64(len(part.Heard)) })
	}
}

// takeHeardOf adds another replica's report to the contacts, which go into the next lease. The
// body is a lease entry that only names workers heard from.
//
// The times in it come from the other replica's clock. Only their age at the time of the
// request counts, so a clock that is behind does not make workers look silent.
func (s *Server) takeHeardOf(body []byte) ([]byte, error) {
	entry, err := fsm.Decode(body)
	if err != nil {
		return nil, err
	}
	lease, ok := entry.Value.(registry.LivenessReport)
	if !ok || len(lease.Expired) > 0 {
		return nil, fmt.Errorf("%s with %d expired workers: want a liveness report that lists only live workers",
			entry.Type, len(lease.Expired))
	}
	now := micros(s.opts.Now())
	on := func(t registry.Micros) registry.Micros {
		if t == 0 {
			return 0
		}
		return now - max(lease.At-t, 0)
	}
	for _, h := range lease.Heard {
		s.addContact(registry.Heard{WorkerRef: h.WorkerRef, Any: on(h.Any), Heartbeat: on(h.Heartbeat)})
	}
	s.stats.count(func(n *Stats) { n.HeardTaken += uint64(len(lease.Heard)) })
	return nil, nil
}
