package publish

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/leaks"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/kvevents"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// patience is how long tests wait for what should happen at once.
const testPatience = 30 * time.Second

// fleet is a routers.Source: where chunks are.
type fleet struct {
	mu      sync.Mutex
	news    []routers.Chunk // all of them, in order
	changed chan struct{}
}

func newFleet() *fleet { return &fleet{changed: make(chan struct{})} }

func (f *fleet) Follow(ctx context.Context, tell func([]routers.Chunk)) error {
	for at := 0; ; {
		f.mu.Lock()
		news, changed := f.news[at:], f.changed
		f.mu.Unlock()
		if at += len(news); len(news) > 0 {
			tell(slices.Clone(news))
			continue
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil
		}
	}
}

func (f *fleet) tell(chunks ...routers.Chunk) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.news = append(f.news, chunks...)
	close(f.changed)
	f.changed = make(chan struct{})
}

// chunk returns the i-th of a prompt, which has 32 tokens.
func chunk(prompt string, i int, copies ...routers.Copy) routers.Chunk {
	c := routers.Chunk{ChunkID: routers.ChunkID{Model: "llama", Hash: prompt + strconv.Itoa(i)},
		Text: routers.Text{Packed: make([]byte, 32), Width: 1}, Copies: copies}
	for k := range c.Text.Packed {
		c.Text.Packed[k] = byte(i + k)
	}
	if i > 0 {
		c.Parent = prompt + strconv.Itoa(i-1)
	}
	return c
}

func at(server string, tiers routers.Tiers) routers.Copy {
	return routers.Copy{Server: server, Tiers: tiers}
}

// pods is a Map.
type pods struct {
	mu      sync.Mutex
	current *podmap.Map
	changed chan struct{}
}

func newPods(m *podmap.Map) *pods { return &pods{current: m, changed: make(chan struct{})} }

func (p *pods) Current() *podmap.Map {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.current
}

func (p *pods) Changed() <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.changed
}

func (p *pods) set(m *podmap.Map) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.current = m
	close(p.changed)
	p.changed = make(chan struct{})
}

// mapOf returns a map of servers to addresses of pods.
func mapOf(servers map[string][]string) *podmap.Map {
	m := &podmap.Map{BlockSize: 16, Servers: map[string]podmap.Server{}}
	for name, addresses := range servers {
		s := podmap.Server{Models: map[string]string{"llama": "meta-llama/Llama"}}
		for _, a := range addresses {
			s.Pods = append(s.Pods, podmap.Pod{Address: a})
		}
		m.Servers[name] = s
	}
	return m
}

// start runs a Publisher, which leads.
func start(t testing.TB, o Options) *Publisher {
	t.Helper()
	if err := o.Validate(); err != nil {
		t.Fatal(err)
	}
	p := New(o)
	ctx, stop := context.WithCancel(context.Background())
	var running sync.WaitGroup
	for _, f := range []func() error{
		func() error { return p.Serve(ctx) }, func() error { return p.LeaderTask().Run(ctx, 7) },
	} {
		running.Go(func() {
			if err := f(); err != nil {
				t.Error(err)
			}
		})
	}
	t.Cleanup(func() {
		stop()
		running.Wait()
	})
	return p
}

// router is a simple index behind a SUB socket of libzmq: it drops blocks whose parent it does not
// know. One that waits for publishers counts how often each is stored, as llm-d does.
type router struct {
	t      testing.TB
	socket *zmq.Socket
	end    func()
	pods   map[string]map[block]int // by topic
	last   uint64                   // number of the last batch
	first  uint64
	events int
	size   int // tokens in its blocks

	dialled bool
}

type block struct {
	hash   uint64
	medium string
}

// listen returns a router that waits for publishers, and its address. With an address, it is the
// one that was there before.
func listen(t testing.TB, address string) (*router, string) {
	t.Helper()
	r := newRouter(t, "kv@")
	if address == "" {
		address = "tcp://127.0.0.1:*"
	}
	if err := r.socket.Bind(address); err != nil {
		t.Fatal(err)
	}
	address, err := r.socket.GetLastEndpoint()
	if err != nil {
		t.Fatal(err)
	}
	return r, strings.TrimRight(address, "\x00")
}

// dial returns a router that has dialled the port of a pod.
func dial(t testing.TB, address string) *router {
	t.Helper()
	r := newRouter(t, "")
	r.dialled = true
	if err := r.socket.Connect(address); err != nil {
		t.Fatal(err)
	}
	return r
}

func newRouter(t testing.TB, subscription string) *router {
	t.Helper()
	r := &router{t: t, pods: map[string]map[block]int{}, size: 16}
	r.socket, r.end = socket(t, zmq.SUB)
	if err := r.socket.SetSubscribe(subscription); err != nil {
		t.Fatal(err)
	}
	return r
}

func socket(t testing.TB, kind zmq.Type) (s *zmq.Socket, end func()) {
	t.Helper()
	zctx, err := zmq.NewContext()
	if err != nil {
		t.Fatal(err)
	}
	s, err = zctx.NewSocket(kind)
	if err != nil {
		t.Fatal(err)
	}
	end = sync.OnceFunc(func() {
		if err := errors.Join(s.Close(), zctx.Term()); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(end)
	if err := errors.Join(s.SetLinger(0), s.SetRcvtimeo(testPatience),
		s.SetReconnectIvl(10*time.Millisecond)); err != nil {
		t.Fatal(err)
	}
	return s, end
}

// read reads the next batch.
func (r *router) read() {
	r.t.Helper()
	frames, err := r.socket.RecvMessageBytes(0)
	if err != nil {
		r.t.Fatalf("nothing more is heard: %v; the router knows %v", err, r.pods)
	}
	if len(frames) != 3 || len(frames[1]) != 8 {
		r.t.Fatalf("a message has the frames %q", frames)
	}
	seq := binary.BigEndian.Uint64(frames[1])
	if seq <= r.last && r.dialled { // one that waits may still have batches of an old leader
		r.t.Fatalf("batch %d after %d", seq, r.last)
	}
	if r.last++; r.last != seq {
		r.first = seq
	}
	r.last = seq
	var b kvevents.Batch
	if err := b.Read(frames[2]); err != nil || b.Lost > 0 || b.Rank != 0 {
		r.t.Fatalf("%+v, %v", b, err)
	}
	pod := r.pods[string(frames[0])]
	if pod == nil {
		pod = map[block]int{}
		r.pods[string(frames[0])] = pod
	}
	for i := range b.Events {
		r.apply(pod, &b.Events[i])
	}
	r.events += len(b.Events)
	if len(pod) == 0 {
		delete(r.pods, string(frames[0]))
	}
}

func (r *router) apply(pod map[block]int, e *kvevents.Event) {
	r.t.Helper()
	switch e.Kind {
	case kvevents.Stored:
		if e.HasParent && pod[block{e.Parent, "CPU"}]+pod[block{e.Parent, "STORAGE"}] == 0 {
			r.t.Fatalf("the parent of %x is not known", e.Hashes)
		}
		if len(e.Tokens) != e.BlockSize*len(e.Hashes) {
			r.t.Fatalf("%d tokens for %d blocks", len(e.Tokens), len(e.Hashes))
		}
		for _, h := range e.Hashes {
			if b := (block{h, e.Medium}); pod[b] == 0 || !r.dialled {
				pod[b]++
			}
		}
	case kvevents.Removed:
		for _, h := range e.Hashes {
			if b := (block{h, e.Medium}); pod[b] > 1 {
				pod[b]--
			} else {
				delete(pod, b)
			}
		}
	default:
		r.t.Fatalf("event %+v", e)
	}
}

// await reads until the router knows these chunks, by topic, and nothing else.
func (r *router) await(want map[string][]routers.Chunk) {
	r.t.Helper()
	wanted := map[string]map[block]int{}
	for topic, chunks := range want {
		model := "meta-llama/Llama"
		if !r.dialled {
			model = topic[strings.LastIndexByte(topic, '@')+1:]
		}
		for _, c := range chunks {
			if wanted[topic] == nil {
				wanted[topic] = map[block]int{}
			}
			for _, h := range appendBlocks(nil, model, c.Salt, c.Hash, 0, c.Text.Len()/r.size) {
				tiers := c.Copies[0].Tiers
				if !r.dialled { // only the best one
					tiers &= -tiers
				}
				for _, m := range media {
					if tiers&m.tier != 0 {
						wanted[topic][block{h, m.name}] = 1
					}
				}
			}
		}
	}
	for !maps.EqualFunc(r.pods, wanted, maps.Equal) {
		r.read()
	}
}

// topic is llm-d's name for a pod.
func topic(pod string) string { return fmt.Sprintf("kv@%s@meta-llama/Llama", pod) }
