package client

import (
	"net/http"
	"net/http/httptrace"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

func TestDelete_AsksAnUnsupportedRegistrationForItsVersionOnce(t *testing.T) {
	m := newHTTPMock(t, "a", func(w http.ResponseWriter, r *http.Request) {
		body := map[string]string{"/cache/objects": `{"accepted":1,"ok":true}`, "/lmc_version": `"0.7.0"`}[r.URL.Path]
		respondWith(200, body)(w, r)
	})
	c, server := newClient(t, ""), m.Server
	lookup := func(string) (directory.Server, bool) { return server, true }
	// The gate withholds a delete when it gets a connection, so the request for the version must not look like one.
	connections := 0
	ctx := httptrace.WithClientTrace(t.Context(),
		&httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connections++ }})
	for registration := 1; registration <= 2; registration++ {
		server.RegistrationID++
		if found := c.UnsupportedServers(lookup); len(found) > 0 {
			t.Errorf("got %+v for a new registration, want no problem", found)
		}
		for range 2 {
			if _, err := c.Delete(ctx, server, plan.Deletion{}); err == nil || !strings.Contains(err.Error(), "0.7.0") {
				t.Errorf("got %v, want an error with the version", err)
			}
		}
		if found := c.UnsupportedServers(lookup); len(found) != 1 {
			t.Errorf("got %+v, want one problem", found)
		}
		if got := m.requests(); len(got) != 3*registration || connections != 2*registration {
			t.Errorf("got %q, of which %d were traced, want two traced deletes and one more request for each of %d "+
				"registrations", got, connections, registration)
		}
	}
}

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
