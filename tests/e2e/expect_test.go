package e2e

import (
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
)

// expectation is kvctrl's expected response where it deliberately differs from the recording.
// Fields that are not set are not checked, except received.
type expectation struct {
	status int    // of a REST response
	body   string // its JSON, with placeholders and recorded ports
	list   bool   // its detail is a list of validation errors, as in FastAPI
	code   string
	detail []string // substrings of detail
	// workers is the number of workers whose outcome is in the response.
	workers int
	// received are the commands that reached the workers, as "instance/rank Type"; nil: the
	// same as in the recording.
	received []string
	// afterChecks means that received leaves out the health checks that follow an unanswered command.
	afterChecks bool
	// asRecorded expects the recorded response, except for the values in metrics.
	asRecorded bool
	metrics    map[string]float64

	reply    string // to a ZMQ request
	consumed bool   // a PULL message is read and the socket keeps working; later rows check the effect
	// do replaces the normal execution of the row, and returns the differences.
	do func(r *replay, row *row) []string
}

// rule is the expectation for one or more rows of the recording, with its reason. A row's name has the form
// "scenario: step". A name that begins with ^ is a regular expression.
type rule struct {
	names  []string
	reason string
	want   expectation
}

// ruleSet finds the rule for a row and remembers which ones were used.
type ruleSet struct {
	title string
	exact map[string]*rule
	re    map[*regexp.Regexp]*rule

	mu   sync.Mutex
	used map[string]bool // names and patterns
}

func newRuleSet(t *testing.T, title string, entries []rule) *ruleSet {
	t.Helper()
	b := &ruleSet{title: title, exact: map[string]*rule{}, re: map[*regexp.Regexp]*rule{}, used: map[string]bool{}}
	for i := range entries {
		e := &entries[i]
		if e.reason == "" {
			t.Fatalf("bug: %s: %q has no reason", title, e.names)
		}
		for _, n := range e.names {
			if strings.HasPrefix(n, "^") {
				b.re[regexp.MustCompile(n)] = e
				continue
			}
			if b.exact[n] != nil {
				t.Fatalf("bug: %s: %q is listed twice", title, n)
			}
			b.exact[n] = e
		}
	}
	return b
}

// find returns the rule for a row, or nil if there is none. It is an error if several match.
func (b *ruleSet) find(name string) (*rule, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	var found *rule
	var by []string
	if e := b.exact[name]; e != nil {
		found, by = e, append(by, name)
	}
	for re, e := range b.re {
		if re.MatchString(name) {
			found, by = e, append(by, re.String())
		}
	}
	if len(by) > 1 {
		return nil, fmt.Errorf("bug: %s: row %q matches the rules %q", b.title, name, by)
	}
	for _, n := range by {
		b.used[n] = true
	}
	return found, nil
}

// unused returns the names and patterns that matched no row.
func (b *ruleSet) unused() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	var out []string
	for n := range b.exact {
		if !b.used[n] {
			out = append(out, n)
		}
	}
	for re := range b.re {
		if !b.used[re.String()] {
			out = append(out, re.String())
		}
	}
	slices.Sort(out)
	return out
}

// checkExpectation compares a REST response with an expectation.
func (r *replay) checkExpectation(w expectation, row *row, a response, got []receivedCommand) []string {
	if w.asRecorded || w.metrics != nil {
		recorded := row.rest.recorded(r.t)
		diffs := diffResponse(row.rest, r.relocate(recorded), a, false)
		if isMetrics(recorded) {
			diffs = append(diffs, diffMetrics(recorded, string(a.raw), r.gauges(recorded, row.Verdict, w.metrics))...)
		}
		return diffs
	}
	if a.status != w.status {
		return []string{fmt.Sprintf("want status %d, got %d: %s", w.status, a.status, shorten(string(a.raw), 400))}
	}
	var diffs []string
	if w.body != "" {
		diffs = append(diffs, differences(r.relocate(mustJSON(w.body)), a.body, false)...)
	}
	if a.status >= http.StatusBadRequest {
		diffs = append(diffs, r.checkErrorBody(w, a)...)
	}
	summary := slices.DeleteFunc(summarize(got), func(command string) bool {
		return w.afterChecks && strings.HasSuffix(command, " HealthWorkerMsg")
	})
	if w.received == nil {
		diffs = append(diffs, diffReceived(r.commandsOf(row), got)...)
	} else if !slices.Equal(summary, w.received) {
		diffs = append(diffs, fmt.Sprintf("want the commands %q at the workers, got %q", w.received, summary))
	}
	return append(diffs, diffEventID(a, got)...)
}

// checkErrorBody checks that an error is JSON that explains what happened.
func (r *replay) checkErrorBody(w expectation, a response) []string {
	body, ok := a.body.(object)
	if !ok || mediaType(a.header.Get("Content-Type")) != "application/json" {
		return []string{fmt.Sprintf("want a JSON error, got %q", shorten(string(a.raw), 400))}
	}
	if w.list {
		detail, _ := body.get("detail")
		if items, ok := detail.([]any); !ok || len(items) == 0 {
			return []string{"want a list of validation errors in detail, got " + show(detail)}
		}
		return nil
	}
	var diffs []string
	detail := body.text("detail")
	if detail == "" || body.text("code") == "" {
		diffs = append(diffs, "want detail and code, got "+show(body))
	}
	if w.code != "" && body.text("code") != w.code {
		diffs = append(diffs, fmt.Sprintf("want code %q, got %q", w.code, body.text("code")))
	}
	for _, text := range w.detail {
		if !strings.Contains(detail, text) {
			diffs = append(diffs, fmt.Sprintf("want %q in detail, got %q", text, detail))
		}
	}
	if w.workers > 0 {
		v, _ := body.get("workers")
		list, _ := v.([]any)
		if len(list) != w.workers {
			diffs = append(diffs, fmt.Sprintf("want the outcomes of %d workers, got %s", w.workers, show(v)))
		}
		for _, item := range list {
			o, _ := item.(object)
			if len(differences(mustJSON(`{"instance_id":"<text>","worker_id":"<any>","status":"<text>"}`), o,
				true)) > 0 {
				diffs = append(diffs, "want instance_id, worker_id and status of every worker, got "+show(item))
			}
		}
	}
	return diffs
}
