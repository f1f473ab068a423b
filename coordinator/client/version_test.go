package client

import (
	"net/http"
	"testing"
	"time"
)

func TestProber_AsksEachRegistrationForItsVersion(t *testing.T) {
	withProbedFleet(t, 1, func(t *testing.T, f *probedFleet) {
		for i, tt := range []struct {
			status     int
			body, want string
			repeats    bool // the Prober asks again
		}{
			{status: 200, body: `"0.5.7.post1"`, want: "0.5.7.post1"},
			{status: 200, body: `"0.5.8.dev3+g1a2b"`, want: "0.5.8.dev3+g1a2b"},
			{status: 200, body: `""`},
			{status: 200, body: `"1\u001b[2J"`},
			{status: 200, body: `{"version":1}`},
			{status: 404, body: `{"detail":"Not Found"}`},
			{status: 503, repeats: true},
		} {
			f.setResponder(func(r *http.Request) (*http.Response, error) {
				if r.URL.Path == "/lmc_version" {
					return fixedResponse(tt.status, tt.body)(r)
				}
				return fixedResponse(200, "{}")(r)
			})
			before, _ := f.counts("/lmc_version")
			f.register(0, uint64(100+i))
			time.Sleep(3 * statusProbeInterval)
			after, _ := f.counts("/lmc_version")
			got := f.prober.Result("mp-0")
			if got != (ProbeResult{WasReachable: true, Version: tt.want}) || (after-before > 1) != tt.repeats {
				t.Errorf("%+v: got %+v after %d requests", tt, got, after-before)
			}
		}
	})
}
