package replica

import (
	"io"
	"net/http"
	"net/http/httptest"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/internal/admission"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

type leadingNode struct{ Node }

func (leadingNode) IsLeader() bool                 { return true }
func (leadingNode) Leader() (cluster.Leader, bool) { return cluster.Leader{}, true }

func newAdmittingServer() *Server {
	return &Server{
		Server: rest.New(rest.Options{}.WithDefaults()),
		opts:   Options{Node: leadingNode{}, Planes: &Planes{decoders: admission.NewDecoders()}},
		bodies: newBodyBudget(),
	}
}

// commandRoute returns the server's route with a path, and adds it if necessary.
func (s *Server) commandRoute(path string) Route {
	routesMu.Lock()
	defer routesMu.Unlock()
	if i := slices.IndexFunc(s.Routes, func(rt Route) bool { return rt.Path == path }); i >= 0 {
		return s.Routes[i]
	}
	mutate := func(RequestOptions, rest.Values) (*Mutation, error) { return &Mutation{}, nil }
	route := Route{Path: path, Command: true, Mutate: mutate, load: newRouteLoad()}
	s.Routes = append(s.Routes, route)
	return route
}

var routesMu sync.Mutex

// postCommand sends a body that is declared to have the given size, and calls handle once it has been read.
func (s *Server) postCommand(target string, size int64, handle func(*http.Request)) error {
	r := httptest.NewRequest("POST", target, strings.NewReader("{}"+strings.Repeat(" ", shortBody)))
	r.ContentLength = size
	route := s.commandRoute(r.URL.Path)
	return s.withRouteBody(httptest.NewRecorder(), r, route, func(r *http.Request, _ validBody) error {
		handle(r)
		return nil
	})
}

func TestAdmission_BoundsTheBodies(t *testing.T) {
	for name, tt := range map[string]struct {
		size     int64
		released bool
		want     int64
	}{
		"long":           {size: 4 << 20, want: 8},
		"longest":        {size: 9 << 20, want: 4},
		"unknown length": {size: -1, want: 4},
		"released":       {size: -1, released: true, want: 10},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newAdmittingServer()
				var admitted atomic.Int64
				var requests sync.WaitGroup
				for range 10 {
					requests.Go(func() {
						err := s.postCommand("/", tt.size, func(r *http.Request) {
							admitted.Add(1)
							if tt.released {
								releaseBody(r)
							}
							time.Sleep(time.Second)
						})
						if err != nil {
							t.Errorf("got %v, want admission after a wait", err)
						}
					})
				}
				synctest.Wait()
				if got := admitted.Load(); got != tt.want {
					t.Errorf("got %d commands at a time, want %d", got, tt.want)
				}
				requests.Wait()
				if !s.bodies.bytes.TryAcquire(bodyBudgetBytes) || s.bodies.used.Load() != 0 {
					t.Errorf("got %d bytes in use after the last command, want none", s.bodies.used.Load())
				}
			})
		})
	}
}

func TestAdmission_WaitIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newAdmittingServer()
		s.bodies.bytes.TryAcquire(bodyBudgetBytes)
		wantBusyAfter := func(target string, want time.Duration) {
			began := time.Now()
			err := s.postCommand(target, -1, func(*http.Request) {})
			if took := time.Since(began); err == nil || rest.ProblemOf(err).Code != rest.CodeBusy || took != want {
				t.Errorf("%s: got %v after %v, want busy after %v", target, err, took, want)
			}
		}
		wantBusyAfter("/", admissionWait)
		wantBusyAfter("/?timeout=7s", 7*time.Second)
		wantBusyAfter("/?wait=false", DefaultHold)
		for range maxQueuedBodies {
			go func() { _ = s.postCommand("/flood?timeout=1s", maxBodyCost, func(*http.Request) {}) }()
		}
		synctest.Wait()
		wantBusyAfter("/flood", 0)
		wantBusyAfter("/other?timeout=7s", 7*time.Second)

		short := httptest.NewRequest("POST", "/", strings.NewReader("{}"))
		accept := func(*http.Request, validBody) error { return nil }
		if err := s.withRouteBody(httptest.NewRecorder(), short, s.commandRoute("/"), accept); err != nil {
			t.Errorf("short command: got %v, want it to need no budget", err)
		}
	})
}

// The streams of an HTTP/2 connection share a window, which the bodies that wait must not use up.
func TestAdmission_BurstOnOneHTTP2Connection(t *testing.T) {
	const commands = 16
	s := newAdmittingServer()
	var arrived sync.WaitGroup
	arrived.Add(commands)
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodPost {
			return
		}
		arrived.Done()
		arrived.Wait()
		accept := func(*http.Request, validBody) error { return nil }
		if err := s.withRouteBody(w, r, s.commandRoute("/"), accept); err != nil || r.ProtoMajor != 2 {
			t.Errorf("got %v over %s, want success over HTTP/2", err, r.Proto)
		}
	}))
	server.EnableHTTP2, server.Config.HTTP2 = true, s.HTTP.HTTP2
	server.StartTLS()
	defer server.Close()
	check := func(response *http.Response, err error) {
		if err != nil {
			t.Error(err)
			return
		}
		response.Body.Close()
	}
	check(server.Client().Get(server.URL)) // This opens the connection.
	body := "{}" + strings.Repeat(" ", 2<<20)
	var requests sync.WaitGroup
	for range commands {
		requests.Go(func() { // Without a length, only four are admitted at a time.
			check(server.Client().Post(server.URL, "", io.MultiReader(strings.NewReader(body))))
		})
	}
	requests.Wait()
}

func TestAdmission_CollectsReleasedBodies(t *testing.T) {
	forced := func() uint32 {
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		return stats.NumForcedGC
	}
	before := forced()
	newBodyBudget().collectGarbage(bodyBudgetBytes / 2)
	memlog.Eventually(t, "a collection has run", func() bool { return forced() > before })
}

func TestAdmission_BoundsDirectProposals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newAdmittingServer()
		route := Route{Method: "POST", Path: "/pins", Command: true, load: newRouteLoad()}
		post := func(handle func(*http.Request)) error {
			r := httptest.NewRequest("POST", "/", strings.NewReader("{}"))
			return s.withRouteBody(httptest.NewRecorder(), r, route, func(r *http.Request, _ validBody) error {
				handle(r)
				return nil
			})
		}
		committed := make(chan struct{})
		for range maxSlots {
			go func() {
				_ = post(func(r *http.Request) {
					<-committed
					s.Committed(r)
					<-t.Context().Done() // Its prefetch hangs.
				})
			}()
		}
		synctest.Wait()
		began := time.Now()
		err := post(func(*http.Request) {})
		if err == nil || rest.ProblemOf(err).Code != rest.CodeBusy || time.Since(began) != DefaultHold {
			t.Errorf("got %v after %s, want busy after %s", err, time.Since(began), DefaultHold)
		}
		if got := s.overloadProblems(); len(got) > 0 {
			t.Errorf("after one refusal: got %+v, want no problem", got)
		}
		for range 30 {
			go func() { _ = post(func(*http.Request) {}) }()
			time.Sleep(time.Second)
		}
		if got := s.overloadProblems(); len(got) != 1 || !strings.Contains(got[0].Detail, "POST /pins") {
			t.Errorf("after half a minute: got %+v, want a problem with the route", got)
		}
		close(committed)
		if err := post(func(*http.Request) {}); err != nil {
			t.Errorf("beside commands that wait for an MP server: got %v, want success", err)
		}
		time.Sleep(20 * time.Second)
		if got := s.overloadProblems(); len(got) > 0 {
			t.Errorf("after the overload: got %+v, want no problem", got)
		}
	})
}

// A client that sends its body slowly holds no decoder.
func TestAdmission_SlowUploadsDelayNoOtherCommand(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newAdmittingServer()
		accept := func(*http.Request, validBody) error { return nil }
		var uploads sync.WaitGroup
		for range runtime.GOMAXPROCS(0) {
			body, client := io.Pipe()
			uploads.Go(func() {
				r := httptest.NewRequest("POST", "/", body)
				if err := s.withRouteBody(httptest.NewRecorder(), r, s.commandRoute("/"), accept); err != nil {
					t.Errorf("slow upload: got %v, want success", err)
				}
			})
			uploads.Go(func() {
				_, _ = io.WriteString(client, "{")
				time.Sleep(20 * time.Second)
				_, _ = io.WriteString(client, "}")
				client.Close()
			})
		}
		synctest.Wait()
		began := time.Now()
		if err := s.postCommand("/", shortBody+2, func(*http.Request) {}); err != nil || time.Since(began) > 0 {
			t.Errorf("got %v after %s, want success at once", err, time.Since(began))
		}
		uploads.Wait()
	})
}
