package simserver

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Server is one simulated MP server process with its engines. Create it with New, call Start, and end it with Stop or
// Kill. The engine methods also work on a server that was never started.
type Server struct {
	opts    Options
	hasher  *tokens.Hasher
	coord   *coordinator
	engines []*Engine // the default engine is first
	handler http.Handler

	serving    atomic.Bool   // the HTTP port accepts requests
	reportSlot chan struct{} // semaphore that keeps event reports in order

	// group.mu guards the fields below.
	*group
	cache        *mpmodel.Server
	lookups      map[string]lookupTokens // by model
	loseReports  bool
	delayReports bool
	stats        Stats // only the counters of requests to the coordinator

	addr           string
	http           *http.Server // nil if the server has a Transport
	stopLoops      context.CancelFunc
	cancelRequests context.CancelFunc
	goroutines     errgroup.Group
	stopOnce       sync.Once
	stopErr        error
}

// group is what the servers of a Fleet share.
type group struct {
	mu       sync.Mutex               // serializes all calls to their cache models, which call each other
	peerList atomic.Pointer[peerList] // the latest response of GET /instances
}

// New creates a server that is not running yet.
func New(o Options) (*Server, error) {
	if o.Peers != nil {
		return nil, errors.New("simulated MP server: only a Fleet can have P2P")
	}
	return newInGroup(o, &group{})
}

func newInGroup(o Options, g *group) (*Server, error) {
	o = o.withDefaults()
	if err := o.validate(); err != nil {
		return nil, err
	}
	h, err := tokens.New(o.Algorithm, o.ChunkSize)
	if err != nil {
		return nil, fmt.Errorf("simulated MP server: %w", err)
	}
	s := &Server{opts: o, hasher: h, coord: newCoordinator(o), reportSlot: make(chan struct{}, 1), group: g}
	s.handler = s.routes()
	if o.Transport != nil {
		s.addr = net.JoinHostPort(o.IP, strconv.Itoa(o.Port))
	}
	config := o.modelConfig()
	for _, spec := range config.Engines {
		s.engines = append(s.engines, &Engine{server: s, spec: spec})
	}
	for _, prompt := range o.Keep {
		for _, c := range s.engines[0].hash(prompt).Chunks {
			if o.Capacity == 0 || len(config.Keep) < o.Capacity {
				config.Keep[c.Hash] = true
			}
		}
	}
	s.cache = mpmodel.New(s.now(), config)
	return s, nil
}

func (s *Server) now() time.Time { return s.opts.Clock.Now() }

// ID returns the server's instance_id.
func (s *Server) ID() string { return s.opts.ID }

// Addr returns the address of the server's own HTTP port. Without a Transport, the address is known after Start.
func (s *Server) Addr() string { return s.addr }

// Start opens the HTTP port, registers, and has the chunk size confirmed, as LMCache does for its first engine. It
// retries until ctx ends. The server then runs until Stop or Kill.
func (s *Server) Start(ctx context.Context) error {
	if s.opts.Transport == nil {
		if err := s.listen(); err != nil {
			return fmt.Errorf("MP server %s: %w", s.opts.ID, err)
		}
	}
	s.serving.Store(true)
	loops, stopLoops := context.WithCancel(context.WithoutCancel(ctx))
	requests, cancelRequests := context.WithCancel(context.WithoutCancel(ctx))
	s.stopLoops = stopLoops
	s.cancelRequests = cancelRequests
	if err := s.join(ctx); err != nil {
		return errors.Join(fmt.Errorf("MP server %s: %w", s.opts.ID, err), s.Kill())
	}
	s.mu.Lock()
	s.cache.Start()
	s.mu.Unlock()
	s.goroutines.Go(func() error { s.keepRegistered(loops, requests); return nil })
	if s.opts.Peers != nil && s.opts.PeerDiscovery > 0 {
		s.goroutines.Go(func() error { s.keepDiscovering(loops, requests); return nil })
	}
	if s.opts.Flush > 0 {
		s.goroutines.Go(func() error { s.keepReporting(loops, requests); return nil })
	}
	return nil
}

func (s *Server) listen() error {
	l, err := net.Listen("tcp", net.JoinHostPort(s.opts.IP, "0"))
	if err != nil {
		return err
	}
	s.addr = l.Addr().String()
	s.http = &http.Server{Handler: s.handler, ReadHeaderTimeout: 10 * time.Second}
	s.goroutines.Go(func() error {
		if err := s.http.Serve(l); !errors.Is(err, http.ErrServerClosed) {
			return fmt.Errorf("MP server %s: %w", s.opts.ID, err)
		}
		return nil
	})
	return nil
}

// join registers and binds the chunk size. It retries while no replica is available.
func (s *Server) join(ctx context.Context) error {
	for {
		err := s.register(ctx)
		if err == nil {
			err = s.coord.call(ctx, http.MethodPut, "/config/chunk-size",
				fmt.Appendf(nil, `{"chunk_size":%d}`, s.opts.ChunkSize))
		}
		var refused *rejection
		switch {
		case err == nil:
			return nil
		case errors.As(err, &refused) && refused.status < 500:
			return err
		case !backoff.Sleep(ctx, 200*time.Millisecond):
			return err
		}
	}
}

func (s *Server) register(ctx context.Context) error {
	host, port, err := net.SplitHostPort(s.Addr())
	if err != nil {
		return err
	}
	n, err := strconv.Atoi(port)
	if err != nil {
		return err
	}
	p2p := ""
	mqPort := 0
	if s.opts.Peers != nil {
		p2p = s.Addr()
		mqPort = n
	}
	body, err := json.Marshal(map[string]any{
		"instance_id": s.opts.ID, "ip": host, "http_port": n, "metadata": map[string]string{},
		"chunk_size": s.opts.ChunkSize, "p2p_advertised_url": p2p, "mq_port": mqPort,
	})
	if err != nil {
		return err
	}
	if err := s.coord.call(ctx, http.MethodPost, "/instances", body); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stats.Registered++
	s.cache.DeclareCapacities()
	return nil
}

// keepRegistered sends heartbeats until loop ends, and registers again after a 404 response. A request in flight
// continues until requests ends.
func (s *Server) keepRegistered(loop, requests context.Context) {
	known := true
	for backoff.Sleep(loop, s.opts.Heartbeat) {
		if !known {
			known = s.register(requests) == nil
			continue
		}
		err := s.coord.call(requests, http.MethodPut, "/instances/"+url.PathEscape(s.opts.ID)+"/heartbeat", nil)
		var refused *rejection
		switch {
		case err == nil:
			s.mu.Lock()
			s.stats.Heartbeats++
			s.mu.Unlock()
		case errors.As(err, &refused) && refused.status == http.StatusNotFound:
			known = false
		}
	}
}

// Stop closes the HTTP port, deregisters, stops serving its peers and reports the remaining events, in LMCache's order.
// It first waits for a heartbeat in flight, which could otherwise arrive after the deregistration. Stop is idempotent.
func (s *Server) Stop() error {
	s.stopOnce.Do(func() { s.stopErr = s.stop() })
	return s.stopErr
}

func (s *Server) stop() error {
	if !s.serving.Load() { // never started, or killed
		return nil
	}
	defer s.cancelRequests()
	if s.opts.PeerDiscovery < 0 { // Peers that do not poll drop the server only when it stops.
		s.stopCache()
	}
	haltErr := s.halt()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	defer s.coord.close()
	err := s.coord.call(ctx, http.MethodDelete, "/instances/"+url.PathEscape(s.opts.ID), nil)
	if err != nil {
		err = fmt.Errorf("MP server %s: deregister: %w", s.opts.ID, err)
	}
	s.stopCache()
	s.Report(ctx)
	return errors.Join(haltErr, err)
}

// Kill ends the server without notifying the coordinator, like kill -9.
func (s *Server) Kill() error {
	if !s.serving.Load() { // never started, or already ended
		return nil
	}
	s.cancelRequests()
	defer s.coord.close()
	s.stopCache()
	return s.halt()
}

// stopCache makes the server's engines and peers find it stopped. It is idempotent.
func (s *Server) stopCache() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cache.Running() {
		s.cache.Stop(s.now())
	}
}

// halt closes the HTTP port and waits for the server's goroutines.
func (s *Server) halt() error {
	s.serving.Store(false)
	s.stopLoops()
	if s.http != nil {
		_ = s.http.Close() // the only possible error is that of closing the listener
	}
	return s.goroutines.Wait()
}
