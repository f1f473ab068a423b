package main

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/replay"
	"github.com/kvctrl/kvctrl/internal/sim/routing"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	startTimeout = 3 * time.Minute
	// subscribeTime is how long a new router gets to receive the index from kvctrl, in real time.
	subscribeTime = 5 * time.Second
)

// stack is everything that a run starts.
type stack struct {
	options
	clock *replay.Clock
	dir   string

	engines       *engines
	engineServers []*httptest.Server
	eventAddrs    []string // by engine: where kvctrl publishes its KV events
	replica       *exec.Cmd
	routerURLs    []string
	routerCmds    []*exec.Cmd
}

func (s *stack) usesKVCtrl() bool { return s.policy == "kv_aware" }

func (s *stack) start(ctx context.Context) (err error) {
	if s.dir, err = os.MkdirTemp("", "kvctrl-routerbench-"); err != nil {
		return err
	}
	addrs, err := freeAddrs(1 + s.servers)
	if err != nil {
		return err
	}
	coordinator := addrs[0]
	s.eventAddrs = addrs[1:]
	server := simserver.Options{
		Model: model, ChunkSize: chunkSize, Capacity: s.capacity, MemoryOnly: true, EvictionInterval: -1,
		LocalLookups: true, Coordinators: []string{"http://" + coordinator}, Patience: requestTimeout,
		// The servers report in real time. The trace clock is set back after a pause, which would delay their events.
		Flush: time.Duration(float64(time.Second) / s.speed),
	}
	if !s.usesKVCtrl() {
		server.Flush = -1
	}
	fleet, err := simserver.NewFleet(simserver.FleetOptions{Servers: s.servers, Server: server})
	if err != nil {
		return err
	}
	s.engines = &engines{
		fleet: fleet, clock: s.clock, arrivals: make(chan chan time.Time),
		result: routing.NewResult(s.servers), last: make([]*prefill, s.servers),
	}
	for i := range s.servers {
		s.engineServers = append(s.engineServers, httptest.NewServer(s.engines.handler(i)))
	}
	if s.usesKVCtrl() {
		if err := s.startReplica(ctx, coordinator); err != nil {
			return err
		}
		if err := fleet.Start(ctx); err != nil {
			return err
		}
	}
	if err := s.restartRouters(ctx); err != nil {
		return err
	}
	// The routers take their event sources only at startup, so they start with all engines.
	return s.changeWorkers(ctx, "/remove_worker")
}

func (s *stack) startReplica(ctx context.Context, addr string) (err error) {
	podMap := fmt.Appendf(nil, "block_size: %d\nservers:\n", chunkSize)
	for i, engine := range s.engineServers {
		podMap = fmt.Appendf(podMap, "  %s: {pods: [{address: %q, events: %q}]}\n",
			s.engines.fleet.Server(i).ID(), engine.Listener.Addr(), "tcp://"+s.eventAddrs[i])
	}
	if err := os.WriteFile(filepath.Join(s.dir, "map.yml"), podMap, 0o600); err != nil {
		return err
	}
	s.replica, err = s.launch(ctx, "http://"+addr+"/readyz", s.kvctrld, "coordinator", "--host", "127.0.0.1",
		"--port", portOf(addr), "--peer-addr", "127.0.0.1:0", "--data-dir", filepath.Join(s.dir, "data"),
		"--chunk-size", strconv.Itoa(chunkSize), "--kv-events-map", filepath.Join(s.dir, "map.yml"))
	return err
}

// restartRouters replaces the running routers, if any, with new ones.
func (s *stack) restartRouters(ctx context.Context) error {
	kill(s.routerCmds...)
	s.routerCmds, s.routerURLs = nil, nil
	flags := []string{"--host", "127.0.0.1", "--prometheus-host", "127.0.0.1", "--policy", s.policy,
		"--disable-retries", "--worker-urls"}
	for _, engine := range s.engineServers {
		flags = append(flags, engine.URL)
	}
	if s.usesKVCtrl() {
		flags = append(flags, "--kv-event-model", model, "--kv-event-block-size", strconv.Itoa(chunkSize))
		for i, engine := range s.engineServers {
			flags = append(flags, "--kv-event-source", engine.URL+"=tcp://"+s.eventAddrs[i])
		}
	}
	for range s.routers {
		addrs, err := freeAddrs(2)
		if err != nil {
			return err
		}
		url, ports := "http://"+addrs[0], []string{"--port", portOf(addrs[0]), "--prometheus-port", portOf(addrs[1])}
		router, err := s.launch(ctx, url+"/health", s.vllmRouter, slices.Concat(flags, ports, s.routerFlags)...)
		if err != nil {
			return err
		}
		s.routerCmds, s.routerURLs = append(s.routerCmds, router), append(s.routerURLs, url)
	}
	return s.awaitSubscriptions(ctx)
}

func (s *stack) scaleOut(ctx context.Context) error {
	if s.addedServers == 0 {
		return nil
	}
	if err := s.changeWorkers(ctx, "/add_worker"); err != nil {
		return err
	}
	return s.awaitSubscriptions(ctx)
}

func (s *stack) awaitSubscriptions(ctx context.Context) error {
	if s.usesKVCtrl() {
		backoff.Sleep(ctx, subscribeTime)
	}
	return context.Cause(ctx)
}

// changeWorkers calls a route of each router for each engine that joins later.
func (s *stack) changeWorkers(ctx context.Context, route string) error {
	for _, router := range s.routerURLs {
		for _, engine := range s.engineServers[s.servers-s.addedServers:] {
			if err := send(ctx, http.MethodPost, router+route+"?url="+engine.URL, http.Header{}, nil); err != nil {
				return err
			}
		}
	}
	return nil
}

// launch starts a program, and waits until readyURL responds. If it does not, the error has the end of its log.
func (s *stack) launch(ctx context.Context, readyURL, program string, args ...string) (*exec.Cmd, error) {
	log, err := os.CreateTemp(s.dir, filepath.Base(program)+"-*.log")
	if err != nil {
		return nil, err
	}
	defer log.Close()
	cmd := exec.Command(program, args...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "KVCTRL_") })
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for send(ctx, http.MethodGet, readyURL, http.Header{}, nil) != nil {
		if !backoff.Sleep(ctx, 200*time.Millisecond) {
			kill(cmd)
			output, _ := os.ReadFile(log.Name())
			return nil, fmt.Errorf("%s is not ready (%w): %s", program, ctx.Err(), output[max(0, len(output)-2000):])
		}
	}
	return cmd, nil
}

func (s *stack) stop() {
	kill(s.routerCmds...)
	for _, engine := range s.engineServers {
		engine.Close()
	}
	if s.replica != nil {
		_ = s.engines.fleet.Stop() // The result is already known.
		kill(s.replica)
	}
	os.RemoveAll(s.dir)
}

func kill(cmds ...*exec.Cmd) {
	for _, cmd := range cmds {
		_ = cmd.Process.Signal(syscall.SIGKILL)
		_ = cmd.Wait()
	}
}

// freeAddrs returns loopback addresses that were free a moment ago.
func freeAddrs(n int) (addrs []string, err error) {
	for range n {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		defer listener.Close()
		addrs = append(addrs, listener.Addr().String())
	}
	return addrs, nil
}

func portOf(addr string) string { return addr[strings.LastIndexByte(addr, ':')+1:] }
