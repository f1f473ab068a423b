package replica

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// routinePaths are the routes of the commands that a router may send at every request; see CommandKind.IsRoutine.
var routinePaths = []string{"/pin", "/unpin", "/cache/prefetches"}

// logMutation logs the result of a mutation that this replica has executed as the leader, or has followed. It never
// logs the request's body, which may contain a prompt.
func (s *Server) logMutation(m *Mutation, status int, err error) {
	level, message := hclog.Info, "command succeeded"
	if m.automatic {
		level = hclog.Debug
	}
	fields := []any{"command", m.What}
	if m.operationID != "" {
		fields = append(fields, "event_id", m.operationID)
	}
	operation, recorded := s.Operation(m.operationID)
	if operation.Dest.Instance != "" {
		fields = append(fields, "destination", operation.Dest.Instance)
	}
	switch {
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		message = "request ended before its command"
	case err != nil:
		problem := s.Explain(err)
		// Running a command logs its failure. An attempt that did not start is retried, often many times.
		_, ran := problem.More.(FailedEvent)
		isLoggedAlready := ran && !m.replayed
		if isLoggedAlready || problem.Code == rest.CodeBusy || rest.Kinds[problem.Code].Verdict == rest.NotDone {
			level = hclog.Debug
		}
		message = "command failed"
		fields = append(fields, "code", string(problem.Code), "error", problem.Detail)
	case m.replayed:
		message = "command was not run again"
	case status == http.StatusAccepted, recorded && !operation.State.Final():
		message = "command started"
	case recorded:
		fields = append(fields, "affected", operation.NumTokens)
	}
	fields = append(fields, "took", time.Since(m.arrived).Round(time.Millisecond))
	if level == hclog.Info && slices.Contains(routinePaths, m.path) && !s.Logger.IsDebug() {
		s.routineLog.Log(s.Logger.Info, m.path+" "+message, message, fields...)
	} else {
		s.Logger.Log(level, message, fields...)
	}
}
