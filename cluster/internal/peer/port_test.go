package peer

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/raftnet"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
)

func (p testPort) raftAddr() raft.ServerAddress { return raft.ServerAddress(p.Addr().String()) }

func mustDial(t *testing.T, p *Port) net.Conn {
	t.Helper()
	c, err := net.Dial("tcp", p.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	if err := c.SetDeadline(time.Now().Add(patience)); err != nil {
		t.Fatal(err)
	}
	return c
}

func wantClosed(t *testing.T, what string, c net.Conn) {
	t.Helper()
	if _, err := c.Read(make([]byte, 1)); err == nil || errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("%s: read gives %v, want a closed connection", what, err)
	} else if ne, ok := err.(net.Error); ok && ne.Timeout() {
		t.Errorf("%s: still open", what)
	}
}

// open returns how many connections the port keeps track of.
func (p *Port) open() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.conns)
}

func wantNone(t *testing.T, p *Port) {
	t.Helper()
	await(t, "connections", func() error {
		if n := p.open(); n > 0 {
			return fmt.Errorf("%d are left over", n)
		}
		return nil
	})
}

func TestPort_RaftConnections(t *testing.T) {
	p, q := startPort(t, Config{}, "n1", "c"), startPort(t, Config{}, "n2", "c")
	out, err := q.Dial(p.raftAddr(), patience)
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	in, err := p.Accept()
	if err != nil {
		t.Fatal(err)
	}
	from := in.(*conn).from.Identity
	if from != (Identity{NodeID: "n2", PeerAddr: q.Addr().String(), ClusterID: "c"}) {
		t.Errorf("from %+v", from)
	}
	if _, err := io.WriteString(out, "hello\n"); err != nil {
		t.Fatal(err)
	}
	if line, err := bufio.NewReader(in).ReadString('\n'); err != nil || line != "hello\n" {
		t.Errorf("raft reads %q, %v: what comes before belongs to the port", line, err)
	}

	// Close ends those that raft has, those that wait for it, and the silent.
	waiting, err := q.Dial(p.raftAddr(), patience)
	if err != nil {
		t.Fatal(err)
	}
	silent := mustDial(t, p.Port)
	await(t, "connections", func() error {
		if n := p.open(); n != 3 {
			return fmt.Errorf("%d are accepted, want 3", n)
		}
		return nil
	})
	if err := p.Close(); err != nil {
		t.Fatal(err)
	}
	wantClosed(t, "waiting", waiting)
	wantClosed(t, "silent", silent)
	wantClosed(t, "raft's", out)
	if _, err := p.Accept(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("accept after Close: %v", err)
	}
	if _, err := p.Dial(q.raftAddr(), patience); err == nil {
		t.Error("dial after Close")
	}
	if err := p.Close(); err != nil {
		t.Errorf("second Close: %v", err)
	}
	wantNone(t, p.Port)
}

// A hello that is not right is refused in words, and counted.
func TestPort_Hello(t *testing.T) {
	const raftOf, httpOf = streamRaft, streamHTTP
	good := hello{Identity: Identity{ClusterID: "c", NodeID: "n2", PeerAddr: "n2:9400"}}
	with := func(f func(*hello)) []byte { h := good; f(&h); return h.frame() }
	for _, c := range []struct {
		name    string
		kind    byte
		own     string // cluster of who is dialled
		prepare func(*Cluster)
		frame   []byte
		code    string // "" = let in
		words   string
	}{
		{name: "raft, our cluster", kind: raftOf, own: "c", frame: good.frame()},
		{name: "requests, our cluster", kind: httpOf, own: "c", frame: with(func(h *hello) { h.Wanted = "n1" })},
		{name: "another cluster", kind: raftOf, own: "other", frame: good.frame(), code: WrongCluster,
			words: `in cluster "other", not "c"`},
		{name: "another cluster, requests", kind: httpOf, own: "other", frame: good.frame(), code: WrongCluster},
		{name: "another node", kind: raftOf, own: "c", frame: with(func(h *hello) { h.Wanted = "n3" }), code: wrongNode,
			words: `this is node "n1", not "n3"`},
		{name: "another node, requests", kind: httpOf, own: "c", frame: with(func(h *hello) { h.Wanted = "n3" }),
			code: wrongNode},
		{name: "the same node", kind: raftOf, own: "c", frame: with(func(h *hello) { h.NodeID = "n1" }),
			code: SameNode},
		{name: "raft without a cluster", kind: raftOf, own: "c", frame: with(func(h *hello) { h.ClusterID = "" }),
			code: noCluster},
		{name: "requests without a cluster", kind: httpOf, own: "c", frame: with(func(h *hello) { h.ClusterID = "" })},
		{name: "requests, both without a cluster", kind: httpOf, frame: with(func(h *hello) { h.ClusterID = "" })},
		{name: "requests for a node without a cluster", kind: httpOf, frame: good.frame()},
		{name: "raft, nothing agreed", kind: raftOf, frame: with(func(h *hello) { h.Wanted = "n1" }),
			code: notExpected},
		{name: "raft, this cluster agreed", kind: raftOf, frame: good.frame(),
			prepare: func(k *Cluster) { k.Expect("c") }},
		{name: "raft, another cluster agreed", kind: raftOf, frame: with(func(h *hello) { h.Wanted = "n1" }),
			code:    notExpected,
			prepare: func(k *Cluster) { k.Expect("other") }},
		{name: "raft, agreement taken back", kind: raftOf, frame: good.frame(), code: notExpected,
			prepare: func(k *Cluster) { k.Expect("c"); k.Expect("") }},
		{name: "raft, the id cannot be kept", kind: raftOf, frame: good.frame(), code: notExpected,
			words:   errDisk.Error(),
			prepare: func(k *Cluster) { k.Expect("c"); k.persist = func(string) error { return errDisk } }},
		{name: "no node id", kind: httpOf, own: "c", frame: with(func(h *hello) { h.NodeID = "" }), code: malformed},
		{name: "bad cluster id", kind: httpOf, own: "c", frame: with(func(h *hello) { h.ClusterID = "a b" }),
			code: malformed},
		{name: "bad wanted id", kind: httpOf, own: "c", frame: with(func(h *hello) { h.Wanted = "\n" }),
			code: malformed},
		{name: "no address", kind: httpOf, own: "c", frame: with(func(h *hello) { h.PeerAddr = "" }), code: malformed},
		{name: "endless address", kind: httpOf, own: "c", frame: with(func(h *hello) {
			h.PeerAddr = strings.Repeat("x", MaxAddr+1)
		}), code: malformed},
		{name: "another version", kind: httpOf, own: "c", frame: []byte{0, 1, 9}, code: otherVersion,
			words: "version 9 of the peer protocol, this one version 1"},
		{name: "no length", kind: httpOf, own: "c", frame: []byte{0, 0}, code: malformed},
		{name: "oversize", kind: raftOf, own: "c", frame: []byte{4, 1}, code: malformed, words: "larger than 1024"},
		{name: "cut short", kind: raftOf, own: "c", frame: []byte{0, 4, 1, 0, 9, 'x'}, code: malformed},
		{name: "a field too few", kind: raftOf, own: "c", frame: appendHelloFrame("c", "n2", "n2:9400"),
			code: malformed},
		{name: "a field of a later version", kind: raftOf, own: "c",
			frame: appendHelloFrame("c", "n2", "n2:9400", "", "more")},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := testPort{listen(t, Config{}), NewCluster("n1", c.own, nil)}
			kept := ""
			p.cluster.persist = func(id string) error { kept = id; return nil }
			if c.prepare != nil {
				c.prepare(p.cluster)
			}
			p.start()
			conn := mustDial(t, p.Port)
			if _, err := conn.Write(append([]byte{c.kind}, c.frame...)); err != nil {
				t.Fatal(err)
			}
			frame, err := readHelloFrame(conn)
			if err != nil {
				t.Fatalf("no answer: %v", err)
			}
			w, err := parseHelloResponse(frame)
			if err != nil {
				t.Fatal(err)
			}
			if w.Code != c.code || !strings.Contains(w.Reason, c.words) || w.NodeID != "n1" ||
				w.Code != "" && w.Reason == "" {
				t.Errorf("answer %+v, want code %q and %q", w, c.code, c.words)
			}
			if c.code != "" {
				wantClosed(t, "refused", conn)
				if p.Refused.Load() != 1 {
					t.Errorf("%d refused, want 1", p.Refused.Load())
				}
				if got := p.cluster.ID(); got != c.own {
					t.Errorf("in cluster %q after a refusal", got)
				}
				return
			}
			if c.kind == streamRaft {
				in, err := p.Accept()
				if err != nil {
					t.Fatal(err)
				}
				in.Close()
				if c.own == "" && (kept != "c" || w.ClusterID != "c") {
					t.Errorf("cluster id %q kept and %q answered, want it kept before raft is let in",
						kept, w.ClusterID)
				}
			} else if p.cluster.ID() != c.own {
				t.Error("a request's hello changed the cluster")
			}
			conn.Close()
			wantNone(t, p.Port)
		})
	}
}

// What is no replica at all is closed and counted.
func TestPort_NoReplica(t *testing.T) {
	p := startPort(t, Config{}, "n1", "c")
	for i, bytes := range []string{
		"GET / HTTP/1.1\r\n\r\n", "HEAD / HTTP/1.1\r\n\r\n", "\x16\x03\x01\x02\x00", "\x00\x00\x00\x00",
		strings.Repeat("\xff", 5000), "R\xff\xff",
	} {
		c := mustDial(t, p.Port)
		if _, err := io.WriteString(c, bytes); err != nil {
			t.Fatal(err)
		}
		await(t, "refused", func() error {
			if n := p.Refused.Load(); n != uint64(i+1) {
				return fmt.Errorf("%d are counted, want %d", n, i+1)
			}
			return nil
		})
		_, _ = io.Copy(io.Discard, c) // ends: closed by the port
	}
	wantNone(t, p.Port)
}

// Who says nothing, or says it by the byte, is out after helloTimeout; and does not
// keep replicas out meanwhile.
func TestPort_Slow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		p := startPort(t, Config{Network: net.Host("a"), Listen: "a:1"}, "n1", "c")
		q := startPort(t, Config{Network: net.Host("b"), Listen: "b:1"}, "n2", "c")
		stranger := net.Host("x")
		begin := time.Now()
		var ended []time.Duration
		done := make(chan time.Duration, 3*maxConns)
		for i := range 3 * maxConns {
			c, err := stranger.Dial(context.Background(), "a:1")
			if err != nil {
				t.Fatal(err)
			}
			go func() {
				if i%2 == 0 {
					_, _ = c.Read(make([]byte, 1)) // says nothing
				}
				for _, b := range append([]byte{streamHTTP},
					hello{Identity: Identity{ClusterID: "c", NodeID: "n9", PeerAddr: "x:1"}}.frame()...) {
					if _, err := c.Write([]byte{b}); err != nil {
						break
					}
					<-time.After(time.Second)
				}
				done <- time.Since(begin)
				c.Close()
			}()
		}
		synctest.Wait()
		if n := p.open(); n != maxConns {
			t.Errorf("%d are open, want the limit %d", n, maxConns)
		}
		for range 10 {
			c, err := q.Dial("a:1", time.Second)
			if err != nil {
				t.Fatalf("a replica is kept out: %v", err)
			}
			c.Close()
		}
		for range 3 * maxConns {
			ended = append(ended, <-done)
		}
		for _, d := range ended {
			if d > helloTimeout+2*time.Second {
				t.Errorf("one held out for %v", d)
			}
		}
		if got := p.Refused.Load(); got != 3*maxConns {
			t.Errorf("%d refused, want %d", got, 3*maxConns)
		}
		p.Close()
		q.Close()
	})
}

// The connections of replicas in a cluster are bounded, and so are all others, which do not take
// their places. One that goes makes room.
func TestPort_TooMany(t *testing.T) {
	p := startPort(t, Config{}, "n1", "c")
	dial := func(q testPort, kind byte) (net.Conn, error) { return q.dial(ctxFor(t, patience), kind, p.target()) }
	outside, inside := startPort(t, Config{}, "n2", ""), startPort(t, Config{}, "n3", "c")
	go func() { // raft notices that a connection has gone
		for {
			c, err := p.Accept()
			if err != nil {
				return
			}
			go func() {
				_, _ = io.Copy(io.Discard, c)
				c.Close()
			}()
		}
	}()
	var first net.Conn
	for i := range maxConns + 1 {
		c, err := dial(outside, streamHTTP)
		if err != nil {
			t.Fatal(err)
		}
		if i == 0 {
			first = c
		}
	}
	if err := first.SetDeadline(time.Now().Add(patience)); err != nil {
		t.Fatal(err)
	}
	wantClosed(t, "the oldest of those in no cluster", first)
	var last net.Conn
	for range maxConns {
		c, err := dial(inside, streamRaft)
		if err != nil {
			t.Fatal(err)
		}
		last = c
	}
	var refused *Refusal
	if _, err := dial(inside, streamRaft); !errors.As(err, &refused) || refused.Code != tooMany {
		t.Fatalf("one too many: %v, want a refusal", err)
	}
	if dialled, accepted := inside.DialsRefused.Load(), p.Full.Load(); dialled != 1 || accepted != 1 {
		t.Errorf("%d refusals counted by the dialer and %d by the port, want 1", dialled, accepted)
	}
	last.Close()
	await(t, "room", func() error { _, err := dial(inside, streamRaft); return err })
}

func TestPort_Advertise(t *testing.T) {
	p := startPort(t, Config{Network: TCP{}, Listen: "127.0.0.1:0", Advertise: "replica-0.example:9400"}, "n1", "c")
	if got := p.Addr().String(); got != "replica-0.example:9400" {
		t.Errorf("address %q: a name must stay a name", got)
	}
}

// Regression for hashicorp/raft #695: a heartbeat must reach the consumer (raft's
// main loop) and never the fast path. InmemTransport has no fast path, so this
// needs the real one.
func TestRaftTransport_HeartbeatsTakeTheMainLoop(t *testing.T) {
	a := raftnet.New(startPort(t, Config{}, "n1", "c").Port, hclog.NewNullLogger())
	b := raftnet.New(startPort(t, Config{}, "n2", "c").Port, hclog.NewNullLogger())
	defer a.Close()
	defer b.Close()
	var tr raft.Transport = b
	tr.SetHeartbeatHandler(func(raft.RPC) { t.Error("a heartbeat took the fast path") })

	answered := make(chan error, 1)
	go func() {
		select {
		case rpc := <-b.Consumer():
			req, ok := rpc.Command.(*raft.AppendEntriesRequest)
			if !ok || req.Term != 3 {
				rpc.Respond(nil, errors.New("not the heartbeat"))
				return
			}
			rpc.Respond(&raft.AppendEntriesResponse{Term: 3, Success: true}, nil)
		case <-time.After(patience):
		}
	}()
	go func() {
		var resp raft.AppendEntriesResponse
		// As raft's heartbeat goroutine builds it: term and leader, nothing else.
		err := a.AppendEntries("n2", b.LocalAddr(), &raft.AppendEntriesRequest{
			RPCHeader: raft.RPCHeader{ProtocolVersion: 3, ID: []byte("a"), Addr: []byte(a.LocalAddr())}, Term: 3,
		}, &resp)
		if err == nil && !resp.Success {
			err = errors.New("no success")
		}
		answered <- err
	}()
	if err := <-answered; err != nil {
		t.Error(err)
	}
	if _, ok := tr.(raft.WithPreVote); !ok {
		t.Error("pre-vote is hidden from raft")
	}
}
