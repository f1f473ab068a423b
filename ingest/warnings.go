package ingest

import (
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// origin says where a message came from.
type origin struct {
	address string // of the sender
	socket  string // that it was sent to
}

// bad counts a frame that cannot be decoded, and logs a warning about its sender.
func (s *Server) bad(reason lmcache.Reason, from origin, err error) {
	s.stats.count(func(n *Stats) { n.BadFrames[reason]++ })
	s.complain(from.address,
		"received an invalid frame on a worker port",
		"socket", from.socket, "reason", string(reason), "error", err)
}

// refuse counts a message that this socket does not accept.
func (s *Server) refuse(m lmcache.Message, from origin) {
	why := RefusedWrongSocket
	if lmcache.IsOrchestrator(m) {
		// LMCache would execute these, so anyone who can reach the port could clear caches.
		why = RefusedOrchestrator
	}
	s.refuseFor(why, m, from)
}

func (s *Server) refuseFor(why Refusal, m lmcache.Message, from origin) {
	s.stats.count(func(n *Stats) { n.Refused[why]++ })
	s.complain(from.address, "worker message rejected", "socket", from.socket, "type", m.Type(), "reason", string(why))
}

// notQueued counts a message that could not be queued for the log.
func (s *Server) notQueued(m lmcache.Message, from origin, err error) {
	switch {
	case errors.Is(err, errTooLarge):
		const text = "%s: a name longer than %d bytes, or more keys than a log entry of %d bytes holds: %w"
		s.bad(reasonTooLong, from, fmt.Errorf(text, m.Type(), fsm.MaxName, fsm.MaxEntry, err))
	case errors.Is(err, errQueueFull):
		s.refuseFor(RefusedQueueFull, m, from)
	default:
		s.stats.count(func(n *Stats) { n.Refused[RefusedShuttingDown]++ })
	}
}

const (
	// complaintPause is the time between two warnings about the same sender; up to
	// maxSenders are tracked.
	complaintPause = time.Minute
	maxSenders     = 1024
)

func (s *Server) complain(from, msg string, args ...any) {
	if suppressed, ok := s.complaints.Due(from, s.opts.Now()); ok {
		s.opts.Logger.Warn(msg, append(args, "peer", from, "suppressed", suppressed)...)
	}
}

// about is the log of what is said about a worker.
func (s *Server) about(w registry.WorkerRef) hclog.Logger {
	return s.opts.Logger.With("instance", w.Instance, "worker", w.Worker)
}

// attentionAfter is how long a worker may be known by its events alone before anybody is
// told. After a loss of state, workers with heartbeats are, until the next one.
const attentionAfter = registry.Micros(30 * time.Second / time.Microsecond)

// warn writes a line about each worker that only a person can help, unless it was among those before, and returns them.
// Only the leader does, so that there is one line.
func (s *Server) warn(before map[registry.WorkerRef]bool) map[registry.WorkerRef]bool {
	if !s.opts.Leader.IsLeader() {
		return nil
	}
	now := micros(s.opts.Now())
	said := make(map[registry.WorkerRef]bool)
	for _, w := range s.opts.State.Registry().Attention() {
		if w.Rival == "" && now-w.Registered < attentionAfter {
			continue
		}
		said[w.WorkerRef] = true
		switch {
		case before[w.WorkerRef]:
		case w.Rival != "":
			s.about(w.WorkerRef).Warn("two engines use the same instance id", "ip", w.IP, "port", w.Port,
				"other_address", w.Rival,
				"hint", "give each engine its own lmcache_instance_id; until then, lookups miss most of their chunks")
		default:
			s.about(w.WorkerRef).Warn("unregistered engine is sending events",
				"hint", "its new chunks are indexed, but it receives no commands and serves no peers "+
					"until it is restarted")
		}
	}
	return said
}
