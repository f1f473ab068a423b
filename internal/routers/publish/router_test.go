package publish

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// fakeRouter is a minimal block index behind a libzmq SUB socket. It fails the test if a block arrives before its
// parent. A router that binds its socket counts references to each block, as llm-d does.
type fakeRouter struct {
	t         testing.TB
	socket    *zmq.Socket
	close     func()
	inbound   bool // the router connected to a pod's port
	blockSize int

	index    map[string]map[block]int // topic -> block -> reference count
	firstSeq uint64                   // the first sequence number after the most recent gap
	lastSeq  uint64
}

type chunksByTopic = map[string][]routers.Chunk

type block struct {
	hash   uint64
	medium string
}

// bindRouter returns a router that binds its socket, as llm-d does, and its endpoint. An empty address selects
// a free port.
func bindRouter(t testing.TB, address string) (*fakeRouter, string) {
	t.Helper()
	r := newFakeRouter(t, "kv@")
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

// connectRouter returns a router that connects to a pod's port, as Dynamo and vllm-router do.
func connectRouter(t testing.TB, address string) *fakeRouter {
	t.Helper()
	r := newFakeRouter(t, "")
	r.inbound = true
	if err := r.socket.Connect(address); err != nil {
		t.Fatal(err)
	}
	return r
}

func newFakeRouter(t testing.TB, subscription string) *fakeRouter {
	t.Helper()
	r := &fakeRouter{t: t, index: map[string]map[block]int{}, blockSize: 16}
	r.socket, r.close = newSocket(t, zmq.SUB)
	if err := r.socket.SetSubscribe(subscription); err != nil {
		t.Fatal(err)
	}
	return r
}

func newSocket(t testing.TB, kind zmq.Type) (s *zmq.Socket, closeSocket func()) {
	t.Helper()
	zctx, err := zmq.NewContext()
	if err != nil {
		t.Fatal(err)
	}
	s, err = zctx.NewSocket(kind)
	if err != nil {
		t.Fatal(err)
	}
	closeSocket = sync.OnceFunc(func() {
		if err := errors.Join(s.Close(), zctx.Term()); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(closeSocket)
	if err := errors.Join(s.SetLinger(0), s.SetRcvtimeo(testTimeout),
		s.SetReconnectIvl(10*time.Millisecond)); err != nil {
		t.Fatal(err)
	}
	return s, closeSocket
}

// read receives and applies the next message.
func (r *fakeRouter) read() {
	r.t.Helper()
	frames, err := r.socket.RecvMessageBytes(0)
	if err != nil {
		r.t.Fatalf("receiving the next message: %v; the index contains %v", err, r.index)
	}
	if len(frames) != 3 || len(frames[1]) != 8 {
		r.t.Fatalf("got frames %q, want topic, sequence number and payload", frames)
	}
	seq := binary.BigEndian.Uint64(frames[1])
	if seq <= r.lastSeq && r.inbound { // a bound socket may still hold messages from the previous leader
		r.t.Fatalf("got sequence number %d, want more than %d", seq, r.lastSeq)
	}
	if seq != r.lastSeq+1 {
		r.firstSeq = seq
	}
	r.lastSeq = seq
	var b kvevents.Batch
	if err := b.Read(frames[2]); err != nil || b.Lost > 0 || b.Rank != 0 {
		r.t.Fatalf("got batch %+v and error %v, want a valid batch of rank 0", b, err)
	}
	if len(b.Events) > 4096 {
		r.t.Fatalf("got a batch of %d events, which vllm-router would drop", len(b.Events))
	}
	pod := r.index[string(frames[0])]
	if pod == nil {
		pod = map[block]int{}
		r.index[string(frames[0])] = pod
	}
	for i := range b.Events {
		r.apply(pod, &b.Events[i])
	}
	if len(pod) == 0 {
		delete(r.index, string(frames[0]))
	}
}

func (r *fakeRouter) apply(pod map[block]int, e *kvevents.Event) {
	r.t.Helper()
	switch e.Kind {
	case kvevents.Stored:
		if e.HasParent && pod[block{e.Parent, "CPU"}]+pod[block{e.Parent, "STORAGE"}] == 0 {
			r.t.Fatalf("got blocks %x before their parent", e.Hashes)
		}
		if len(e.Tokens) != e.BlockSize*len(e.Hashes) {
			r.t.Fatalf("got %d token IDs, want %d", len(e.Tokens), e.BlockSize*len(e.Hashes))
		}
		for _, h := range e.Hashes {
			if b := (block{h, e.Medium}); pod[b] == 0 || !r.inbound {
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
		r.t.Fatalf("got event %+v, want BlockStored or BlockRemoved", e)
	}
}

// await reads messages until the router's index contains exactly the wanted chunks.
func (r *fakeRouter) await(want chunksByTopic) {
	r.t.Helper()
	wanted := map[string]map[block]int{}
	for topic, chunks := range want {
		model := "meta-llama/Llama"
		if !r.inbound {
			model = topic[strings.LastIndexByte(topic, '@')+1:]
		}
		for _, c := range chunks {
			if wanted[topic] == nil {
				wanted[topic] = map[block]int{}
			}
			for _, h := range appendDerivedHashes(nil, model, c.Salt, c.Hash, 0, c.Tokens.Len()/r.blockSize) {
				tiers := c.Copies[0].Tiers
				if !r.inbound { // outbound connections get only the best tier
					tiers &= -tiers // keeps the lowest bit
				}
				for _, m := range media {
					if tiers&m.tier != 0 {
						wanted[topic][block{h, m.name}] = 1
					}
				}
			}
		}
	}
	for !maps.EqualFunc(r.index, wanted, maps.Equal) {
		r.read()
	}
}

// topic returns the topic from which llm-d derives the pod and the model.
func topic(pod string) string { return fmt.Sprintf("kv@%s@meta-llama/Llama", pod) }
