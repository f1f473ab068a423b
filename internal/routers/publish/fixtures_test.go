package publish

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// testTimeout bounds waits that a passing test finishes at once.
const testTimeout = 30 * time.Second

// fakeSource is a routers.Source that replays the updates it was given.
type fakeSource struct {
	mu       sync.Mutex
	updates  []routers.Chunk
	tokens   map[routers.ChunkID]routers.PackedTokens
	numLoads int
	changed  chan struct{}
}

func newFakeSource() *fakeSource {
	return &fakeSource{tokens: map[routers.ChunkID]routers.PackedTokens{}, changed: make(chan struct{})}
}

func (s *fakeSource) follow(ctx context.Context, update func([]routers.Chunk)) error {
	for next := 0; ; {
		s.mu.Lock()
		pending, changed := slices.Clone(s.updates[next:]), s.changed
		s.mu.Unlock()
		next += len(pending)
		if len(pending) > 0 {
			update(pending)
			continue
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil
		}
	}
}

func (s *fakeSource) FollowPlacements(ctx context.Context, update func([]routers.Chunk)) error {
	return s.follow(ctx, func(chunks []routers.Chunk) {
		for i := range chunks {
			chunks[i].NumTokens, chunks[i].Tokens = chunks[i].Tokens.Len(), routers.PackedTokens{}
		}
		update(chunks)
	})
}

func (s *fakeSource) TokenIDs(id routers.ChunkID) (routers.PackedTokens, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.numLoads++
	text, found := s.tokens[id]
	return text, found
}

func (*fakeSource) Ancestor(routers.ChunkID, []string) (routers.Ancestor, bool) {
	return routers.Ancestor{}, false
}

func (s *fakeSource) update(chunks ...routers.Chunk) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.updates = append(s.updates, chunks...)
	for _, c := range chunks {
		s.tokens[c.ChunkID] = c.Tokens
	}
	close(s.changed)
	s.changed = make(chan struct{})
}

// chunk returns the i-th chunk of a prompt, with 32 tokens. As an update, a chunk without copies is a removal.
func chunk(prompt string, i int, copies ...routers.Copy) routers.Chunk {
	c := routers.Chunk{Model: "llama", Hash: prompt + strconv.Itoa(i),
		Tokens: routers.PackedTokens{Packed: make([]byte, 32), Width: 1}, Copies: copies}
	for k := range c.Tokens.Packed {
		c.Tokens.Packed[k] = byte(i + k)
	}
	if i > 0 {
		c.Parent = prompt + strconv.Itoa(i-1)
	}
	return c
}

func on(server string, tiers routers.Tiers) routers.Copy {
	return routers.Copy{Server: server, Tiers: tiers}
}

// fakeMap implements Map.
type fakeMap struct {
	mu      sync.Mutex
	current *podmap.Map
	changed chan struct{}
}

func newFakeMap(m *podmap.Map) *fakeMap { return &fakeMap{current: m, changed: make(chan struct{})} }

func (f *fakeMap) Current() *podmap.Map {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current
}

func (f *fakeMap) Changed() <-chan struct{} {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.changed
}

func (f *fakeMap) set(m *podmap.Map) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.current = m
	close(f.changed)
	f.changed = make(chan struct{})
}

// mapOf builds a pod map from server IDs and the addresses of their pods.
func mapOf(servers map[string][]string) *podmap.Map {
	m := &podmap.Map{BlockSize: 16, Servers: map[string]podmap.Server{}}
	for id, addresses := range servers {
		s := podmap.Server{Models: map[string]string{"llama": "meta-llama/Llama"}}
		for _, address := range addresses {
			s.Pods = append(s.Pods, podmap.Pod{Address: address})
		}
		m.Servers[id] = s
	}
	return m
}

// mapWithPort returns a map with two pods on server s1. The first pod has event and replay ports.
func mapWithPort(topic string) *podmap.Map {
	m := mapOf(map[string][]string{"s1": {"p1:80", "p2:80"}})
	pod := &m.Servers["s1"].Pods[0]
	pod.Events, pod.Replay, pod.Topic = "tcp://127.0.0.1:0", "tcp://127.0.0.1:0", topic
	return m
}

// watchPorts returns a function that waits until the next pod's ports are open, and returns their endpoints.
func watchPorts(o *Options) (nextPorts func() (events, replay string)) {
	type endpoints struct{ events, replay string }
	opened := make(chan endpoints, 10)
	o.onListen = func(_ string, events net.Addr, replayPort int) {
		opened <- endpoints{"tcp://" + events.String(), fmt.Sprintf("tcp://127.0.0.1:%d", replayPort)}
	}
	return func() (events, replay string) {
		e := <-opened
		return e.events, e.replay
	}
}

// startLeader runs a Publisher and its leader task until the test ends.
func startLeader(t testing.TB, o Options) *Publisher {
	t.Helper()
	if err := o.Validate(); err != nil {
		t.Fatal(err)
	}
	p := New(o)
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	for _, run := range []func() error{
		func() error { return p.Serve(ctx) },
		func() error { return p.Lead(ctx, 7) },
	} {
		wg.Go(func() {
			if err := run(); err != nil {
				t.Error(err)
			}
		})
	}
	t.Cleanup(func() {
		cancel()
		wg.Wait()
	})
	return p
}

// awaitPublished waits until the publisher's views contain the given number of copies.
func awaitPublished(t testing.TB, p *Publisher, want int) {
	t.Helper()
	for deadline := time.Now().Add(testTimeout); p.Status().Told != want; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("got status %+v, want %d published copies", p.Status(), want)
		}
	}
}
