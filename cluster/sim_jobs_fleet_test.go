//go:build !nosim

package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

const (
	fleetSize       = 4
	fleetChunkSize  = 4
	fleetChunkBytes = 1 << 20
	ordinaryModel   = "dense"
)

// jobFleet is the MP servers of a scenario, with their engines and their faults.
type jobFleet struct {
	s       *jobScenario
	servers *simserver.Fleet
	slots   []*serverSlot
	hasher  *tokens.Hasher
	tasks   sync.WaitGroup // waiting requests, and faults that have not ended

	mu         sync.Mutex
	prompts    []prompt
	nextToken  int64
	chunkNames map[string]string // chunk hash -> short name for traces
}

// serverSlot is the state of an MP server that outlasts its processes.
type serverSlot struct {
	index      int
	id         string
	restarting atomic.Bool // owned by the goroutine that set it
	faulty     atomic.Bool // a fault of reports or prefetches is active
	draining   atomic.Bool // routers send no requests to the server
}

// prompt is a prompt of one model.
type prompt struct {
	model  string
	tokens []int64
	hashes []string
	name   string
}

func newJobFleet(s *jobScenario) *jobFleet {
	f := &jobFleet{s: s, nextToken: 1000, chunkNames: map[string]string{}}
	var err error
	f.hasher, err = tokens.New(tokens.Blake3, fleetChunkSize)
	if err != nil {
		s.t.Fatal(err)
	}
	variants := make([]func(*simserver.Options), fleetSize)
	for i := range variants {
		variants[i] = f.chooseVariant(i)
		f.slots = append(f.slots, &serverSlot{index: i, id: fmt.Sprint("mp-", i)})
	}
	template := simserver.Options{
		Model:      ordinaryModel,
		ChunkSize:  fleetChunkSize,
		ChunkBytes: fleetChunkBytes,
		Capacity:   400,
		Link:       8 * fleetChunkBytes,
		MemoryOnly: true,
		Transport:  s.replicas,
	}
	for _, id := range replicaIDs {
		template.Coordinators = append(template.Coordinators, "http://"+id)
	}
	f.servers, err = simserver.NewFleet(simserver.FleetOptions{
		Servers:   fleetSize,
		Server:    template,
		Configure: func(i int, o *simserver.Options) { variants[i](o) },
	})
	if err != nil {
		s.t.Fatal(err)
	}
	return f
}

// chooseVariant draws the configuration of a server. Most servers are ordinary ones, with or without an L2.
func (f *jobFleet) chooseVariant(i int) func(*simserver.Options) {
	variants := []struct {
		name   string
		weight int
		apply  func(*simserver.Options)
	}{
		{name: "memory only", weight: 8, apply: func(*simserver.Options) {}},
		{name: "with L2", weight: 5, apply: func(o *simserver.Options) { o.MemoryOnly = false }},
		{name: "small L1", weight: 3, apply: func(o *simserver.Options) { o.Capacity = 30 }},
		{name: "slow unlock", weight: 2, apply: func(o *simserver.Options) { o.PeerUnlockDelay = 3 * time.Second }},
		{name: "clock ahead", weight: 1, apply: func(o *simserver.Options) { o.ClockSkew = 3 * time.Second }},
		{name: "clock behind", weight: 1, apply: func(o *simserver.Options) { o.ClockSkew = -3 * time.Second }},
		{name: "no token IDs", weight: 1, apply: func(o *simserver.Options) { o.NoTokenIDs = true }},
		{name: "buffer only", weight: 1, apply: func(o *simserver.Options) {
			o.MemoryOnly = false
			o.BufferOnly = true
		}},
	}
	var weighted []int
	for n, v := range variants {
		weighted = append(weighted, slices.Repeat([]int{n}, v.weight)...)
	}
	chosen := variants[weighted[f.s.rand.IntN(len(weighted))]]
	if i == 0 {
		chosen = variants[1] // The quota needs an L2.
	}
	f.s.tracef("mp-%d: %s", i, chosen.name)
	return chosen.apply
}

// start registers the servers and stores a few prompts on each.
func (f *jobFleet) start() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := f.servers.Start(ctx); err != nil {
		f.s.t.Fatal(err)
	}
	for _, slot := range f.slots {
		for range 3 {
			p := f.newPrompt()
			f.server(slot).Engine(p.model).Store(p.tokens)
			f.s.tracef("%s stores %s", slot.id, p.name)
		}
	}
}

func (f *jobFleet) stop() {
	for _, slot := range f.slots {
		f.kill(slot)
	}
}

// server returns the current process of a server.
func (f *jobFleet) server(slot *serverSlot) *simserver.Server { return f.servers.Server(slot.index) }

func (f *jobFleet) randomSlot() *serverSlot { return f.slots[f.s.rand.IntN(len(f.slots))] }

// extend returns a prompt with additional chunks that no other prompt has.
func (f *jobFleet) extend(base prompt, chunks int) prompt {
	f.mu.Lock()
	defer f.mu.Unlock()
	ids := slices.Clone(base.tokens)
	for range chunks * fleetChunkSize {
		ids = append(ids, f.nextToken)
		f.nextToken++
	}
	return f.promptOf(base.model, ids)
}

// promptOf hashes and names a prompt. The name lists the names of its chunks. The caller holds mu.
func (f *jobFleet) promptOf(model string, ids []int64) prompt {
	narrow := make([]uint32, len(ids))
	for i, id := range ids {
		narrow[i] = uint32(id)
	}
	p := prompt{model: model, tokens: ids}
	var names []string
	hashes := f.hasher.Hashes(nil, narrow)
	for hash := range slices.Chunk(hashes, len(hashes)/(len(ids)/fleetChunkSize)) {
		if f.chunkNames[string(hash)] == "" {
			f.chunkNames[string(hash)] = fmt.Sprint("c", len(f.chunkNames))
		}
		p.hashes = append(p.hashes, string(hash))
		names = append(names, f.chunkNames[string(hash)])
	}
	p.name = fmt.Sprint(model, names)
	return p
}

// namesOf returns the sorted names of chunks, for traces.
func (f *jobFleet) namesOf(ids []simserver.ChunkID) []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = id.Model + "/" + f.chunkNames[id.Hash]
	}
	slices.Sort(names)
	return names
}

// newPrompt returns a new prompt. Half of all prompts start with one of three system prompts of two chunks.
func (f *jobFleet) newPrompt() prompt {
	base := prompt{model: ordinaryModel}
	if f.s.oneIn(2) {
		first := int64(100 * f.s.rand.IntN(3))
		for i := range int64(2 * fleetChunkSize) {
			base.tokens = append(base.tokens, first+i)
		}
	}
	p := f.extend(base, 1+f.s.rand.IntN(3))
	f.mu.Lock()
	defer f.mu.Unlock()
	f.prompts = append(f.prompts, p)
	return p
}

// knownPrompts returns the prompts that engines have seen, in random order.
func (f *jobFleet) knownPrompts() []prompt {
	f.mu.Lock()
	all := slices.Clone(f.prompts)
	f.mu.Unlock()
	f.s.rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all
}

// promptInL1 returns a random prompt of which a server has a permanent copy in L1.
func (f *jobFleet) promptInL1(slot *serverSlot) (p prompt, ok bool) {
	for _, p := range f.knownPrompts() {
		if f.server(slot).Engine(p.model).HoldsInL1(p.tokens) == len(p.tokens) {
			return p, true
		}
	}
	return prompt{}, false
}

// serveRequest sends a new or repeated prompt to a random engine.
func (f *jobFleet) serveRequest() {
	slot := f.randomSlot()
	if slot.draining.Load() || slot.restarting.Load() {
		return
	}
	p := f.knownPrompts()[0]
	if f.s.oneIn(2) {
		p = f.newPrompt()
	}
	if f.s.oneIn(6) {
		f.holdRequest(slot, p)
		return
	}
	stored := f.server(slot).Engine(p.model).Serve(p.tokens)
	f.s.tracef("%s serves %s and stores %d chunks", slot.id, p.name, stored/fleetChunkSize)
}

// holdRequest starts a request that waits in the engine's queue for a while, with its locks and temporary copies.
func (f *jobFleet) holdRequest(slot *serverSlot, p prompt) {
	request := f.server(slot).Engine(p.model).Lookup(p.tokens)
	f.s.tracef("%s looks up %s, finds %d chunks, and waits", slot.id, p.name, request.HitTokens/fleetChunkSize)
	f.s.counters.add("requests that waited", 1)
	f.after(f.s.duration(time.Second, 15*time.Second), func() {
		request.Finish()
		f.s.tracef("%s finishes the request for %s", slot.id, p.name)
	})
}

// after runs a function later. The scenario waits for it.
func (f *jobFleet) after(d time.Duration, do func()) {
	f.tasks.Go(func() {
		time.Sleep(d)
		do()
	})
}

// injectFault starts a random fault of one server.
func (f *jobFleet) injectFault() {
	slot := f.randomSlot()
	server := f.server(slot)
	switch f.s.rand.IntN(6) {
	case 0:
		f.tasks.Go(func() { f.restart(slot, false, f.s.duration(time.Second, 25*time.Second)) })
	case 1:
		f.tasks.Go(func() { f.restart(slot, true, f.s.duration(time.Second, 5*time.Second)) })
	case 2:
		f.faultFor(slot, "delays reports", server.DelayReports, f.s.duration(time.Second, 8*time.Second))
	case 3:
		f.faultFor(slot, "hangs prefetches", server.HangPrefetches, f.s.duration(5*time.Second, 20*time.Second))
	case 4:
		f.faultFor(slot, "loses reports", server.LoseReports, f.s.duration(time.Second, 4*time.Second))
	default:
		if p, ok := f.promptInL1(slot); ok {
			f.evictSilently(slot, p)
		}
	}
}

// faultFor switches a fault on for a while, unless the server already has one.
func (f *jobFleet) faultFor(slot *serverSlot, name string, set func(bool), d time.Duration) {
	if !slot.faulty.CompareAndSwap(false, true) {
		return
	}
	f.s.tracef("%s %s for %v", slot.id, name, d.Round(time.Millisecond))
	set(true)
	f.after(d, func() {
		set(false)
		slot.faulty.Store(false)
	})
}

// evictSilently evicts a prompt and loses the report, so the directory still lists the prompt.
func (f *jobFleet) evictSilently(slot *serverSlot, p prompt) {
	server := f.server(slot)
	f.faultFor(slot, "loses reports", server.LoseReports, 1500*time.Millisecond)
	f.s.oracle.sample(slot)
	server.Engine(p.model).Evict(p.tokens)
	f.s.tracef("%s evicts %s", slot.id, p.name)
}

func (f *jobFleet) kill(slot *serverSlot) {
	server := f.server(slot)
	if err := server.Kill(); err != nil {
		f.s.t.Error(err)
	}
	stats := server.Stats()
	f.s.counters.add("lost cache events", stats.Lost)
	f.s.counters.add("temporary copies", stats.TemporaryCopies)
}

// restart ends a server's process and starts a new one, unless another restart is in progress.
func (f *jobFleet) restart(slot *serverSlot, graceful bool, downtime time.Duration) {
	if !slot.restarting.CompareAndSwap(false, true) {
		return
	}
	defer slot.restarting.Store(false)
	f.s.tracef("%s stops (graceful: %v)", slot.id, graceful)
	f.s.oracle.serverStopped(slot)
	if graceful {
		_ = f.server(slot).Stop() // the deregistration fails if the cluster has no leader
	}
	f.kill(slot)
	time.Sleep(downtime)

	server, err := f.servers.Renew(slot.index)
	if err == nil {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
		defer cancel()
		err = server.Start(ctx)
	}
	if err != nil {
		f.s.violation("availability", "%s cannot register after its restart: %v", slot.id, err)
		return
	}
	f.s.oracle.serverStarted(slot)
	f.s.counters.add("server restarts", 1)
	f.s.tracef("%s has registered again", slot.id)
}

// RoundTrip is the network from replicas to MP servers. It has latency, and loses some requests and responses.
func (f *jobFleet) RoundTrip(req *http.Request) (*http.Response, error) {
	time.Sleep(f.s.duration(0, 40*time.Millisecond))
	if f.s.oneIn(100) {
		return nil, errors.New("the request was lost")
	}
	index := slices.IndexFunc(f.slots, func(slot *serverSlot) bool { return f.server(slot).Addr() == req.URL.Host })
	if index < 0 {
		f.s.violation("valid requests", "%s %s is not addressed to any server", req.Method, req.URL)
		return nil, errors.New("no such server")
	}
	resp, err := f.s.oracle.observeCommand(f.slots[index], req)
	time.Sleep(f.s.duration(0, 40*time.Millisecond))
	if err == nil && f.s.oneIn(100) {
		return nil, errors.Join(errors.New("the response was lost"), resp.Body.Close())
	}
	return resp, err
}
