package publish

import (
	"errors"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

func TestInbound_NewRouterGetsCurrentStateAfterChangesExpire(t *testing.T) {
	t.Parallel()
	source := newFakeSource()
	a0, a1 := chunk("a", 0, on("s1", routers.CPU)), chunk("a", 1, on("s1", routers.CPU))
	source.update(a0, a1)
	o := Options{Source: source, Map: newFakeMap(mapWithPort(""))}
	nextPorts := watchPorts(&o)
	p := startLeader(t, o)
	address, _ := nextPorts()
	awaitPublished(t, p, 2)
	first := connectRouter(t, address)
	first.await(chunksByTopic{"": {a0, a1}})
	first.close()
	source.update(chunk("a", 1))
	awaitPublished(t, p, 1)
	for range 10 {
		p.expire()
	}
	b0 := chunk("b", 0, on("s1", routers.CPU))
	source.update(b0)
	connectRouter(t, address).await(chunksByTopic{"": {a0, b0}})
}

// A batch of small chunks has more events than vllm-router accepts in one message.
func TestInbound_NewRouterGetsManySmallChunks(t *testing.T) {
	t.Parallel()
	source := newFakeSource()
	var chunks []routers.Chunk
	for i := range 2100 {
		chunks = append(chunks, chunk("a", i, on("s1", routers.CPU|routers.Disk)))
		chunks[i].Tokens.Packed = chunks[i].Tokens.Packed[:16]
	}
	source.update(chunks...)
	o := Options{Source: source, Map: newFakeMap(mapWithPort(""))}
	nextPorts := watchPorts(&o)
	p := startLeader(t, o)
	address, _ := nextPorts()
	awaitPublished(t, p, len(chunks))
	connectRouter(t, address).await(chunksByTopic{"": chunks})
}

func TestInbound_PublishesNothingUntilReplicaIsReady(t *testing.T) {
	t.Parallel()
	source := newFakeSource()
	a0 := chunk("a", 0, on("s1", routers.CPU))
	source.update(a0)
	var readyChecks, ready atomic.Int32
	o := Options{Source: source, Map: newFakeMap(mapWithPort("")), Ready: func() error {
		readyChecks.Add(1)
		if ready.Load() == 0 {
			return errors.New("not caught up")
		}
		return nil
	}}
	nextPorts := watchPorts(&o)
	p := startLeader(t, o)
	address, _ := nextPorts()
	start := time.Now()
	r := connectRouter(t, address)
	for readyChecks.Load() < 3 && time.Since(start) < testTimeout {
		time.Sleep(time.Millisecond)
	}
	if s := p.Status(); s.Dialled+int64(s.Events) > 0 && time.Since(start) < readyTimeout {
		t.Errorf("got status %+v, want no connection and no event before the replica is ready", s)
	}
	ready.Store(1)
	r.await(chunksByTopic{"": {a0}})
}

func TestOutbound_RetractsPodThatMovedWhileRouterWasDisconnected(t *testing.T) {
	t.Parallel()
	source := newFakeSource()
	a0, b0 := chunk("a", 0, on("s1", routers.CPU)), chunk("b", 0, on("s2", routers.CPU))
	source.update(a0, b0)
	r, address := bindRouter(t, "")
	m := newFakeMap(mapOf(map[string][]string{"s1": {"p1:80"}, "s2": {}}))
	startLeader(t, Options{Source: source, Map: m, Connect: []string{address}})
	r.await(chunksByTopic{topic("p1:80"): {a0}})
	r.close() // llm-d closes its socket for 5 s when a publisher leaves, and keeps its index
	m.set(mapOf(map[string][]string{"s1": {}, "s2": {"p1:80"}}))
	time.Sleep(100 * time.Millisecond)
	reconnected, _ := bindRouter(t, address)
	reconnected.index = r.index
	reconnected.await(chunksByTopic{topic("p1:80"): {b0}})
}

func TestInbound_RetractsOldPodWhenPortIsReassigned(t *testing.T) {
	t.Parallel()
	source := newFakeSource()
	a0, b0 := chunk("a", 0, on("s1", routers.CPU)), chunk("b", 0, on("s2", routers.CPU))
	source.update(a0, b0)
	mapWith := func(s1, s2 string) *podmap.Map {
		m := mapOf(map[string][]string{"s1": {"p1:80"}, "s2": {"p2:80"}})
		m.Servers["s1"].Pods[0].Events, m.Servers["s2"].Pods[0].Events = s1, s2
		return m
	}
	o := Options{Source: source}
	nextPorts := watchPorts(&o)
	m := newFakeMap(mapWith("tcp://127.0.0.1:0", ""))
	o.Map = m
	startLeader(t, o)
	address, _ := nextPorts()
	r := connectRouter(t, address)
	r.await(chunksByTopic{"": {a0}})
	m.set(mapWith("", address))
	r.await(chunksByTopic{"": {b0}})
}

func TestOutbound_DoesNotDoubleCountBlocksFromPreviousLeader(t *testing.T) {
	t.Parallel()
	source := newFakeSource()
	a0 := chunk("a", 0, on("s1", routers.CPU))
	r, address := bindRouter(t, "")
	r.index[topic("p1:80")] = map[block]int{}
	for _, h := range appendDerivedHashes(nil, "meta-llama/Llama", "", a0.Hash, 0, 2) {
		r.index[topic("p1:80")][block{h, "CPU"}] = 1
	}
	p := startLeader(t, Options{Source: source, Map: newFakeMap(mapOf(map[string][]string{"s1": {"p1:80"}})),
		Connect: []string{address}})
	for deadline := time.Now().Add(testTimeout); p.Status().Restated == 0 &&
		time.Now().Before(deadline); time.Sleep(time.Millisecond) {
		if _, err := r.socket.GetEvents(); err != nil { // lets libzmq send the subscription
			t.Fatal(err)
		}
	}
	time.Sleep(50 * time.Millisecond) // lets the empty initial resync finish
	source.update(a0, chunk("b", 0, on("s1", routers.CPU)))
	r.await(chunksByTopic{topic("p1:80"): {a0, chunk("b", 0, on("s1", routers.CPU))}})
}

func TestOutbound_RetractsAllChunksOfPodsRemovedAtDifferentTimes(t *testing.T) {
	t.Parallel()
	source := newFakeSource()
	a0, b0 := chunk("a", 0, on("s1", routers.CPU)), chunk("b", 0, on("s1", routers.CPU))
	source.update(a0)
	r, address := bindRouter(t, "")
	m := newFakeMap(mapOf(map[string][]string{"s1": {"p1:80", "p2:80", "p3:80"}}))
	startLeader(t, Options{Source: source, Map: m, Connect: []string{address}})
	r.await(chunksByTopic{topic("p1:80"): {a0}, topic("p2:80"): {a0}, topic("p3:80"): {a0}})
	m.set(mapOf(map[string][]string{"s1": {"p2:80", "p3:80"}}))
	r.await(chunksByTopic{topic("p2:80"): {a0}, topic("p3:80"): {a0}})
	source.update(b0)
	r.await(chunksByTopic{topic("p2:80"): {a0, b0}, topic("p3:80"): {a0, b0}})
	m.set(mapOf(map[string][]string{"s1": {"p3:80"}}))
	r.await(chunksByTopic{topic("p3:80"): {a0, b0}})
}

func TestInbound_ClosesConnectionAcceptedBeforePortWasReassigned(t *testing.T) {
	t.Parallel()
	o := Options{Source: newFakeSource(), Map: newFakeMap(mapWithPort(""))}
	nextPorts := watchPorts(&o)
	p := startLeader(t, o)
	nextPorts()
	server, client := net.Pipe()
	go func() {
		defer server.Close()
		p.serveInbound(t.Context(), server, podEndpoints{pod: "p1:80", events: "tcp://127.0.0.1:1"})
	}()
	if n, err := client.Read(make([]byte, 1)); err != io.EOF {
		t.Errorf("got %d bytes and error %v, want EOF", n, err)
	}
}
