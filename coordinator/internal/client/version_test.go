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
			repeats    bool
		}{
			{200, `"0.5.7.post1"`, "0.5.7.post1", false},
			{200, `"0.5.8.dev3+g1a2b"`, "0.5.8.dev3+g1a2b", false},
			{200, `""`, "", false},
			{200, `"1\u001b[2J"`, "", false},
			{200, `{"version":1}`, "", false},
			{404, `{"detail":"Not Found"}`, "", false},
			{503, ``, "", true},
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
