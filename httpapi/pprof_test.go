package httpapi

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"
)

// withEchoProfiler installs a profiler that responds with the duration that net/http/pprof would use.
func withEchoProfiler(o *Options) {
	o.Profiler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, "seconds="+r.FormValue("seconds"))
	})
}

// requestProfile calls the server's handler without a network, as if the request came from remoteAddr. headers are
// pairs of name and value.
func requestProfile(r *rig, remoteAddr, target string, headers ...string) *httptest.ResponseRecorder {
	request := httptest.NewRequest(http.MethodGet, target, nil)
	request.RemoteAddr = remoteAddr
	for i := 0; i < len(headers); i += 2 {
		request.Header.Set(headers[i], headers[i+1])
	}
	response := httptest.NewRecorder()
	r.s.Handler().ServeHTTP(response, request)
	return response
}

func TestProfilesWithoutAuthenticationNeedADirectLoopbackClient(t *testing.T) {
	r := newRig(t, withEchoProfiler)
	for _, tt := range []struct {
		remoteAddr, host string
		headers          []string
		want             int
	}{
		{remoteAddr: "127.0.0.1:1", host: "127.0.0.1:9000", want: 200},
		{remoteAddr: "127.0.0.2:1", host: "localhost", want: 200},
		{remoteAddr: "[::1]:1", host: "[::1]:9000", want: 200},
		{remoteAddr: "[::ffff:127.0.0.1]:1", host: ":9000", want: 200},
		{remoteAddr: "192.0.2.1:1", host: "localhost", want: 403},
		{remoteAddr: "192.0.2.1:1", host: "localhost", headers: []string{"X-Forwarded-For", "127.0.0.1"}, want: 403},
		{remoteAddr: "127.0.0.1:1", host: "kv.example", want: 403},
		{remoteAddr: "127.0.0.1:1", host: "localhost", headers: []string{"X-Forwarded-For", "127.0.0.1"}, want: 403},
		{remoteAddr: "127.0.0.1:1", host: "localhost", headers: []string{"Forwarded", "for=192.0.2.1"}, want: 403},
		{remoteAddr: "127.0.0.1:1", host: "localhost", headers: []string{"X-Real-IP", "192.0.2.1"}, want: 403},
		{remoteAddr: "127.0.0.1:1", host: "localhost", headers: []string{"Via", "1.1 proxy"}, want: 403},
	} {
		for _, path := range []string{"/debug/pprof/", "/debug/pprof/heap"} {
			if got := requestProfile(r, tt.remoteAddr, "http://"+tt.host+path, tt.headers...); got.Code != tt.want {
				t.Errorf("%s with %+v: got status %d (%s), want %d", path, tt, got.Code, got.Body, tt.want)
			}
		}
	}
}

func TestProfilesWithAuthenticationNeedTheAdminRoleFromAnyAddress(t *testing.T) {
	r := newRig(t, withEchoProfiler, withTokens(t))
	for token, want := range map[string]int{"": 401, "read": 403, "operate": 403, "admin": 200} {
		for _, remoteAddr := range []string{"127.0.0.1:1", "192.0.2.1:1"} {
			got := requestProfile(r, remoteAddr, "http://localhost/debug/pprof/heap", "Authorization", "Bearer "+token)
			if got.Code != want {
				t.Errorf("token %q from %s: got status %d, want %d", token, remoteAddr, got.Code, want)
			}
		}
	}
}

func TestProfileDurationIsBounded(t *testing.T) {
	r := newRig(t, withEchoProfiler)
	for query, want := range map[string]string{ // An empty value stands for status 422.
		"": "seconds=", "seconds=120": "seconds=120", "seconds=9999&seconds=2": "seconds=2",
		"seconds=121": "", "seconds=0": "", "seconds=-1": "", "seconds=1e9": "", "seconds=inf": "",
	} {
		got := requestProfile(r, "127.0.0.1:1", "http://localhost/debug/pprof/trace?"+query)
		isWronglyAccepted := want == "" && got.Code != 422
		hasWrongBody := want != "" && got.Body.String() != want
		if isWronglyAccepted || hasWrongBody {
			t.Errorf("?%s: got status %d and %q, want %q, or 422 if that is empty", query, got.Code, got.Body, want)
		}
	}
}

func TestRunningProfileEndsWhenTheServerStops(t *testing.T) {
	started := make(chan struct{})
	r := newRig(t, func(o *Options) {
		o.DrainTimeout = time.Hour
		o.Profiler = http.HandlerFunc(func(w http.ResponseWriter, request *http.Request) {
			close(started)
			<-request.Context().Done()
			_, _ = io.WriteString(w, "partial profile")
		})
	})
	base, stop := r.serve()
	stopped := make(chan error, 1)
	go func() {
		<-started
		stopped <- stop()
	}()
	response, err := newClient(t).Get(base + "/debug/pprof/profile?seconds=120")
	if status, body := read(t, response, err); status != 200 || !strings.Contains(body, "partial profile") {
		t.Errorf("got status %d and %q, want 200 and the partial profile", status, body)
	}
	if err := <-stopped; err != nil {
		t.Errorf("stopping the server: %v", err)
	}
}
