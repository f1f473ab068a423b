package raftnet

import (
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
)

const (
	// suppressInterval is how long repetitions of a Raft log message are suppressed. The status and the metrics show
	// ongoing outages.
	suppressInterval = 30 * time.Second
	// restartTime is how long a peer can be unreachable before that is an error.
	restartTime = 30 * time.Second
	// maxSubjects limits how many messages, peers and terms are remembered.
	maxSubjects = 64
)

// messageKind says how a message of Raft is logged. Raft itself logs every failed request as an error, even if the peer
// is only restarting.
type messageKind int

const (
	ordinary    messageKind = iota // logged as it is
	routine                        // part of every start or election, so it is only information
	repetitive                     // logged for every attempt to be elected while there is no majority
	unreachable                    // logged for every attempt to reach a peer
	interrupted                    // logged when a connection breaks, but also for other faults
	compacted                      // logged when a follower needs a snapshot, but also for an unreadable entry
	transfer                       // logged when a snapshot cannot be sent, even to a peer that is restarting
)

var messageKinds = map[string]messageKind{
	"no known peers, aborting election":                      routine,
	"appendEntries rejected, sending older logs":             routine,
	"failed to get previous log":                             routine,
	"peer has newer term, stopping replication":              routine,
	"rejecting pre-vote request since we have a leader":      routine,
	"rejecting vote request since we have a leader":          routine,
	"Election timeout reached, restarting election":          repetitive,
	"entering candidate state":                               repetitive,
	"pre-vote campaign failed, waiting for election timeout": repetitive,
	"failed to contact":                                      unreachable,
	"failed to heartbeat to":                                 unreachable,
	"failed to appendEntries to":                             unreachable,
	"failed to pipeline appendEntries":                       unreachable,
	"failed to start pipeline replication to":                unreachable,
	"failed to make requestVote RPC":                         unreachable,
	"failed to install snapshot":                             transfer,
	"failed to send snapshot to":                             transfer,
	"failed to get log":                                      compacted,
	"failed to decode incoming command":                      interrupted,
	"failed to flush response":                               interrupted,
}

// quietLogger keeps Raft's errors for conditions that need an operator.
type quietLogger struct {
	hclog.Logger
	// limits has a subject for each message, peer and term. With pre-vote, a failed attempt does not start a new term,
	// so a message with a new term is not a repetition.
	limits loglimit.Limiter

	mu      sync.Mutex
	outages map[string]outage // by subject
}

// outage is a series of failed attempts to reach a peer.
type outage struct{ first, last time.Time }

// QuietLogger returns a logger for Raft. It logs disconnections at the debug level until a peer has been unreachable
// for longer than a restart takes, and rate-limits repeated messages.
func QuietLogger(l hclog.Logger) hclog.Logger {
	return &quietLogger{
		Logger: l, limits: loglimit.Limiter{Interval: suppressInterval, Max: maxSubjects}, outages: map[string]outage{},
	}
}

func (l *quietLogger) Error(msg string, args ...any) { l.log(l.Logger.Error, msg, args) }
func (l *quietLogger) Warn(msg string, args ...any)  { l.log(l.Logger.Warn, msg, args) }
func (l *quietLogger) Info(msg string, args ...any)  { l.log(l.Logger.Info, msg, args) }

// log logs a message as its kind requires. Raft has asked for it to be logged with log.
func (l *quietLogger) log(log func(string, ...any), msg string, args []any) {
	kind := messageKinds[msg]
	about := msg + subject(args)
	switch {
	case kind == routine, kind == compacted && slices.Contains(args, any(raft.ErrLogNotFound)):
		l.Logger.Info(msg, args...)
	case kind == unreachable:
		failingFor := l.recordFailure(about)
		if failingFor < restartTime {
			l.Debug(msg, args...)
		} else {
			l.limits.Log(log, about, msg, args...)
		}
	case kind == repetitive:
		l.limits.Log(log, about, msg, args...)
	case kind == interrupted && slices.ContainsFunc(args, isDisconnection),
		kind == transfer && slices.ContainsFunc(args, isFailedDial):
		l.Debug(msg, args...)
	default:
		log(msg, args...)
	}
}

// recordFailure returns how long attempts have been failing. Raft retries at least every ten seconds or so, which
// makes a pause of restartTime the end of an outage.
func (l *quietLogger) recordFailure(subject string) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	for other, o := range l.outages {
		if now.Sub(o.last) >= restartTime {
			delete(l.outages, other)
		}
	}
	o, continues := l.outages[subject]
	if !continues {
		o.first = now
	}
	o.last = now
	l.outages[subject] = o
	return now.Sub(o.first)
}

// isDisconnection reports whether a log argument is the error of a connection that either side has closed.
func isDisconnection(arg any) bool {
	err, _ := arg.(error)
	_, isNetworkError := errors.AsType[*net.OpError](err)
	return isNetworkError || errors.Is(err, net.ErrClosed) || errors.Is(err, io.ErrUnexpectedEOF) ||
		errors.Is(err, raft.ErrTransportShutdown)
}

// isFailedDial reports whether a log argument is the error of a connection that could not be opened.
func isFailedDial(arg any) bool {
	err, _ := arg.(error)
	failure, isNetworkError := errors.AsType[*net.OpError](err)
	return isNetworkError && failure.Op == "dial"
}

// subject returns the peer and the term that are named in raft's arguments.
func subject(args []any) string {
	var s strings.Builder
	for i := 0; i+1 < len(args); i += 2 {
		switch args[i] {
		case "peer", "server-id", "target", "term":
			s.WriteString(" " + fmt.Sprint(args[i+1]))
		}
	}
	return s.String()
}
