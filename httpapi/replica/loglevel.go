package replica

import (
	"fmt"
	"net/http"
	"strings"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file has LMCache's endpoint for the log level.

const logLevelPath = "/loglevel"

// levels maps Python's log levels to hclog's.
var levels = map[string]hclog.Level{
	"TRACE": hclog.Trace, "DEBUG": hclog.Debug, "INFO": hclog.Info, "WARNING": hclog.Warn, "WARN": hclog.Warn,
	"ERROR": hclog.Error, "CRITICAL": hclog.Error,
}

// pythonLevel returns the name of a level in Python.
func pythonLevel(l hclog.Level) string {
	if l == hclog.Warn {
		return "WARNING"
	}
	return strings.ToUpper(l.String())
}

// logLevel shows or sets the log level, using GET as LMCache does. The process has a single
// level, so it does not matter which logger is named.
func (s *Server) logLevel(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	name, byName := q.Get("logger_name")
	word, set := q.Get("level")
	now := pythonLevel(s.Logger.GetLevel())
	switch {
	case !byName && !set:
		return s.WriteText(w, http.StatusOK, "=== Loggers and Levels ===\nkvctrl: "+now)
	case !byName:
		return s.WriteJSON(w, http.StatusOK, nil)
	case !set:
		return s.WriteText(w, http.StatusOK, name+": "+now)
	}
	level, known := levels[strings.ToUpper(word)]
	if !known {
		return s.WriteText(w, http.StatusBadRequest, "Invalid log level: "+word)
	}
	s.Logger.SetLevel(level)
	s.Logger.Warn("log level changed through the REST API", "level", level.String())
	return s.WriteText(w, http.StatusOK,
		fmt.Sprintf("Set %s level to %s (including all handlers)", name, strings.ToUpper(word)))
}

// amendLogLevel adds LMCache's unusual responses to the OpenAPI operation of the route.
func amendLogLevel(operation map[string]any) {
	responses := operation["responses"].(map[string]any)
	content := responses["200"].(map[string]any)["content"].(map[string]any)
	content["application/json"] = map[string]any{"schema": map[string]any{"type": "null"}}
	responses["400"] = Response(http.StatusText(400), "text/plain", map[string]any{"type": "string"})
}
