package raftnet

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/telemetry/loglimit"
)

const (
	// suppressInterval is how long repetitions of a Raft log message are suppressed. The status and the metrics show
	// ongoing outages.
	suppressInterval = 30 * time.Second
	// maxSubjects limits how many messages, peers and terms are remembered.
	maxSubjects = 64
)

// repetitive lists the messages that raft logs again for every attempt to reach a peer,
// or to be elected while there is no majority. With pre-vote, a failed attempt does not
// start a new term, so a message with a new term is not a repetition.
var repetitive = map[string]bool{
	"failed to heartbeat to":                                 true,
	"failed to appendEntries to":                             true,
	"failed to make requestVote RPC":                         true,
	"Election timeout reached, restarting election":          true,
	"entering candidate state":                               true,
	"pre-vote campaign failed, waiting for election timeout": true,
}

// quietLogger suppresses the messages that raft repeats while peers are away.
type quietLogger struct {
	hclog.Logger
	limits loglimit.Limiter // by message, peer and term
}

// QuietLogger returns a logger for Raft that rate-limits repeated messages about unreachable peers, and does not report
// connections closed during a shutdown as errors.
func QuietLogger(l hclog.Logger) hclog.Logger {
	return &quietLogger{Logger: l, limits: loglimit.Limiter{Every: suppressInterval, Max: maxSubjects}}
}

func (l *quietLogger) Error(msg string, args ...any) { l.log(l.Logger.Error, msg, args) }
func (l *quietLogger) Warn(msg string, args ...any)  { l.log(l.Logger.Warn, msg, args) }
func (l *quietLogger) Info(msg string, args ...any)  { l.log(l.Logger.Info, msg, args) }

// log logs a message, unless the same one was logged for the same peer and term a short while ago.
func (l *quietLogger) log(log func(string, ...any), msg string, args []any) {
	switch {
	case repetitive[msg]:
		l.limits.Log(log, msg+subject(args), msg, args...)
	case msg == "failed to decode incoming command" && slices.ContainsFunc(args, isClosedLocally):
		l.Debug(msg, args...)
	default:
		log(msg, args...)
	}
}

// isClosedLocally reports whether a log argument is the error of a connection that this replica closed itself.
func isClosedLocally(arg any) bool {
	err, _ := arg.(error)
	return errors.Is(err, net.ErrClosed) || errors.Is(err, raft.ErrTransportShutdown)
}

// subject returns the peer and the term that are named in raft's arguments.
func subject(args []any) string {
	var s string
	for i := 0; i+1 < len(args); i += 2 {
		switch args[i] {
		case "peer", "target", "term":
			s += " " + fmt.Sprint(args[i+1])
		}
	}
	return s
}
