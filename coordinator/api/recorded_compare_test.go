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

// checkNodeRequests compares the requests that the MP servers received with the recorded ones.
func (r *row) checkNodeRequests(t *testing.T, requests []nodeRequest) {
	t.Helper()
	wanted := r.Nodes
	if deviation, deviates := deviations[r.Name]; deviates && deviation.nodes != "" {
		if r.Verdict == "contract" {
			t.Errorf("%s: a deviation must not change the requests to MP servers of a contract row", r.Name)
		}
		wanted = nil
		if err := json.Unmarshal([]byte(deviation.nodes), &wanted); err != nil {
			t.Fatal(err)
		}
	} else if r.Verdict == "defect" && r.Request == nil {
		t.Errorf("%s: the row is a defect; add the expected requests to MP servers to deviations", r.Name)
	}
	if len(requests)+len(wanted) > 0 && !reflect.DeepEqual(requests, wanted) {
		t.Errorf("%s: got requests to MP servers\n%+v\nwant\n%+v", r.Name, requests, wanted)
	}
}

// checkResponse compares a response with the recorded one, as the row's verdict requires. Request counters are compared
// only if singleReplica is true, because each replica counts its own requests.
func (r *row) checkResponse(t *testing.T, w *httptest.ResponseRecorder, singleReplica bool) {
	t.Helper()
	fail := func(format string, args ...any) {
		t.Helper()
		t.Errorf("%s (%s): %s; got %d %.1000s", r.Name, r.Verdict, fmt.Sprintf(format, args...), w.Code, w.Body)
	}
	status, wanted := r.Response.Status, r.Response.Body
	deviation, deviates := deviations[r.Name]
	switch {
	case deviates:
		status = deviation.status
		wanted = nil
		if err := json.Unmarshal([]byte(deviation.body), &wanted); err != nil {
			t.Fatal(err)
		}
	case r.Verdict == "defect":
		fail("the row is a defect; add the expected response to deviations")
		return
	}
	if w.Code != status {
		fail("want %d %v", status, wanted)
		return
	}
	if challenge := r.Response.Headers["www-authenticate"]; w.Header().Get("WWW-Authenticate") != challenge {
		fail("want WWW-Authenticate %q", challenge)
	}
	isAPIDocument := r.Request.Path == "/openapi.json" && status == 200
	bothEmpty := w.Body.Len() == 0 && (wanted == nil || wanted == "")
	acceptsAnyBody := deviates && deviation.body == "null"
	if isAPIDocument || bothEmpty || acceptsAnyBody {
		return
	}
	if strings.HasPrefix(r.Request.Path, "/metrics") && status == 200 {
		r.checkMetrics(fail, w.Body.String(), singleReplica)
		return
	}
	var got any
	if err := json.Unmarshal(w.Body.Bytes(), &got); err != nil {
		fail("%v", err)
		return
	}
	if r.Verdict == "shape" && !deviates {
		wanted = shapeOf(wanted, r.Request.Path, status)
	}
	if stats, ok := wanted.(map[string]any); ok && !singleReplica {
		delete(stats, "lookups") // Each replica counts only its own lookups.
	}
	if where := firstDifference(wanted, got); where != "" {
		text, _ := json.Marshal(wanted)
		fail("differs at %s, want %s", where, text)
	}
}

// shapeOf relaxes a recorded body for a row with the verdict "shape". It may modify the body.
func shapeOf(body any, path string, status int) any {
	if status >= 400 {
		return withoutMessages(body)
	}
	if path == "/status" {
		// LMCache runs its first health check only after one interval, so the recording has no times.
		loops := body.(map[string]any)["background_loops"].(map[string]any)
		health := loops["health"].(map[string]any)
		health["last_success_timestamp"] = "<seconds>"
		health["seconds_since_last_success"] = "<seconds>"
	}
	return body
}

// withoutMessages removes the human-readable messages from a decoded error response.
func withoutMessages(v any) any {
	switch v := v.(type) {
	case map[string]any:
		delete(v, "msg")
		if _, text := v["detail"].(string); text {
			delete(v, "detail")
		}
		for k := range v {
			v[k] = withoutMessages(v[k])
		}
	case []any:
		for i := range v {
			v[i] = withoutMessages(v[i])
		}
	}
	return v
}

// endOfPath ends the path of a scalar that differs, so that the path is not empty even at the top level.
const endOfPath = " "

// firstDifference returns the path of a recorded value that got lacks, or "" if there is none. Additional fields are
// allowed, because LMCache's clients read fields by name.
func firstDifference(recorded, got any) string {
	switch want := recorded.(type) {
	case map[string]any:
		have, ok := got.(map[string]any)
		for k, v := range want {
			if !ok || firstDifference(v, have[k]) != "" {
				return "." + k + firstDifference(v, have[k])
			}
		}
		return ""
	case []any:
		have, ok := got.([]any)
		if !ok || len(have) != len(want) {
			return fmt.Sprintf("[%d of %d]", len(have), len(want))
		}
		for i, v := range want {
			if where := firstDifference(v, have[i]); where != "" {
				return fmt.Sprintf("[%d]%s", i, where)
			}
		}
		return ""
	case string:
		if matchesRecordedString(want, got) {
			return ""
		}
		return endOfPath
	}
	if recorded != got {
		return endOfPath
	}
	return ""
}

// matchesRecordedString reports whether got matches a string of the recording. The recording has placeholders, such as
// "<time>", for values that change from run to run. Any other string must be equal.
func matchesRecordedString(recorded string, got any) bool {
	text, _ := got.(string)
	number, isNumber := got.(float64)
	switch recorded {
	case "<time>":
		const minUnixSeconds = 5e8 // Tells a Unix time from a duration.
		return isNumber && number > minUnixSeconds
	case "<seconds>":
		return isNumber || got == nil // An age is null at a replica that does not know it.
	case "<count>", "<size>":
		return isNumber
	case "mp-<uuid>":
		return generatedIDPattern.MatchString(text)
	default:
		return got != nil && text == recorded
	}
}

var generatedIDPattern = regexp.MustCompile(`^mp-[0-9a-f]{32}$`)

// checkMetrics checks that got has LMCache's metrics, with their types, labels and values.
func (r *row) checkMetrics(fail func(string, ...any), got string, singleReplica bool) {
	for _, line := range r.Response.Body.([]any) {
		line := strings.TrimPrefix(line.(string), "# TYPE ")
		hasPrefix := func(prefix string) bool { return strings.HasPrefix(line, prefix) }
		if slices.ContainsFunc(ignoredMetricPrefixes, hasPrefix) {
			continue
		}
		series, value, _ := strings.Cut(line, " ")
		isPlaceholder := strings.HasPrefix(value, "<")
		countsRequests := strings.Contains(series, "_lookup") || strings.Contains(series, "_prefetch_")
		isSplitAcrossReplicas := countsRequests && !singleReplica

		wanted := strings.TrimSuffix(line, ".0") + "\n"
		if isPlaceholder || isSplitAcrossReplicas {
			wanted = series + " " // with any value
		}
		if !strings.Contains(got, "\n"+wanted) && !strings.Contains(got, "\n# TYPE "+wanted) {
			fail("want the line %s", strings.TrimSpace(wanted))
		}
	}
}
