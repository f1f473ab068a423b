package simserver

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/pause"
)

// Server is one simulated MP server with one engine. Life cycle: New, Start, then anything,
// Stop or Kill.
type Server struct {
	opts   Options
	hasher *tokens.Hasher
	coord  *coordinator

	mu      sync.Mutex
	l1, l2  *tier
	tiers   []*tier // those that it has: both, or l1
	reports reports
	loading []*load          // prefetches that are under way
	loads   map[string]*load // those whose end nobody has been told yet
	sent    time.Time        // when all that others load from it has left
	stats   Stats

	listener net.Listener
	http     *http.Server
	end, cut context.CancelFunc
	own      errgroup.Group
	stopping sync.Once
	stopped  error
}

// Stats are counts since the start.
type Stats struct {
	Heartbeats int
	Registered int // how often
	Batches    int // of events that the coordinator has taken
	Entries    int // in these batches
	Lost       int // entries that it has not
	Deletes    int // requests on the server's own port
	Prefetches int
	L1, L2     int // objects held
}

// New creates a server that does nothing yet.
func New(o Options) (*Server, error) {
	o = o.withDefaults()
	if err := o.validate(); err != nil {
		return nil, err
	}
	h, err := tokens.New(o.Algorithm, o.ChunkSize)
	if err != nil {
		return nil, fmt.Errorf("simulated MP server: %w", err)
	}
	s := &Server{opts: o, hasher: h, coord: newCoordinator(o.Coordinators, o.Key, o.TLS), loads: map[string]*load{}}
	keep := map[string]bool{}
	for _, prompt := range o.Keep {
		for _, c := range s.chunksOf(prompt) {
			if o.Capacity == 0 || len(keep) < o.Capacity {
				keep[c.hash] = true
			}
		}
	}
	objects := o.Capacity * o.Ranks
	s.l1, s.l2 = newTier("l1", "dram", objects, keep), newTier("l2", o.Adapter, 4*objects, keep)
	s.tiers = []*tier{s.l1, s.l2}
	if o.MemoryOnly {
		s.tiers = s.tiers[:1]
	}
	return s, nil
}

// ID returns the server's instance_id.
func (s *Server) ID() string { return s.opts.ID }

// Addr returns the address of the server's own HTTP port.
func (s *Server) Addr() string { return s.listener.Addr().String() }

// Start listens, registers and has the chunk size confirmed, as for a first engine. It waits for
// that until ctx ends. The server then runs until Stop or Kill.
func (s *Server) Start(ctx context.Context) error {
	l, err := net.Listen("tcp", net.JoinHostPort(s.opts.IP, "0"))
	if err != nil {
		return fmt.Errorf("MP server %s: %w", s.opts.ID, err)
	}
	s.listener = l
	s.http = &http.Server{Handler: s.handler(), ReadHeaderTimeout: 10 * time.Second}
	running, end := context.WithCancel(context.WithoutCancel(ctx))
	asking, cut := context.WithCancel(context.WithoutCancel(ctx))
	s.end, s.cut = end, cut
	s.own.Go(func() error {
		if err := s.http.Serve(l); !errors.Is(err, http.ErrServerClosed) {
			return fmt.Errorf("MP server %s: %w", s.opts.ID, err)
		}
		return nil
	})
	if err := s.join(ctx); err != nil {
		return errors.Join(fmt.Errorf("MP server %s: %w", s.opts.ID, err), s.Kill())
	}
	s.own.Go(func() error { s.keepRegistered(running, asking); return nil })
	if s.opts.Flush > 0 {
		s.own.Go(func() error { s.keepReporting(running); return nil })
	}
	return nil
}

// join registers and binds the chunk size, again and again while nobody can answer.
func (s *Server) join(ctx context.Context) error {
	for {
		err := s.register(ctx)
		if err == nil {
			err = s.coord.call(ctx, http.MethodPut, "/config/chunk-size",
				fmt.Appendf(nil, `{"chunk_size":%d}`, s.opts.ChunkSize))
		}
		var refused *refusal
		switch {
		case err == nil:
			return nil
		case errors.As(err, &refused) && refused.status < 500:
			return err
		case !pause.For(ctx, 200*time.Millisecond):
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
	if s.opts.Peers != nil {
		p2p = s.Addr()
	}
	body, err := json.Marshal(map[string]any{
		"instance_id": s.opts.ID, "ip": host, "http_port": n, "metadata": map[string]string{},
		"chunk_size": s.opts.ChunkSize, "p2p_advertised_url": p2p, "mq_port": 0,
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
	s.reports.declare = true
	return nil
}

// keepRegistered sends heartbeats until running ends, and registers again when it is told that it is
// not known. What it has asked goes on until asking ends.
func (s *Server) keepRegistered(running, asking context.Context) {
	known := true
	for pause.For(running, s.opts.Heartbeat) {
		if !known {
			known = s.register(asking) == nil
			continue
		}
		err := s.coord.call(asking, http.MethodPut, "/instances/"+url.PathEscape(s.opts.ID)+"/heartbeat", nil)
		var refused *refusal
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

// Stop deregisters and then sends what is left to report, in LMCache's order. It waits for the last
// heartbeat first, which would otherwise come later. Again, it only returns the same error.
func (s *Server) Stop() error {
	s.stopping.Do(func() { s.stopped = s.stop() })
	return s.stopped
}

func (s *Server) stop() error {
	if s.http == nil { // it was never started
		return nil
	}
	defer s.cut()
	failed := s.halt()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	defer s.coord.close()
	err := s.coord.call(ctx, http.MethodDelete, "/instances/"+url.PathEscape(s.opts.ID), nil)
	if err != nil {
		err = fmt.Errorf("MP server %s: deregister: %w", s.opts.ID, err)
	}
	if s.opts.Flush > 0 {
		s.report(ctx)
	}
	return errors.Join(failed, err)
}

// Kill ends the server without a word, like kill -9.
func (s *Server) Kill() error {
	s.cut()
	defer s.coord.close()
	return s.halt()
}

// halt ends everything that runs by itself.
func (s *Server) halt() error {
	s.end()
	_ = s.http.Close() // its connections end, too; nothing else could fail
	return s.own.Wait()
}

// chunk is a whole chunk of a prompt.
type chunk struct {
	hash   string
	tokens []uint32
	offset int // of its first token
}

func (s *Server) chunksOf(prompt []int64) []chunk {
	ids := make([]uint32, len(prompt))
	for i, id := range prompt {
		ids[i] = uint32(id)
	}
	all := make([]chunk, len(ids)/s.opts.ChunkSize)
	hashes := s.hasher.Hashes(nil, ids)
	for i := range all {
		width, at := len(hashes)/len(all), i*s.opts.ChunkSize
		all[i] = chunk{string(hashes[i*width : (i+1)*width]), ids[at : at+s.opts.ChunkSize], at}
	}
	return all
}

// Serve does what an engine with a prompt makes the server do: it reads the chunks that are
// there, and stores the others in all tiers. It returns the number of tokens stored.
func (s *Server) Serve(prompt []int64) (stored int) {
	all := s.chunksOf(prompt)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.arrive()
	found := map[object]bool{}
	s.each(all, func(t *tier, o object, _ *chunk) {
		if t.use(o) {
			found[o] = true
			s.reports.access(s, t, o)
		}
	})
	s.each(all, func(t *tier, o object, c *chunk) {
		if found[o] {
			return
		}
		t.put(o)
		s.reports.store(s, t, o, c)
		if t == s.l1 && o.rank == 0 {
			stored += len(c.tokens)
		}
	})
	s.touch(all, func(o object) bool { return found[o] })
	s.touch(all, func(o object) bool { return !found[o] })
	s.evict()
	return stored
}

// touch makes some parts of a prompt the youngest, and of these its beginning, so that this is evicted last: the rest
// is of no use without it. LMCache does the same with what it reads, and then with what it stores.
func (s *Server) touch(all []chunk, which func(object) bool) {
	for _, t := range s.tiers {
		for _, c := range slices.Backward(all) {
			for rank := range s.opts.Ranks {
				if o := (object{c.hash, rank}); which(o) {
					t.use(o)
				}
			}
		}
	}
}

// each calls do for every rank's part of some chunks, in one tier after the other.
func (s *Server) each(all []chunk, do func(*tier, object, *chunk)) {
	for _, t := range s.tiers {
		for i := range all {
			for rank := range s.opts.Ranks {
				do(t, object{all[i].hash, rank}, &all[i])
			}
		}
	}
}

// evict makes room. The caller holds mu.
func (s *Server) evict() {
	for _, t := range s.tiers {
		for _, o := range t.overflow() {
			s.reports.remove(s, t, o)
		}
	}
}

// Holds returns how many tokens of a prompt, from its beginning, the server has with all ranks.
func (s *Server) Holds(prompt []int64) (n int) {
	all := s.chunksOf(prompt)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.arrive()
	for _, c := range all {
		for rank := range s.opts.Ranks {
			if o := (object{c.hash, rank}); s.l1.at[o] == nil && s.l2.at[o] == nil {
				return n
			}
		}
		n += len(c.tokens)
	}
	return n
}

// Stats returns the counts so far.
func (s *Server) Stats() Stats {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := s.stats
	st.L1, st.L2, st.Lost = len(s.l1.at), len(s.l2.at), s.reports.dropped
	return st
}
