package publish

import (
	"errors"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// age lets all changes so far become too old to be kept.
func (p *Publisher) age() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for range 10 {
		p.tree.Age()
	}
}

// awaitTold waits until there are so many copies to be told.
func (p *Publisher) awaitTold(t *testing.T, copies int) {
	t.Helper()
	for deadline := time.Now().Add(testPatience); p.Status().Told != copies; <-time.After(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("%+v, want %d copies that are told", p.Status(), copies)
		}
	}
}

// TestLateRouter has a router that comes long after the last one has left.
func TestLateRouter(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0, a1 := chunk("a", 0, at("s1", routers.CPU)), chunk("a", 1, at("s1", routers.CPU))
	f.tell(a0, a1)
	o := Options{Source: f, Map: newPods(withPort(""))}
	port := opened(&o)
	p := start(t, o)
	address, _ := port()
	p.awaitTold(t, 2)
	first := dial(t, address)
	first.await(told{"": {a0, a1}})
	first.end()
	f.tell(chunk("a", 1))
	p.awaitTold(t, 1)
	p.age()
	b0 := chunk("b", 0, at("s1", routers.CPU))
	f.tell(b0)
	dial(t, address).await(told{"": {a0, b0}})
}

// TestNotReady: a replica that has just started tells nothing before it has caught up.
func TestNotReady(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0 := chunk("a", 0, at("s1", routers.CPU))
	f.tell(a0)
	var asked, ready atomic.Int32
	o := Options{Source: f, Map: newPods(withPort("")), Ready: func() error {
		if asked.Add(1); ready.Load() == 0 {
			return errors.New("it catches up")
		}
		return nil
	}}
	port := opened(&o)
	p := start(t, o)
	address, _ := port()
	began := time.Now()
	r := dial(t, address)
	for asked.Load() < 3 && time.Since(began) < testPatience {
		time.Sleep(time.Millisecond)
	}
	if s := p.Status(); s.Dialled+int64(s.Events) > 0 && time.Since(began) < catchUpLimit {
		t.Errorf("a router hears something already: %+v", s)
	}
	ready.Store(1)
	r.await(told{"": {a0}})
}

// TestMovedUnheard moves a pod to another server while its router is away.
func TestMovedUnheard(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0, b0 := chunk("a", 0, at("s1", routers.CPU)), chunk("b", 0, at("s2", routers.CPU))
	f.tell(a0, b0)
	r, address := listen(t, "")
	m := newPods(mapOf(map[string][]string{"s1": {"p1:80"}, "s2": {}}))
	start(t, Options{Source: f, Map: m, Connect: []string{address}})
	r.await(told{topic("p1:80"): {a0}})
	r.end() // as llm-d does for 5 s when any publisher leaves; it keeps what it knows
	m.set(mapOf(map[string][]string{"s1": {}, "s2": {"p1:80"}}))
	time.Sleep(100 * time.Millisecond)
	back, _ := listen(t, address)
	back.pods = r.pods
	back.await(told{topic("p1:80"): {b0}})
}

// TestPortMoved gives the port of a pod to another one.
func TestPortMoved(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0, b0 := chunk("a", 0, at("s1", routers.CPU)), chunk("b", 0, at("s2", routers.CPU))
	f.tell(a0, b0)
	mapWith := func(s1, s2 string) *podmap.Map {
		m := mapOf(map[string][]string{"s1": {"p1:80"}, "s2": {"p2:80"}})
		m.Servers["s1"].Pods[0].Events, m.Servers["s2"].Pods[0].Events = s1, s2
		return m
	}
	o := Options{Source: f}
	port := opened(&o)
	m := newPods(mapWith("tcp://127.0.0.1:0", ""))
	o.Map = m
	start(t, o)
	address, _ := port()
	r := dial(t, address)
	r.await(told{"": {a0}})
	m.set(mapWith("", address))
	r.await(told{"": {b0}})
}

// TestKnownAlready has a router that knows chunks of which this replica learns only after it has begun to lead.
func TestKnownAlready(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0 := chunk("a", 0, at("s1", routers.CPU))
	r, address := listen(t, "")
	r.pods[topic("p1:80")] = map[block]int{}
	for _, h := range appendBlocks(nil, "meta-llama/Llama", "", a0.Hash, 0, 2) {
		r.pods[topic("p1:80")][block{h, "CPU"}] = 1
	}
	p := start(t,
		Options{Source: f, Map: newPods(mapOf(map[string][]string{"s1": {"p1:80"}})), Connect: []string{address}})
	for deadline := time.Now().Add(testPatience); p.Status().Restated == 0 &&
		time.Now().Before(deadline); time.Sleep(time.Millisecond) {
		if _, err := r.socket.GetEvents(); err != nil { // which lets libzmq subscribe
			t.Fatal(err)
		}
	}
	time.Sleep(50 * time.Millisecond) // the router has been told that there is nothing
	f.tell(a0, chunk("b", 0, at("s1", routers.CPU)))
	r.await(told{topic("p1:80"): {a0, chunk("b", 0, at("s1", routers.CPU))}})
}

// TestLeaveOneByOne: a pod that leaves later has heard more than the first one.
func TestLeaveOneByOne(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0, b0 := chunk("a", 0, at("s1", routers.CPU)), chunk("b", 0, at("s1", routers.CPU))
	f.tell(a0)
	r, address := listen(t, "")
	m := newPods(mapOf(map[string][]string{"s1": {"p1:80", "p2:80", "p3:80"}}))
	start(t, Options{Source: f, Map: m, Connect: []string{address}})
	r.await(told{topic("p1:80"): {a0}, topic("p2:80"): {a0}, topic("p3:80"): {a0}})
	m.set(mapOf(map[string][]string{"s1": {"p2:80", "p3:80"}}))
	r.await(told{topic("p2:80"): {a0}, topic("p3:80"): {a0}})
	f.tell(b0)
	r.await(told{topic("p2:80"): {a0, b0}, topic("p3:80"): {a0, b0}})
	m.set(mapOf(map[string][]string{"s1": {"p3:80"}}))
	r.await(told{topic("p3:80"): {a0, b0}})
}

// TestPortJustMoved has a router that was let in at a port just before the map gave it to another pod.
func TestPortJustMoved(t *testing.T) {
	t.Parallel()
	o := Options{Source: newFleet(), Map: newPods(withPort(""))}
	port := opened(&o)
	p := start(t, o)
	port()
	here, there := net.Pipe()
	go func() {
		defer here.Close()
		p.serve(t.Context(), here, listening{pod: "p1:80", endpoint: "tcp://127.0.0.1:1"})
	}()
	if n, err := there.Read(make([]byte, 1)); err != io.EOF {
		t.Errorf("it hears %d bytes, %v", n, err)
	}
}
