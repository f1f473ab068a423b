package api

import (
	"encoding/json"
	"fmt"
	"net/http/httptest"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// judgeNodes compares what MP servers were asked.
func (r *row) judgeNodes(t *testing.T, asked []nodeRequest) {
	t.Helper()
	wanted := r.Nodes
	if b, listed := better[r.Name]; listed && b.nodes != "" {
		if r.Verdict == "contract" {
			t.Errorf("%s: better must not change what MP servers are asked", r.Name)
		}
		wanted = nil
		if err := json.Unmarshal([]byte(b.nodes), &wanted); err != nil {
			t.Fatal(err)
		}
	} else if r.Verdict == "defect" && r.Request == nil {
		t.Errorf("%s: a defect: say in better what MP servers should be asked", r.Name)
	}
	if len(asked)+len(wanted) > 0 && !reflect.DeepEqual(asked, wanted) {
		t.Errorf("%s: MP servers were asked\n%+v\nwant\n%+v", r.Name, asked, wanted)
	}
}

// judge compares an answer with the recorded one, as the row's verdict requires. alone: there
// are no other replicas, which would have counted some of the requests.
func (r *row) judge(t *testing.T, w *httptest.ResponseRecorder, alone bool) {
	t.Helper()
	fail := func(format string, args ...any) {
		t.Helper()
		t.Errorf("%s (%s): %s: %d %.1000s", r.Name, r.Verdict, fmt.Sprintf(format, args...), w.Code, w.Body)
	}
	status, wanted := r.Response.Status, r.Response.Body
	b, listed := better[r.Name]
	switch {
	case listed:
		status = b.status
		wanted = nil
		if err := json.Unmarshal([]byte(b.body), &wanted); err != nil {
			t.Fatal(err)
		}
	case r.Verdict == "defect":
		fail("a defect: say in better what is wanted")
		return
	}
	if w.Code != status {
		fail("want %d %v", status, wanted)
		return
	}
	if a := r.Response.Headers["www-authenticate"]; w.Header().Get("WWW-Authenticate") != a {
		fail("want WWW-Authenticate %q", a)
	}
	switch {
	case r.Request.Path == "/openapi.json" && status == 200, w.Body.Len() == 0 && (wanted == nil || wanted == ""),
		listed && b.body == "null":
		return
	case strings.HasPrefix(r.Request.Path, "/metrics") && status == 200:
		r.judgeMetrics(fail, w.Body.String(), alone)
		return
	}
	var got any
	if err := json.Unmarshal(w.Body.Bytes(), &got); err != nil {
		fail("%v", err)
		return
	}
	switch {
	case listed || r.Verdict != "shape":
	case status >= 400:
		wanted = wordless(wanted)
	case r.Request.Path == "/status":
		// LMCache's first pass comes after an interval
		health := wanted.(map[string]any)["background_loops"].(map[string]any)["health"].(map[string]any)
		health["last_success_timestamp"], health["seconds_since_last_success"] = "<seconds>", "<seconds>"
	}
	if stats, ok := wanted.(map[string]any); ok && !alone {
		delete(stats, "lookups") // each replica counts its own
	}
	if where := missing(wanted, got); where != "" {
		text, _ := json.Marshal(wanted)
		fail("differs at %s, want %s", where, text)
	}
}

// wordless returns an error without its wording.
func wordless(v any) any {
	switch v := v.(type) {
	case map[string]any:
		delete(v, "msg")
		if _, text := v["detail"].(string); text {
			delete(v, "detail")
		}
		for k := range v {
			v[k] = wordless(v[k])
		}
	case []any:
		for i := range v {
			v[i] = wordless(v[i])
		}
	}
	return v
}

// missing returns where an answer lacks what is recorded, or "". Further fields are allowed:
// LMCache's clients pick fields by name.
func missing(recorded, got any) string {
	switch want := recorded.(type) {
	case map[string]any:
		have, ok := got.(map[string]any)
		for k, v := range want {
			if !ok || missing(v, have[k]) != "" {
				return "." + k + missing(v, have[k])
			}
		}
		return ""
	case []any:
		have, ok := got.([]any)
		if !ok || len(have) != len(want) {
			return fmt.Sprintf("[%d of %d]", len(have), len(want))
		}
		for i, v := range want {
			if where := missing(v, have[i]); where != "" {
				return fmt.Sprintf("[%d]%s", i, where)
			}
		}
		return ""
	case string:
		text, _ := got.(string)
		number, numeric := got.(float64)
		switch want {
		case "<time>":
			numeric = numeric && number > 1e9/2
		case "<seconds>":
			numeric = numeric || got == nil // an age is null at a replica that does not know it
		case "<count>", "<size>":
		case "mp-<uuid>":
			numeric = generated.MatchString(text)
		default:
			numeric = text == want && got != nil
		}
		if numeric {
			return ""
		}
		return " "
	}
	if recorded != got {
		return " "
	}
	return ""
}

var generated = regexp.MustCompile(`^mp-[0-9a-f]{32}$`)

// judgeMetrics checks that LMCache's metrics are there, with their types, labels and values.
func (r *row) judgeMetrics(fail func(string, ...any), got string, alone bool) {
	for _, line := range r.Response.Body.([]any) {
		line := strings.TrimPrefix(line.(string), "# TYPE ")
		if slices.ContainsFunc(unsaid, func(begin string) bool { return strings.HasPrefix(line, begin) }) {
			continue
		}
		end := "\n"
		series, value, _ := strings.Cut(line, " ")
		if strings.HasPrefix(value, "<") ||
			!alone && (strings.Contains(series, "_lookup") || strings.Contains(series, "_prefetch_")) {
			line, end = series, " "
		} else {
			line = strings.TrimSuffix(line, ".0")
		}
		if !strings.Contains(got, "\n"+line+end) && !strings.Contains(got, "\n# TYPE "+line+end) {
			fail("no line %s", line)
		}
	}
}
