package httpapi

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// runInVirtualTime runs a subtest in its own synctest bubble.
func runInVirtualTime(t *testing.T, name string, test func(*testing.T)) {
	t.Helper()
	t.Run(name, func(t *testing.T) { synctest.Test(t, test) })
}

// mustDecode checks a response's status, and decodes its JSON body into v.
func mustDecode(t testing.TB, w *httptest.ResponseRecorder, status int, v any) {
	t.Helper()
	if err := json.Unmarshal(w.Body.Bytes(), v); err != nil || w.Code != status {
		t.Fatalf("got response %d %s (decoding error: %v), want status %d and JSON", w.Code, w.Body, err, status)
	}
}

func wantEqual[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: got %+v, want %+v", what, got, want)
	}
}

func wantAtMost(t testing.TB, what string, got, limit int) {
	t.Helper()
	if got > limit {
		t.Errorf("%s: got %d, want at most %d", what, got, limit)
	}
}

func wantContains(t testing.TB, what, got string, substrings ...string) {
	t.Helper()
	for _, want := range substrings {
		if !strings.Contains(got, want) {
			t.Errorf("%s: got %#.2000q, want it to contain %#q", what, got, want)
		}
	}
}

func wantNotContains(t testing.TB, what, got string, substrings ...string) {
	t.Helper()
	for _, unwanted := range substrings {
		if strings.Contains(got, unwanted) {
			t.Errorf("%s: got %#.2000q, want no %#q in it", what, got, unwanted)
		}
	}
}

// wantElapsed checks that the time since start is at least want, and exceeds it by at most slack.
func wantElapsed(t testing.TB, start time.Time, want, slack time.Duration) {
	t.Helper()
	if got := time.Since(start); got < want || got > want+slack {
		t.Errorf("elapsed time: got %v, want %v to %v", got, want, want+slack)
	}
}

// wantResponse checks a response's status, and that its body contains the substrings.
func wantResponse(t testing.TB, w *httptest.ResponseRecorder, status int, substrings ...string) {
	t.Helper()
	if w.Code != status {
		t.Errorf("got response %d %.2000s, want status %d", w.Code, w.Body, status)
	}
	wantContains(t, "response body", w.Body.String(), substrings...)
}

// wantHTTPResponse is like wantResponse for a response from the network. It closes the body.
func wantHTTPResponse(t testing.TB, resp *http.Response, err error, status int, substrings ...string) {
	t.Helper()
	code, body := read(t, resp, err)
	if code != status {
		t.Fatalf("got response %d %s, want status %d", code, body, status)
	}
	wantContains(t, "response body", body, substrings...)
}

func wantHeader(t testing.TB, w *httptest.ResponseRecorder, name, want string) {
	t.Helper()
	if got := w.Header().Get(name); got != want {
		t.Errorf("header %s: got %q, want %q", name, got, want)
	}
}

// wantEmptyHeader checks that a header is present, but has no value.
func wantEmptyHeader(t testing.TB, w *httptest.ResponseRecorder, name string) {
	t.Helper()
	if got := w.Header().Values(name); len(got) != 1 || got[0] != "" {
		t.Errorf("header %s: got %q, want one empty value", name, got)
	}
}

// wantMetrics checks that /metrics has the samples, each of which is a series followed by its value.
func wantMetrics(t testing.TB, r *rig, samples ...string) {
	t.Helper()
	metrics := r.get("/metrics").Body.String()
	for _, sample := range samples {
		space := strings.LastIndex(sample, " ")
		series, want := sample[:space], sample[space+1:]
		got := "no sample"
		if _, after, found := strings.Cut(metrics, "\n"+series+" "); found {
			got, _, _ = strings.Cut(after, "\n")
		}
		wantEqual(t, series, got, want)
	}
}
