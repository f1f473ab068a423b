package ingest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// recordContact updates a worker's last-seen time. It is safe for concurrent use.
//
// It ignores a name that is too long to be registered. At the buffer's limit, unregistered names are dropped, so that
// invented names cannot make real workers appear silent.
func (s *Server) recordContact(w registry.WorkerRef, at registry.Micros, heartbeat bool) {
	h := registry.LastSeen{WorkerRef: w, Any: at}
	if heartbeat {
		h.Heartbeat = at
	}
	s.addContact(h)
}

func (s *Server) addContact(h registry.LastSeen) {
	if len(h.Instance) > fsm.MaxName {
		return
	}
	added := s.contacts.Add(h.WorkerRef, h)
	if added {
		return
	}
	s.PutBackLastSeen(s.takeRegistered())
	s.contacts.Add(h.WorkerRef, h)
}

// mergeContacts combines two last-seen records of one worker, in either order. Any message proves that the worker is
// alive. Heartbeats are tracked separately because LMCache's API shows their time.
func mergeContacts(a, b registry.LastSeen) registry.LastSeen {
	return registry.LastSeen{WorkerRef: a.WorkerRef, Any: max(a.Any, b.Any), Heartbeat: max(a.Heartbeat, b.Heartbeat)}
}

// TakeLastSeen removes and returns the last-seen times that were recorded since the previous call, sorted by worker.
// They include the times that other replicas have reported to this replica.
func (s *Server) TakeLastSeen(context.Context) []registry.LastSeen {
	return slices.SortedFunc(maps.Values(s.contacts.Take()),
		func(a, b registry.LastSeen) int { return compareWorkers(a.WorkerRef, b.WorkerRef) })
}

// PutBackLastSeen requeues results of TakeLastSeen that could not be committed.
func (s *Server) PutBackLastSeen(heard []registry.LastSeen) {
	for _, h := range heard {
		s.contacts.Add(h.WorkerRef, h)
	}
}

// takeRegistered is like TakeLastSeen, but discards the workers that are not registered.
func (s *Server) takeRegistered() []registry.LastSeen {
	reg := s.opts.State.Registry()
	return slices.DeleteFunc(s.TakeLastSeen(context.Background()), func(h registry.LastSeen) bool {
		_, known := reg.Worker(h.WorkerRef)
		return !known
	})
}

func compareWorkers(a, b registry.WorkerRef) int {
	return cmp.Or(cmp.Compare(a.Instance, b.Instance), cmp.Compare(a.Worker, b.Worker))
}

const (
	pathLastSeen = "/ingest/heard"

	// maxContactReportBytes is the approximate size at which a report to the leader is split into several requests.
	// Workers choose their own names, which can be a kilobyte each.
	maxContactReportBytes = 32 << 10
)

// runPeriodicTasks runs the server's periodic work every Options.LastSeenInterval. A follower reports its workers'
// last-seen times to the leader. The leader expires sync slots, and warns about workers that need an operator. Every
// replica probes unresponsive peers again, and looks for signs of life from idle workers that seem to have exited.
//
// Owner: Serve. The function returns after a final report when ctx ends, and blocks in requests to the leader.
func (s *Server) runPeriodicTasks(ctx context.Context) {
	var warned map[registry.WorkerRef]bool
	var contested contestedWorkers
	for backoff.Sleep(ctx, s.opts.LastSeenInterval) {
		s.updateSlotTerm()
		if s.opts.Leader.IsLeader() {
			s.slots.expire(s.opts.Now())
		}
		s.peers.reprobe()
		warned = s.warnAboutWorkers(warned)
		s.confirmContestedWorkers(&contested)
		s.confirmStartedWorkers()
		s.sendContacts(ctx)
	}
	last, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaderrpc.Timeout)
	defer cancel()
	s.sendContacts(last)
}

// sendContacts reports the last-seen times to the leader, and requeues those that the leader did not acknowledge.
func (s *Server) sendContacts(ctx context.Context) {
	if s.opts.Leader.IsLeader() {
		return
	}
	heard := s.takeRegistered()
	if len(heard) == 0 {
		return
	}
	parts := splitReport(registry.LivenessReport{LastSeen: heard}, maxContactReportBytes)
	for i, part := range parts {
		part.At = micros(s.opts.Now())
		body := fsm.EncodeLivenessReport(part)
		if _, err := leaderrpc.Call(ctx, s.opts.Leader, pathLastSeen, body, s.handleContacts); err != nil {
			for _, late := range parts[i:] {
				s.PutBackLastSeen(late.LastSeen) // A duplicate is harmless: the record holds a time, not a count.
			}
			s.stats.count(func(n *Stats) { n.LastSeenLate++ })
			// Without a leader this happens every second, so it is not logged.
			if !errors.Is(err, cluster.ErrNoLeader) && !errors.Is(err, cluster.ErrNotLeader) && ctx.Err() == nil {
				s.opts.Logger.Debug("cannot send the liveness report to the leader; will retry",
					"parts", len(parts)-i, "error", err)
			}
			return
		}
		s.stats.count(func(n *Stats) { n.LastSeenSent += uint64(len(part.LastSeen)) })
	}
}

// handleContacts merges another replica's last-seen times into this replica's, for the next liveness report. The body
// is a liveness report entry without expired workers.
//
// The times are from the other replica's clock. Only their age at the time of the request is used, so clock skew does
// not make workers appear silent.
func (s *Server) handleContacts(body []byte) ([]byte, error) {
	entry, err := fsm.Decode(body)
	if err != nil {
		return nil, err
	}
	report, ok := entry.Value.(registry.LivenessReport)
	if !ok || len(report.Expired) > 0 {
		return nil, fmt.Errorf("%s with %d expired workers: want a liveness report that lists only live workers",
			entry.Type, len(report.Expired))
	}
	now := micros(s.opts.Now())
	on := func(t registry.Micros) registry.Micros {
		if t == 0 {
			return 0
		}
		return now - max(report.At-t, 0)
	}
	for _, h := range report.LastSeen {
		s.addContact(registry.LastSeen{WorkerRef: h.WorkerRef, Any: on(h.Any), Heartbeat: on(h.Heartbeat)})
	}
	s.stats.count(func(n *Stats) { n.LastSeenTaken += uint64(len(report.LastSeen)) })
	return nil, nil
}
