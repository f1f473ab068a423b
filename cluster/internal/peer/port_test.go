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
	if err := c.SetDeadline(time.Now().Add(waitTimeout)); err != nil {
		t.Fatal(err)
	}
	return c
}

func wantClosed(t *testing.T, what string, c net.Conn) {
	t.Helper()
	if _, err := c.Read(make([]byte, 1)); err == nil || errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("%s: got read error %v, want a closed connection", what, err)
	} else if ne, ok := err.(net.Error); ok && ne.Timeout() {
		t.Errorf("%s: got an open connection, want a closed one", what)
	}
}

// openConns returns the number of connections that the port tracks.
func (p *Port) openConns() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.conns)
}

func waitNoConns(t *testing.T, p *Port) {
	t.Helper()
	waitFor(t, "connections", func() error {
		if n := p.openConns(); n > 0 {
			return fmt.Errorf("got %d, want 0", n)
		}
		return nil
	})
}

// TestPort_RaftConnections tests that Accept returns a Raft connection positioned after the handshake, and that Close
// closes all connections in any state.
func TestPort_RaftConnections(t *testing.T) {
	server, client := startPort(t, Config{}, "n1", "c"), startPort(t, Config{}, "n2", "c")
	out, err := client.Dial(server.raftAddr(), waitTimeout)
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	in, err := server.Accept()
	if err != nil {
		t.Fatal(err)
	}
	from := in.(*conn).from.Identity
	if from != (Identity{NodeID: "n2", PeerAddr: client.Addr().String(), ClusterID: "c"}) {
		t.Errorf("got sender %+v, want n2 of cluster c", from)
	}
	if _, err := io.WriteString(out, "hello\n"); err != nil {
		t.Fatal(err)
	}
	if line, err := bufio.NewReader(in).ReadString('\n'); err != nil || line != "hello\n" {
		t.Errorf("got %q, %v, want only the bytes after the handshake", line, err)
	}

	// Add a connection that Raft has not accepted yet, and one that sends no handshake.
	waiting, err := client.Dial(server.raftAddr(), waitTimeout)
	if err != nil {
		t.Fatal(err)
	}
	silent := mustDial(t, server.Port)
	waitFor(t, "connections", func() error {
		if n := server.openConns(); n != 3 {
			return fmt.Errorf("got %d, want 3", n)
		}
		return nil
	})
	if err := server.Close(); err != nil {
		t.Fatal(err)
	}
	wantClosed(t, "waiting", waiting)
	wantClosed(t, "silent", silent)
	wantClosed(t, "accepted", out)
	if _, err := server.Accept(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("Accept after Close: got %v, want ErrClosed", err)
	}
	if _, err := server.Dial(client.raftAddr(), waitTimeout); err == nil {
		t.Error("Dial after Close: got success, want an error")
	}
	if err := server.Close(); err != nil {
		t.Errorf("second Close: got %v, want success", err)
	}
	waitNoConns(t, server.Port)
}

// TestPort_Hello tests that the port accepts a handshake (hello) only if it is well-formed and names the right node and
// cluster. A node without a cluster accepts Raft connections only from the one that it expects to join. Refusals have a
// reason and are counted.
func TestPort_Hello(t *testing.T) {
	valid := hello{ClusterID: "c", NodeID: "n2", PeerAddr: "n2:9400"}
	with := func(change func(*hello)) []byte {
		h := valid
		change(&h)
		return h.frame()
	}
	withoutCluster := with(func(h *hello) { h.ClusterID = "" })
	// A frame has a length of two bytes, a version, and fields with a length of two bytes each (hello.go).
	var (
		version9       = []byte{0, 1, 9}
		emptyFrame     = []byte{0, 0}
		length1025     = []byte{4, 1}
		truncatedField = []byte{0, 4, helloVersion, 0, 9, 'x'} // The field announces 9 bytes.
	)
	for _, tt := range []struct {
		name       string
		kind       byte
		cluster    string // of the server; empty if it has none
		prepare    func(*Cluster)
		frame      []byte
		wantCode   string // empty if the hello is accepted
		wantReason string
	}{
		{name: "raft, same cluster", kind: streamRaft, cluster: "c", frame: valid.frame()},
		{name: "HTTP, same cluster", kind: streamHTTP, cluster: "c", frame: with(func(h *hello) { h.Wanted = "n1" })},
		{name: "another cluster", kind: streamRaft, cluster: "other", frame: valid.frame(), wantCode: WrongCluster,
			wantReason: `in cluster "other", not "c"`},
		{name: "HTTP, another cluster", kind: streamHTTP, cluster: "other", frame: valid.frame(),
			wantCode: WrongCluster},
		{name: "another node", kind: streamRaft, cluster: "c", frame: with(func(h *hello) { h.Wanted = "n3" }),
			wantCode:   WrongNode,
			wantReason: `this is node "n1", not "n3"`},
		{name: "HTTP, another node", kind: streamHTTP, cluster: "c", frame: with(func(h *hello) { h.Wanted = "n3" }),
			wantCode: WrongNode},
		{name: "the same node", kind: streamRaft, cluster: "c", frame: with(func(h *hello) { h.NodeID = "n1" }),
			wantCode: SameNode},
		{name: "raft without a cluster", kind: streamRaft, cluster: "c", frame: withoutCluster, wantCode: noCluster},
		{name: "HTTP, client without a cluster", kind: streamHTTP, cluster: "c", frame: withoutCluster},
		{name: "HTTP, both without a cluster", kind: streamHTTP, frame: withoutCluster},
		{name: "HTTP, server without a cluster", kind: streamHTTP, frame: valid.frame()},
		{name: "raft, no cluster expected", kind: streamRaft, frame: with(func(h *hello) { h.Wanted = "n1" }),
			wantCode: notExpected},
		{name: "raft, this cluster expected", kind: streamRaft, frame: valid.frame(),
			prepare: func(cluster *Cluster) { cluster.Expect("c") }},
		{name: "raft, another cluster expected", kind: streamRaft, frame: with(func(h *hello) { h.Wanted = "n1" }),
			wantCode: notExpected,
			prepare:  func(cluster *Cluster) { cluster.Expect("other") }},
		{name: "raft, expectation withdrawn", kind: streamRaft, frame: valid.frame(), wantCode: notExpected,
			prepare: func(cluster *Cluster) { cluster.Expect("c"); cluster.Expect("") }},
		{name: "raft, cluster id cannot be persisted", kind: streamRaft, frame: valid.frame(), wantCode: notExpected,
			wantReason: errDisk.Error(),
			prepare: func(cluster *Cluster) {
				cluster.Expect("c")
				cluster.persist = func(string) error {
					return errDisk
				}
			}},
		{name: "no node id", kind: streamHTTP, cluster: "c", frame: with(func(h *hello) { h.NodeID = "" }),
			wantCode: malformed},
		{name: "bad cluster id", kind: streamHTTP, cluster: "c", frame: with(func(h *hello) { h.ClusterID = "a b" }),
			wantCode: malformed},
		{name: "bad wanted id", kind: streamHTTP, cluster: "c", frame: with(func(h *hello) { h.Wanted = "\n" }),
			wantCode: malformed},
		{name: "no address", kind: streamHTTP, cluster: "c", frame: with(func(h *hello) { h.PeerAddr = "" }),
			wantCode: malformed},
		{name: "oversized address", kind: streamHTTP, cluster: "c", frame: with(func(h *hello) {
			h.PeerAddr = strings.Repeat("x", MaxAddr+1)
		}), wantCode: malformed},
		{name: "another version", kind: streamHTTP, cluster: "c", frame: version9, wantCode: otherVersion,
			wantReason: "version 9 of the peer protocol, this one version 1"},
		{name: "no length", kind: streamHTTP, cluster: "c", frame: emptyFrame, wantCode: malformed},
		{name: "oversize", kind: streamRaft, cluster: "c", frame: length1025, wantCode: malformed,
			wantReason: "larger than 1024"},
		{name: "truncated", kind: streamRaft, cluster: "c", frame: truncatedField, wantCode: malformed},
		{name: "missing field", kind: streamRaft, cluster: "c", frame: appendHelloFrame("c", "n2", "n2:9400"),
			wantCode: malformed},
		{name: "a field of a later version", kind: streamRaft, cluster: "c",
			frame: appendHelloFrame("c", "n2", "n2:9400", "", "more")},
	} {
		t.Run(tt.name, func(t *testing.T) {
			server := testPort{listen(t, Config{}), NewCluster("n1", tt.cluster, nil)}
			persisted := ""
			server.cluster.persist = func(id string) error { persisted = id; return nil }
			if tt.prepare != nil {
				tt.prepare(server.cluster)
			}
			server.start()
			conn := mustDial(t, server.Port)
			if _, err := conn.Write(append([]byte{tt.kind}, tt.frame...)); err != nil {
				t.Fatal(err)
			}
			frame, err := readHelloFrame(conn)
			if err != nil {
				t.Fatalf("got %v, want a response", err)
			}
			resp, err := parseHelloResponse(frame)
			if err != nil {
				t.Fatal(err)
			}
			lacksReason := resp.Code != "" && resp.Reason == ""
			if resp.Code != tt.wantCode || !strings.Contains(resp.Reason, tt.wantReason) || resp.NodeID != "n1" ||
				lacksReason {
				t.Errorf("got %+v, want code %q and reason %q from n1", resp, tt.wantCode, tt.wantReason)
			}
			if tt.wantCode != "" {
				wantClosed(t, "refused", conn)
				if server.Rejected.Load() != 1 {
					t.Errorf("got %d refusals, want 1", server.Rejected.Load())
				}
				if got := server.cluster.ID(); got != tt.cluster {
					t.Errorf("cluster ID after a refusal: got %q, want it unchanged", got)
				}
				return
			}
			if tt.kind == streamRaft {
				in, err := server.Accept()
				if err != nil {
					t.Fatal(err)
				}
				in.Close()
				hasEntered := persisted == "c" && resp.ClusterID == "c"
				if tt.cluster == "" && !hasEntered {
					t.Errorf("got cluster ID %q on disk and %q in the response, want c in both",
						persisted, resp.ClusterID)
				}
			} else if server.cluster.ID() != tt.cluster {
				t.Errorf("cluster ID after an HTTP hello: got %q, want %q", server.cluster.ID(), tt.cluster)
			}
			conn.Close()
			waitNoConns(t, server.Port)
		})
	}
}

// TestPort_RefusesOtherProtocols tests that connections that do not speak the peer protocol are closed and counted.
func TestPort_RefusesOtherProtocols(t *testing.T) {
	server := startPort(t, Config{}, "n1", "c")
	for i, bytes := range []string{
		"GET / HTTP/1.1\r\n\r\n", "HEAD / HTTP/1.1\r\n\r\n", "\x16\x03\x01\x02\x00", "\x00\x00\x00\x00",
		strings.Repeat("\xff", 5000), "R\xff\xff",
	} {
		c := mustDial(t, server.Port)
		if _, err := io.WriteString(c, bytes); err != nil {
			t.Fatal(err)
		}
		waitFor(t, "refused", func() error {
			if n := server.Rejected.Load(); n != uint64(i+1) {
				return fmt.Errorf("got %d, want %d", n, i+1)
			}
			return nil
		})
		_, _ = io.Copy(io.Discard, c) // returns when the port closes the connection
	}
	waitNoConns(t, server.Port)
}

// TestPort_SlowHandshakes tests that silent or very slow clients are disconnected after helloTimeout, and cannot lock
// replicas out in the meantime.
func TestPort_SlowHandshakes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := memnet.New(1)
		server := startPort(t, Config{Network: net.Host("a"), Listen: "a:1"}, "n1", "c")
		client := startPort(t, Config{Network: net.Host("b"), Listen: "b:1"}, "n2", "c")
		slowHost := net.Host("x")
		begin := time.Now()
		slowHello := hello{ClusterID: "c", NodeID: "n9", PeerAddr: "x:1"}
		handshake := append([]byte{streamHTTP}, slowHello.frame()...)
		var lifetimes []time.Duration
		done := make(chan time.Duration, 3*maxConns)
		for i := range 3 * maxConns {
			c, err := slowHost.Dial(context.Background(), "a:1")
			if err != nil {
				t.Fatal(err)
			}
			go func() {
				if i%2 == 0 {
					_, _ = c.Read(make([]byte, 1)) // Half of the clients send nothing.
				}
				for _, b := range handshake { // one byte per second
					if _, err := c.Write([]byte{b}); err != nil {
						break
					}
					time.Sleep(time.Second)
				}
				done <- time.Since(begin)
				c.Close()
			}()
		}
		synctest.Wait()
		if n := server.openConns(); n != maxConns {
			t.Errorf("got %d open connections, want %d", n, maxConns)
		}
		time.Sleep(time.Millisecond) // In virtual time, new connections would otherwise be as old as the slow ones.
		for range 10 {
			c, err := client.Dial("a:1", time.Second)
			if err != nil {
				t.Fatalf("dial by a replica: got %v, want success", err)
			}
			c.Close()
		}
		for range 3 * maxConns {
			lifetimes = append(lifetimes, <-done)
		}
		for _, d := range lifetimes {
			if d > helloTimeout+2*time.Second {
				t.Errorf("got a connection open for %v, want it closed after helloTimeout", d)
			}
		}
		if got := server.Rejected.Load(); got != 3*maxConns {
			t.Errorf("got %d refusals, want %d", got, 3*maxConns)
		}
		server.Close()
		client.Close()
	})
}

// TestPort_ConnectionLimits tests that members and non-members have separate connection limits. At the limit, a
// non-member's oldest connection is closed, and a member's new one is refused.
func TestPort_ConnectionLimits(t *testing.T) {
	server := startPort(t, Config{memberLimit: 8}, "n1", "c")
	dial := func(client testPort, kind byte) (net.Conn, error) {
		return client.dial(testContext(t), kind, server.target())
	}
	nonMember, member := startPort(t, Config{}, "n2", ""), startPort(t, Config{}, "n3", "c")
	go func() { // Like Raft, close each connection when its peer does.
		for {
			c, err := server.Accept()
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
		c, err := dial(nonMember, streamHTTP)
		if err != nil {
			t.Fatal(err)
		}
		if i == 0 {
			first = c
		}
	}
	if err := first.SetDeadline(time.Now().Add(waitTimeout)); err != nil {
		t.Fatal(err)
	}
	wantClosed(t, "oldest connection of the non-member", first)
	var last net.Conn
	for range server.memberLimit {
		c, err := dial(member, streamRaft)
		if err != nil {
			t.Fatal(err)
		}
		last = c
	}
	var refused *Rejection
	if _, err := dial(member, streamRaft); !errors.As(err, &refused) || refused.Code != tooMany {
		t.Fatalf("dial above the limit: got %v, want a refusal", err)
	}
	if dialed, accepted := member.DialsRejected.Load(), server.Full.Load(); dialed != 1 || accepted != 1 {
		t.Errorf("got %d refusals counted by the client and %d by the server, want 1 each", dialed, accepted)
	}
	last.Close()
	waitFor(t, "a free slot", func() error { _, err := dial(member, streamRaft); return err })
}

// TestPort_Advertise tests that an advertised host name is not resolved.
func TestPort_Advertise(t *testing.T) {
	server := startPort(t, Config{Network: TCP{}, Listen: "127.0.0.1:0", Advertise: "replica-0.example:9400"}, "n1",
		"c")
	if got := server.Addr().String(); got != "replica-0.example:9400" {
		t.Errorf("got address %q, want replica-0.example:9400", got)
	}
}

// TestRaftTransport_HeartbeatsTakeTheMainLoop tests that a heartbeat reaches Raft's main loop, and never the fast path
// (hashicorp/raft#695).
func TestRaftTransport_HeartbeatsTakeTheMainLoop(t *testing.T) {
	a := raftnet.New(startPort(t, Config{}, "n1", "c").Port, hclog.NewNullLogger())
	b := raftnet.New(startPort(t, Config{}, "n2", "c").Port, hclog.NewNullLogger())
	defer a.Close()
	defer b.Close()
	var tr raft.Transport = b
	tr.SetHeartbeatHandler(func(raft.RPC) { t.Error("got a heartbeat on the fast path, want none") })

	answered := make(chan error, 1)
	go func() {
		select {
		case rpc := <-b.Consumer():
			req, ok := rpc.Command.(*raft.AppendEntriesRequest)
			if !ok || req.Term != 3 {
				rpc.Respond(nil, errors.New("got another request, want the heartbeat"))
				return
			}
			rpc.Respond(&raft.AppendEntriesResponse{Term: 3, Success: true}, nil)
		case <-time.After(waitTimeout):
		}
	}()
	go func() {
		var resp raft.AppendEntriesResponse
		// A heartbeat has only a term and a leader.
		err := a.AppendEntries("n2", b.LocalAddr(), &raft.AppendEntriesRequest{
			ProtocolVersion: 3, ID: []byte("a"), Addr: []byte(a.LocalAddr()), Term: 3,
		}, &resp)
		if err == nil && !resp.Success {
			err = errors.New("got a rejection, want success")
		}
		answered <- err
	}()
	if err := <-answered; err != nil {
		t.Error(err)
	}
	if _, ok := tr.(raft.WithPreVote); !ok {
		t.Error("got a transport without pre-vote, want raft.WithPreVote")
	}
}
