package publish

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

type told = map[string][]routers.Chunk

// TestConnect tells a router that waits for publishers, as llm-d does.
func TestConnect(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0, a1, b0 := chunk("a", 0, at("s1", routers.CPU)), chunk("a", 1, at("s1", routers.CPU|routers.Disk)),
		chunk("b", 0, at("s2", routers.Disk))
	f.tell(a0, a1, b0)
	first, address := listen(t, "")
	second, other := listen(t, "")
	start(t, Options{Source: f, Map: newPods(mapOf(map[string][]string{"s1": {"p1:80", "p2:80"}, "s2": {"p3:80"}})),
		Connect: []string{address, other}})
	for _, r := range []*router{first, second} {
		r.await(told{topic("p1:80"): {a0, a1}, topic("p2:80"): {a0, a1}, topic("p3:80"): {b0}})
	}

	a2 := chunk("a", 2, at("s1", routers.CPU))
	a0.Copies = []routers.Copy{at("s1", routers.Disk)}
	f.tell(a2, a0, chunk("b", 0))
	for _, r := range []*router{first, second} {
		r.await(told{topic("p1:80"): {a0, a1, a2}, topic("p2:80"): {a0, a1, a2}})
	}

	f.tell(chunk("a", 1)) // a2 is of no use without it
	first.await(told{topic("p1:80"): {a0}, topic("p2:80"): {a0}})
	f.tell(a1)
	first.await(told{topic("p1:80"): {a0, a1, a2}, topic("p2:80"): {a0, a1, a2}})

	// A router that starts anew hears everything.
	first.end()
	again, _ := listen(t, address)
	again.await(told{topic("p1:80"): {a0, a1, a2}, topic("p2:80"): {a0, a1, a2}})
}

// TestConnect_All: a name may lead to several routers, to others later, and to each by two versions of IP.
func TestConnect_All(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0 := chunk("a", 0, at("s1", routers.CPU))
	f.tell(a0)
	first, address := listen(t, "tcp://127.0.0.1:*")
	_, port, _ := strings.Cut(strings.TrimPrefix(address, "tcp://"), ":")
	second, _ := listen(t, "tcp://127.0.0.2:"+port)
	var addresses atomic.Pointer[[]netip.Addr]
	behind := func(all ...string) {
		list := []netip.Addr{netip.MustParseAddr("::1")}
		for _, a := range all {
			list = append(list, netip.MustParseAddr(a))
		}
		addresses.Store(&list)
	}
	behind("127.0.0.1", "127.0.0.2")
	start(t, Options{Source: f, Map: newPods(mapOf(map[string][]string{"s1": {"p1:80"}})),
		Connect: []string{"tcp://routers:" + port},
		lookup:  func(context.Context, string) ([]netip.Addr, error) { return *addresses.Load(), nil }})
	first.await(told{topic("p1:80"): {a0}})
	second.await(told{topic("p1:80"): {a0}})
	third, _ := listen(t, "tcp://127.0.0.3:"+port)
	behind("127.0.0.1", "127.0.0.3")
	third.await(told{topic("p1:80"): {a0}})
	second.await(told{topic("p1:80"): {a0}}) // it is connected
}

// TestConnect_IPv6: llm-d writes such an address without brackets.
func TestConnect_IPv6(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0 := chunk("a", 0, at("s1", routers.CPU))
	f.tell(a0)
	r, address := listen(t, "")
	start(t, Options{Source: f, Map: newPods(mapOf(map[string][]string{"s1": {"[fd00::1]:80"}})),
		Connect: []string{address}})
	r.await(told{topic("fd00::1:80"): {a0}})
}

// withPort returns a map with a port for one pod of s1.
func withPort(topic string) *podmap.Map {
	m := mapOf(map[string][]string{"s1": {"p1:80", "p2:80"}})
	m.Servers["s1"].Pods[0].Events, m.Servers["s1"].Pods[0].Replay, m.Servers["s1"].Pods[0].Topic = "tcp://127.0.0.1:0",
		"tcp://127.0.0.1:0", topic
	return m
}

// opened lets a test wait for the ports of a pod.
func opened(o *Options) (port func() (events, replay string)) {
	type addresses struct{ events, replay string }
	open := make(chan addresses, 10)
	o.bound = func(_ string, events net.Addr, replay int) {
		open <- addresses{"tcp://" + events.String(), fmt.Sprintf("tcp://127.0.0.1:%d", replay)}
	}
	return func() (events, replay string) {
		a := <-open
		return a.events, a.replay
	}
}

// TestDial tells routers that dial a port for each pod, as Dynamo and vllm-router do.
func TestDial(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0, a1 := chunk("a", 0, at("s1", routers.CPU)), chunk("a", 1, at("s1", routers.CPU))
	salted := chunk("x", 0, at("s1", routers.CPU))
	salted.Salt = "tenant"
	adapted := chunk("a", 0, at("s1", routers.CPU))
	adapted.Model = routers.Adapter("llama", "5b0c")
	f.tell(a0, a1, salted, adapted)
	m := withPort("any")
	m.Servers["s1"].Models[adapted.Model] = "sql"
	o := Options{Source: f, Map: newPods(m)}
	port := opened(&o)
	start(t, o)
	address, replay := port()
	r := dial(t, address)
	r.await(told{"any": {a0, a1}})
	first := r.first
	if at := time.UnixMicro(int64(first)); time.Since(at).Abs() > time.Hour {
		t.Errorf("the numbers begin with %d, which is %v", first, at)
	}
	for i := range 5 {
		f.tell(chunk("b", i, at("s1", routers.CPU)))
		r.read()
	}
	if r.first != first {
		t.Errorf("there is a gap before %x", r.first)
	}

	asks, _ := socket(t, zmq.DEALER)
	if err := asks.Connect(replay); err != nil {
		t.Fatal(err)
	}
	if _, err := asks.SendMessage("", make([]byte, 8)); err != nil {
		t.Fatal(err)
	}
	answer, err := asks.RecvMessage(0)
	if err != nil || len(answer) != 3 || answer[0]+answer[2] != "" || answer[1] != "\xff\xff\xff\xff\xff\xff\xff\xff" {
		t.Errorf("answer %q, %v", answer, err)
	}
}

// TestAdapters: an adapter that the map names is a model of its own, and others are not told.
func TestAdapters(t *testing.T) {
	t.Parallel()
	f := newFleet()
	base, sql, unnamed := chunk("a", 0, at("s1", routers.CPU)), chunk("a", 0, at("s1", routers.CPU)),
		chunk("a", 0, at("s1", routers.CPU))
	sql.Model, unnamed.Model = routers.Adapter("llama", "5b0c"), routers.Adapter("llama", "77aa")
	f.tell(base, unnamed, sql)
	m := mapOf(map[string][]string{"s1": {"p1:80"}})
	m.Servers["s1"].Models[sql.Model] = "sql"
	r, address := listen(t, "")
	start(t, Options{Source: f, Map: newPods(m), Connect: []string{address}})
	r.await(told{topic("p1:80"): {base}, "kv@p1:80@sql": {sql}})
}

// TestMap changes which pods there are, what they are called, and the routers' blocks.
func TestMap(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0, a1, b0 := chunk("a", 0, at("s1", routers.CPU)), chunk("a", 1, at("s1", routers.CPU|routers.Disk)),
		chunk("b", 0, at("s2", routers.CPU))
	f.tell(a0, a1, b0)
	r, address := listen(t, "")
	m := newPods(nil)
	start(t, Options{Source: f, Map: m, Connect: []string{address}})
	m.set(mapOf(map[string][]string{"s1": {"p1:80"}, "s2": {"p2:80"}}))
	r.await(told{topic("p1:80"): {a0, a1}, topic("p2:80"): {b0}})
	m.set(mapOf(map[string][]string{"s1": {"p1:80", "p3:80"}}))
	r.await(told{topic("p1:80"): {a0, a1}, topic("p3:80"): {a0, a1}})
	m.set(mapOf(map[string][]string{"s1": {"p1:80"}, "s2": {"p3:80"}})) // p3 has moved
	r.await(told{topic("p1:80"): {a0, a1}, topic("p3:80"): {b0}})

	renamed := mapOf(map[string][]string{"s1": {"p1:80"}})
	renamed.Servers["s1"].Models["llama"] = "other"
	m.set(renamed)
	r.await(told{"kv@p1:80@other": {a0, a1}})

	larger := mapOf(map[string][]string{"s1": {"p1:80"}})
	larger.BlockSize = 32
	m.set(larger)
	for r.blocks(topic("p1:80"), "CPU") != 2 || len(r.pods) != 1 {
		r.read()
	}

	hashed := mapOf(map[string][]string{"s1": {"p1:80"}})
	hashed.EngineHash = "sha256-bytes-none@seed=0" // not for llm-d
	m.set(hashed)
	r.await(told{topic("p1:80"): {a0, a1}})
}

// blocks counts what the router knows of a pod in a tier.
func (r *router) blocks(topic, medium string) (n int) {
	for b := range r.pods[topic] {
		if b.medium == medium {
			n++
		}
	}
	return n
}

// TestSpeaksFor leaves out what a pod tells itself, and repeats the rest after its engine has
// restarted.
func TestSpeaksFor(t *testing.T) {
	t.Parallel()
	f := newFleet()
	a0, a1 := chunk("a", 0, at("s1", routers.CPU|routers.Disk)), chunk("a", 1, at("s1", routers.Disk))
	f.tell(a0, a1)
	r, address := listen(t, "")
	var speaks atomic.Bool
	p := start(t, Options{Source: f, Map: newPods(mapOf(map[string][]string{"s1": {"p1:80", "p2:80"}})),
		Connect: []string{address},
		SpeaksFor: func(pod string) routers.Tiers {
			if speaks.Load() && pod == "p1:80" {
				return routers.CPU
			}
			return 0
		}})
	r.await(told{topic("p1:80"): {a0, a1}, topic("p2:80"): {a0, a1}})
	speaks.Store(true)
	p.Restate("p1:80")
	onDisk := a0
	onDisk.Copies = a1.Copies
	r.await(told{topic("p1:80"): {onDisk, a1}, topic("p2:80"): {a0, a1}})

	clear(r.pods[topic("p2:80")]) // as routers do when an engine has cleared its cache
	p.Restate("p2:80")
	r.await(told{topic("p1:80"): {onDisk, a1}, topic("p2:80"): {a0, a1}})
}

// TestSlowRouter has a router that never reads, which costs neither the source nor others anything.
func TestSlowRouter(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	connected := make(chan net.Conn, 1)
	go func() { // ends with the listener
		if c, err := l.Accept(); err == nil {
			connected <- c
		}
	}()
	f := newFleet()
	r, address := listen(t, "")
	m := mapOf(map[string][]string{"s1": {"p1:80"}})
	m.BlockSize, r.size = 256, 256
	p := start(t, Options{Source: f, Map: newPods(m), Connect: []string{"tcp://" + l.Addr().String(), address}})
	stuck := <-connected
	defer stuck.Close()
	greeting := make([]byte, 64)
	greeting[0], greeting[9], greeting[10] = 0xff, 0x7f, 3
	copy(greeting[12:], "NULL")
	if _, err := stuck.Write(append(greeting,
		"\x04\x19\x05READY\x0bSocket-Type\x00\x00\x00\x03SUB\x00\x01\x01"...)); err != nil {
		t.Fatal(err)
	}
	var chunks []routers.Chunk
	for i := range 20_000 {
		c := chunk(fmt.Sprint("prompt", i, "-"), 0, at("s1", routers.CPU))
		c.Text = routers.Text{Packed: make([]byte, 512), Width: 2}
		chunks = append(chunks, c)
	}
	f.tell(chunks...)
	r.await(told{topic("p1:80"): chunks})
	if s := p.Status(); s.Told != len(chunks) || s.Connected != 2 {
		t.Errorf("%+v", s)
	}
}
