package httpapi

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"runtime/pprof"
	"slices"
	"strconv"
	"strings"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file has the endpoints that LMCache provides for inspecting the process.

// masked replaces values that are not shown.
const masked = "***"

// env returns the environment variables by name. LMCache returns every value. Here, values
// are returned only for known prefixes, and not if the name suggests a secret.
func (s *Server) env(w http.ResponseWriter, r *http.Request) error {
	shown := map[string]string{}
	for _, kv := range s.opts.Environ {
		name, value, _ := strings.Cut(kv, "=")
		if name == "" {
			continue
		}
		mayHaveCredentials := strings.Contains(value, "://") && strings.Contains(value, "@")
		if !harmless(name) || mayHaveCredentials {
			value = masked
		}
		shown[name] = value
	}
	b := []byte("{")
	for i, name := range slices.Sorted(maps.Keys(shown)) {
		if i > 0 {
			b = append(b, ", "...)
		}
		b = rest.AppendString(b, name)
		b = append(b, ": "...)
		b = rest.AppendString(b, shown[name])
	}
	return s.WriteText(w, http.StatusOK, string(append(b, '}')))
}

func harmless(name string) bool {
	if name != "PYTHONHASHSEED" && !strings.HasPrefix(name, "LMCACHE_") && !strings.HasPrefix(name, "KVCTRL_") {
		return false
	}
	upper := strings.ToUpper(name)
	for _, hint := range []string{"SECRET", "TOKEN", "PASS", "PWD", "KEY", "CRED", "AUTH",
		"CERT", "PRIVATE", "COOKIE", "SALT", "DSN", "URL", "EXTRA"} {
		if strings.Contains(upper, hint) {
			return false
		}
	}
	return true
}

// threads returns the stacks of all goroutines in LMCache's format. The parameter name is
// searched for in all lines of a goroutine's stack.
func (s *Server) threads(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	name, _ := q.Get("name")
	id, byID := q.Integer("thread_id")
	if err := q.Err(); err != nil {
		return err
	}
	var all, out bytes.Buffer
	if err := pprof.Lookup("goroutine").WriteTo(&all, 2); err != nil {
		return err
	}
	total := 0
	for block := range strings.SplitSeq(strings.TrimSpace(all.String()), "\n\n") {
		head, stack, _ := strings.Cut(block, "\n")
		if byID && !strings.HasPrefix(head, "goroutine "+strconv.FormatInt(id, 10)+" ") {
			continue
		}
		if name != "" && !strings.Contains(strings.ToLower(block), strings.ToLower(name)) {
			continue
		}
		total++
		fmt.Fprintf(&out, "Thread: <%s>\n%s\n\n", strings.TrimSuffix(head, ":"), stack)
	}
	fmt.Fprintf(&out, "\n\n=== Thread Summary ===\nTotal threads: %d\n", total)
	return s.WriteText(w, http.StatusOK, out.String())
}

// resetMetrics does nothing: in LMCache, it resets the counters of an engine, and the
// gauges of the controller keep their values.
func (s *Server) resetMetrics(w http.ResponseWriter, r *http.Request) error {
	return s.WriteText(w, http.StatusOK, "ok")
}

// Only engines have periodic threads. These are LMCache's answers if there are none.
const (
	noThreads = `{"summary":{"total_count":0,"running_count":0,"active_count":0,"by_level":{` +
		`"critical":{"total":0,"running":0,"active":0},"high":{"total":0,"running":0,"active":0},` +
		`"medium":{"total":0,"running":0,"active":0},"low":{"total":0,"running":0,"active":0}}},"threads":[]}`
	allHealthy = `{"healthy":true,"unhealthy_count":0,"unhealthy_threads":[]}`
)

func (s *Server) periodicThreads(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	q.Boolean("running_only", false)
	q.Boolean("active_only", false)
	if err := q.Err(); err != nil {
		return err
	}
	if level, given := q.Get("level"); given && !slices.Contains([]string{"critical", "high", "medium", "low"}, level) {
		return s.WriteJSON(w, http.StatusBadRequest, map[string]string{
			"error": fmt.Sprintf("Invalid level: %s. Valid values: critical, high, medium, low", level)})
	}
	return s.WriteJSON(w, http.StatusOK, json.RawMessage(noThreads))
}

func (s *Server) periodicThread(w http.ResponseWriter, r *http.Request) error {
	return s.WriteJSON(w, http.StatusNotFound, map[string]string{"error": "Thread not found: " + mux.Vars(r)["thread"]})
}

func (s *Server) periodicThreadsHealth(w http.ResponseWriter, r *http.Request) error {
	return s.WriteJSON(w, http.StatusOK, json.RawMessage(allHealthy))
}
