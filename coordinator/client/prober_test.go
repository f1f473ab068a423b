package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/p2p"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// probedFleet is a directory and a transport whose responses a test can change.
type probedFleet struct {
	dir    *directory.Directory
	prober *Prober

	mu                    sync.Mutex
	respond               func(*http.Request) (*http.Response, error)
	requests              map[string]int // by path
	inFlight, maxInFlight int
	openPorts             map[string]p2p.Transport // by address; all other P2P ports refuse connections
}

func (f *probedFleet) RoundTrip(r *http.Request) (*http.Response, error) {
	f.mu.Lock()
	respond := f.respond
	f.requests[r.URL.Path]++
	f.inFlight++
	f.maxInFlight = max(f.maxInFlight, f.inFlight)
	f.mu.Unlock()
	defer func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.inFlight--
	}()
	return respond(r)
}

func (f *probedFleet) greet(_ context.Context, address string) (p2p.PortState, p2p.Transport) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.requests[address]++
	if transport, open := f.openPorts[address]; open {
		return p2p.PortOpen, transport
	}
	return p2p.PortRefused, p2p.UnknownTransport
}

func (f *probedFleet) setResponder(respond func(*http.Request) (*http.Response, error)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.respond = respond
}

// counts returns the number of requests for a path, and the highest number of concurrent requests.
func (f *probedFleet) counts(path string) (requests, maxInFlight int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.requests[path], f.maxInFlight
}

func (f *probedFleet) register(number int, lease uint64) {
	f.dir.Register(directory.Registration{
		ID: fmt.Sprint("mp-", number), IP: "127.0.0.1", HTTPPort: int64(number + 1), RegistrationID: lease}, 0)
}

// withProbedFleet runs test in virtual time, with a Prober whose requests never reach the network.
func withProbedFleet(t *testing.T, size int, test func(*testing.T, *probedFleet)) {
	synctest.Test(t, func(t *testing.T) {
		f := &probedFleet{dir: &directory.Directory{}, requests: map[string]int{}, respond: fixedResponse(200, "{}")}
		for i := range size {
			f.register(i, uint64(i+1))
		}
		f.prober = NewProber(func() []directory.Server { return f.dir.State().Servers }, "key", f)
		f.prober.TrackEngines(f.dir.Attached())
		f.prober.greet = f.greet
		ctx, cancel := context.WithCancel(t.Context())
		var serving sync.WaitGroup
		serving.Go(func() { _ = f.prober.Serve(ctx) })
		defer serving.Wait()
		defer cancel()
		test(t, f)
	})
}

func fixedResponse(status int, body string) func(*http.Request) (*http.Response, error) {
	return func(*http.Request) (*http.Response, error) {
		return &http.Response{StatusCode: status, Body: io.NopCloser(strings.NewReader(body))}, nil
	}
}

func refuseConnection(*http.Request) (*http.Response, error) {
	return nil, &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}
}

func neverRespond(r *http.Request) (*http.Response, error) {
	<-r.Context().Done()
	return nil, r.Context().Err()
}

func TestProber_ReportsAPortWithinAMinuteAndClearsIt(t *testing.T) {
	for want, fail := range map[string]func(*http.Request) (*http.Response, error){
		"connection refused": refuseConnection,
		"timed out":          neverRespond,
	} {
		withProbedFleet(t, 1, func(t *testing.T, f *probedFleet) {
			time.Sleep(5 * time.Second)
			f.setResponder(fail)
			time.Sleep(50 * time.Second)
			if got := f.prober.Result("mp-0"); got.PortError != want || !got.WasReachable {
				t.Errorf("got %+v, want the error %q of a port that was reachable", got, want)
			}
			f.register(0, 99)
			time.Sleep(2 * probeTick)
			if got := f.prober.Result("mp-0").PortError; got != want {
				t.Errorf("after a new registration at the same address: got the error %q, want %q", got, want)
			}
			f.setResponder(fixedResponse(404, ""))
			time.Sleep(20 * time.Second)
			if got := f.prober.Result("mp-0").PortError; got != "" {
				t.Errorf("after the port opened: got the error %q, want none", got)
			}
		})
	}
}

func TestProber_IgnoresABriefOutage(t *testing.T) {
	withProbedFleet(t, 1, func(t *testing.T, f *probedFleet) {
		f.setResponder(refuseConnection)
		time.AfterFunc(7*time.Second, func() { f.setResponder(fixedResponse(200, "{}")) })
		for range 60 {
			time.Sleep(time.Second)
			if got := f.prober.Result("mp-0").PortError; got != "" {
				t.Fatalf("got the error %q, want none", got)
			}
		}
	})
}

func TestProber_SendsNothingToRestoredServersUntilTheyRegister(t *testing.T) {
	withProbedFleet(t, 2, func(t *testing.T, f *probedFleet) {
		f.dir.MarkRestored(registry.NewestLevel) // as after a restore
		time.Sleep(5 * time.Minute)
		if _, concurrent := f.counts(""); concurrent > 0 || f.prober.Result("mp-0") != (ProbeResult{}) {
			t.Errorf("got requests or the result %+v, want neither", f.prober.Result("mp-0"))
		}
		f.register(0, 99)
		time.Sleep(10 * time.Second)
		if got, _ := f.counts("/healthcheck"); got != 1 {
			t.Errorf("after one server registered: got %d health checks, want 1", got)
		}
	})
}

func TestProber_BoundsItsLoadInALargeFleet(t *testing.T) {
	const size = 1500
	withProbedFleet(t, size, func(t *testing.T, f *probedFleet) {
		time.Sleep(30 * time.Second)
		if got, _ := f.counts("/healthcheck"); got < size || got > 2*size {
			t.Errorf("got %d health checks in 30 s, want one or two for each of %d servers", got, size)
		}
		if got, _ := f.counts("/status"); got == 0 || got > 30*maxStatusRequestsPerTick {
			t.Errorf("got %d status requests in 30 s, want 1 to %d", got, 30*maxStatusRequestsPerTick)
		}
		before, _ := f.counts("/healthcheck")
		time.Sleep(200 * time.Second)
		if got, _ := f.counts("/healthcheck"); got-before < size || got-before > 201*maxQuietChecksPerTick {
			t.Errorf("got %d health checks in 200 quiet seconds, want %d per second", got-before, maxQuietChecksPerTick)
		}
		f.setResponder(refuseConnection)
		time.Sleep(45 * time.Second)
		for i := range size {
			if f.prober.Result(fmt.Sprint("mp-", i)).PortError == "" {
				t.Fatalf("mp-%d: got no error after 45 s, want all closed ports reported", i)
			}
		}
		f.setResponder(fixedResponse(200, "{}"))
		time.Sleep(15 * time.Second)
		for i := range size {
			if got := f.prober.Result(fmt.Sprint("mp-", i)).PortError; got != "" {
				t.Fatalf("mp-%d: got the error %q 15 s after all ports opened, want none", i, got)
			}
		}
		f.setResponder(neverRespond)
		time.Sleep(30 * time.Second)
		if _, got := f.counts(""); got != maxProbesInFlight {
			t.Errorf("got up to %d concurrent requests, want %d", got, maxProbesInFlight)
		}
	})
}

func TestProber_ReadsTheServersStatus(t *testing.T) {
	for _, tt := range []struct {
		status int
		body   string
		want   ProbeResult
	}{
		{401, `{"detail":"Unauthorized"}`, ProbeResult{KeyRejected: true}},
		{401, `Jwt is missing`, ProbeResult{PortError: "a proxy responded with 401 Unauthorized", BehindProxy: true}},
		{403, `RBAC: access denied`, ProbeResult{PortError: "a proxy responded with 403 Forbidden", BehindProxy: true}},
		{200, `{"storage_manager":{"l2_eviction_controller":{"adapters":[]}}}`, ProbeResult{}},
		{200, `{"storage_manager":{"l2_eviction_controller":{"adapters":[{"eviction_policy":"noop"}]}}}`,
			ProbeResult{}},
		{200, `{"storage_manager":{"l2_eviction_controller":{"adapters":[{"eviction_policy":"LRU"}]}}}`,
			ProbeResult{EvictsFromL2: true}},
		{200, `{"is_healthy":false}`, ProbeResult{Unhealthy: "is_healthy is false"}},
		{200, `{"is_healthy":false,"storage_manager":{"is_healthy":false,"l1_manager":{"is_healthy":true},
			"l2_adapters":[{"is_healthy":false}]}}`, ProbeResult{Unhealthy: `is_healthy is false in "l2_adapters"`}},
		{503, `{"error":"engine not initialized"}`, ProbeResult{}},
		{200, `<html>`, ProbeResult{}},
		{200, `{}`, ProbeResult{}},
		{200, `{"registered_gpu_ids":[],"hash_algorithm":"blake3"}`,
			ProbeResult{NoEngines: true, HashAlgorithm: "blake3"}},
		{200, `{"registered_gpu_ids":[],"registered_non_cuda_instance_ids":[7]}`, ProbeResult{EngineDriven: true}},
		{200, `{"registered_gpu_ids":[7],"storage_manager":{"l1_manager":{"total_object_count":3}}}`,
			ProbeResult{LMCacheDriven: true, HasL1Keys: true}},
	} {
		withProbedFleet(t, 1, func(t *testing.T, f *probedFleet) {
			f.setResponder(statusResponder(tt.status, tt.body))
			time.Sleep(10 * time.Second)
			tt.want.WasReachable = true
			if got := f.prober.Result("mp-0"); got != tt.want {
				t.Errorf("%d %s: got %+v, want %+v", tt.status, tt.body, got, tt.want)
			}
		})
	}
}

// statusResponder passes the health check, and responds to GET /status as given.
func statusResponder(status int, body string) func(*http.Request) (*http.Response, error) {
	return func(r *http.Request) (*http.Response, error) {
		if r.URL.Path == "/healthcheck" {
			return fixedResponse(200, `{"status":"healthy"}`)(r)
		}
		return fixedResponse(status, body)(r)
	}
}

func TestProber_TellsAProxyFromTheServer(t *testing.T) {
	for _, tt := range []struct {
		status int
		body   string
		want   ProbeResult
	}{
		{503, "upstream connect error or disconnect/reset before headers", proxyFailure(503)},
		{502, "<html><h1>502 Bad Gateway</h1></html>", proxyFailure(502)},
		{504, "", proxyFailure(504)},
		{503, `{"message":"failure to get a peer from the ring-balancer"}`, proxyFailure(503)},
		{403, "RBAC: access denied", proxyFailure(403)},
		{400, "Client sent an HTTP request to an HTTPS server.", proxyFailure(400)},
		{503, `{"status":"unhealthy","reason":"engine not initialized"}`,
			ProbeResult{Unhealthy: `"engine not initialized"`}},
	} {
		withProbedFleet(t, 1, func(t *testing.T, f *probedFleet) {
			f.setResponder(fixedResponse(tt.status, tt.body))
			time.Sleep(15 * time.Second)
			if got := f.prober.Result("mp-0"); got != tt.want {
				t.Errorf("%d %s: got %+v, want %+v", tt.status, tt.body, got, tt.want)
			}
			f.setResponder(fixedResponse(200, "{}"))
			time.Sleep(15 * time.Second)
			if got := f.prober.Result("mp-0"); got != (ProbeResult{WasReachable: true}) {
				t.Errorf("after %d %s has ended: got %+v, want no finding", tt.status, tt.body, got)
			}
		})
	}
}

// A proxy may time out after it has forwarded a request, so its error does not say that the server refused.
func TestClient_GatewayErrorLeavesTheOutcomeUnknown(t *testing.T) {
	withProbedFleet(t, 1, func(t *testing.T, f *probedFleet) {
		server, _ := f.dir.Server("mp-0")
		f.setResponder(fixedResponse(504, "upstream request timeout"))
		client := New("", f)
		_, err := client.roundTrip(t.Context(), server, http.MethodPost, "/cache/prefetches", nil, nil)
		if e, ok := errors.AsType[*Error](err); !ok || e.Failure != plan.NoResponse {
			t.Errorf("got %v, want an error without an answer", err)
		}
	})
}

func TestProber_TracksTheAttachedEngines(t *testing.T) {
	engines := []attached.Engine{{Model: "a", World: 1}, {Model: "a", World: 2}, {Model: "b", World: 1}}
	withProbedFleet(t, 1, func(t *testing.T, f *probedFleet) {
		want := func(when string, loadable string) {
			t.Helper()
			var got []string
			for _, e := range engines {
				if f.dir.Attached().MayLoad("mp-0", e) {
					got = append(got, fmt.Sprint(e.Model, e.World))
				}
			}
			if strings.Join(got, " ") != loadable {
				t.Errorf("%s: got %q, want %q", when, got, loadable)
			}
		}
		for _, step := range []struct{ status, want string }{
			{`{"registered_gpu_ids":[1],"cache_context_meta":{"1":{"model_name":"a","world_size":2}}}`, "a2"},
			{`{"registered_gpu_ids":[1]}`, "a1 a2 b1"},
			{`{"registered_non_cuda_instance_ids":[1],"non_cuda_context_meta":{"1":{"model_name":"b","world_size":1}}}`,
				"b1"},
			{`{"registered_gpu_ids":[]}`, ""},
		} {
			f.setResponder(statusResponder(200, step.status))
			time.Sleep(statusProbeInterval + 5*time.Second)
			want(step.status, step.want)
		}
		f.dir.Attached().Observe("mp-0", []chunks.Family{{Model: "a", Ranks: chunks.KVRank(1, 0)}})
		want("after a store", "a1")
		f.setResponder(refuseConnection)
		time.Sleep(time.Minute)
		want("while the port is closed", "a1 a2 b1")
	})
}

func TestProber_PacesASlowServer(t *testing.T) {
	for _, c := range []struct {
		name, path string
		delay      time.Duration
		most       int // requests in an hour
	}{
		{"slow status", "/status", 3 * time.Second, 21}, // one per 183 s, and one that confirms the first
		{"status times out", "/status", time.Hour, 12},
		{"slow health check", "/healthcheck", 3 * time.Second, 90},
		{"health check times out", "/healthcheck", time.Hour, 90},
	} {
		withProbedFleet(t, 1, func(t *testing.T, f *probedFleet) {
			f.setResponder(func(r *http.Request) (*http.Response, error) {
				if r.URL.Path == c.path && !backoff.Sleep(r.Context(), c.delay) {
					return nil, r.Context().Err()
				}
				return fixedResponse(200, `{"registered_gpu_ids":[]}`)(r)
			})
			time.Sleep(time.Hour)
			if got, _ := f.counts(c.path); got < 5 || got > c.most {
				t.Errorf("%s: got %d requests in an hour, want 5 to %d", c.name, got, c.most)
			}
		})
	}
}

func TestIsHealthy_AcceptsOnlyTheServersOwnSuccess(t *testing.T) {
	c := NewForMonitoring("")
	for _, status := range []int{200, 302, 403, 404, 503} {
		mock := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/healthcheck" {
				w.Header().Set("Location", "/login")
				w.WriteHeader(status)
			}
		}))
		server := serverAt(t, "mp", mock.Listener.Addr().String())
		if got := IsHealthy(t.Context(), c, server); got != (status == 200) {
			t.Errorf("status %d: got healthy = %t", status, got)
		}
		mock.Close()
		if IsHealthy(t.Context(), c, server) {
			t.Error("a closed port counts as healthy")
		}
	}
}

// registerP2P registers a server with the lookup port 5555 and the transfer port 8500, and opens the given ports.
func (f *probedFleet) registerP2P(lease uint64, openPorts map[string]p2p.Transport) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.openPorts = openPorts
	f.dir.Register(directory.Registration{
		ID: "mp", IP: "127.0.0.1", HTTPPort: 1, P2PURL: "127.0.0.1:8500", MQPort: 5555, RegistrationID: lease}, 0)
}

func TestProber_ChecksTheP2PPortsOfEachRegistration(t *testing.T) {
	withProbedFleet(t, 0, func(t *testing.T, f *probedFleet) {
		const lookup, transfer = "127.0.0.1:5555", "127.0.0.1:8500"
		for i, tt := range []struct {
			open map[string]p2p.Transport
			want p2p.Ports
		}{
			{map[string]p2p.Transport{transfer: p2p.ZeroMQ},
				p2p.Ports{Lookup: p2p.PortRefused, Transfer: p2p.PortOpen}},
			{map[string]p2p.Transport{lookup: p2p.ZeroMQ},
				p2p.Ports{Transport: p2p.ZeroMQ, Lookup: p2p.PortOpen, Transfer: p2p.PortRefused}},
			{map[string]p2p.Transport{lookup: p2p.GRPC, transfer: p2p.ZeroMQ},
				p2p.Ports{Transport: p2p.GRPC, Lookup: p2p.PortOpen, Transfer: p2p.PortOpen}},
		} {
			f.registerP2P(uint64(i+1), tt.open)
			time.Sleep(10 * time.Second)
			if got := f.dir.Attached().Ports("mp"); got != tt.want {
				t.Errorf("open ports %v: got %+v, want %+v", tt.open, got, tt.want)
			}
		}
		before, _ := f.counts(lookup)
		time.Sleep(5 * time.Minute)
		if after, _ := f.counts(lookup); after != before {
			t.Errorf("got %d more connections to a port that is known to be open, want none", after-before)
		}
	})
}

func TestProber_DoesNotBlameTheP2PPortsOfAServerThatHasStopped(t *testing.T) {
	withProbedFleet(t, 0, func(t *testing.T, f *probedFleet) {
		f.setResponder(func(r *http.Request) (*http.Response, error) {
			f.setResponder(refuseConnection) // It stops right after its first health check.
			return fixedResponse(200, "{}")(r)
		})
		f.registerP2P(1, nil)
		time.Sleep(time.Minute)
		if got := f.dir.Attached().Ports("mp"); got != (p2p.Ports{}) {
			t.Errorf("got %+v, want nothing to be known", got)
		}
	})
}
