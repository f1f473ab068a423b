package ingest

import (
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// origin identifies the source of a message, for warnings.
type origin struct {
	address string // the sender's network address
	local   string // the address of this machine that the sender has connected to
	socket  string // name of the receiving socket

	connection connection // zero for a PULL socket
}

// rejectBadFrame logs a warning about the sender of a frame that cannot be decoded, and then counts the frame.
func (s *Server) rejectBadFrame(reason lmcache.Reason, from origin, err error) {
	s.warnAboutSender(from.address,
		"received an invalid frame on a worker port",
		"socket", from.socket, "reason", string(reason), "error", err)
	s.stats.count(func(n *Stats) {
		n.BadFrames[reason]++
		n.LastBadFrame = BadFrame{At: time.Now(), From: from.address, Socket: from.socket, Reason: reason}
	})
}

// rejectMessage counts a message that its socket does not accept.
func (s *Server) rejectMessage(m lmcache.Message, from origin) {
	why := RejectedWrongSocket
	if lmcache.IsOrchestrator(m) {
		// LMCache would execute these, so anyone who can reach the port could clear caches.
		why = RejectedOrchestrator
	}
	s.rejectWithReason(why, m, from)
}

func (s *Server) rejectWithReason(why Rejection, m lmcache.Message, from origin) {
	s.warnAboutSender(from.address, "worker message rejected", "socket", from.socket, "type", m.Type(), "reason",
		string(why))
	s.stats.count(func(n *Stats) { n.Rejected[why]++ })
}

// notQueued counts a message that could not be queued for the log.
func (s *Server) notQueued(m lmcache.Message, from origin, err error) {
	switch {
	case errors.Is(err, errTooLarge):
		const text = "%s: a name longer than %d bytes, or more keys than a log entry of %d bytes holds: %w"
		s.rejectBadFrame(reasonTooLong, from, fmt.Errorf(text, m.Type(), fsm.MaxName, fsm.MaxEntry, err))
	case errors.Is(err, errQueueFull):
		s.rejectWithReason(RejectedQueueFull, m, from)
	default:
		s.stats.count(func(n *Stats) { n.Rejected[RejectedShuttingDown]++ })
	}
}

const (
	// senderWarningInterval is the minimum time between two warnings about the same sender. Up to maxSenders senders
	// are tracked.
	senderWarningInterval = time.Minute
	maxSenders            = 1024
)

func (s *Server) warnAboutSender(from, msg string, args ...any) {
	if suppressed, ok := s.warnLimit.Due(from, s.opts.Now()); ok {
		s.opts.Logger.Warn(msg, append(args, "peer", from, "suppressed", suppressed)...)
	}
}

// workerLogger returns a logger with the worker's identity as fields.
func (s *Server) workerLogger(w registry.WorkerRef) hclog.Logger {
	return s.opts.Logger.With("instance", w.Instance, "worker", w.Worker)
}

// attentionAfter is how long a worker may be known only from its events before a warning is logged. After a loss of
// state, workers with heartbeats are in that condition until their next heartbeat.
const attentionAfter = registry.Micros(30 * time.Second / time.Microsecond)

// warnAboutWorkers logs a warning for each worker that needs an operator, unless the worker is in before. It returns
// the current set of such workers. Only the leader calls it, so that each warning appears once.
func (s *Server) warnAboutWorkers(before map[registry.WorkerRef]bool) map[registry.WorkerRef]bool {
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
			s.workerLogger(w.WorkerRef).Warn("two engines use the same instance id", "ip", w.IP, "port", w.Port,
				"other_address", w.Rival,
				"hint", "give each engine its own lmcache_instance_id; until then, lookups miss most of their chunks")
		default:
			s.workerLogger(w.WorkerRef).Warn("unregistered engine is sending events",
				"hint", "its new chunks are indexed, but it receives no commands and serves no peers "+
					"until it is restarted")
		}
	}
	return said
}
