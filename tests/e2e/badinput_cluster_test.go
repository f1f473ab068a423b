package e2e

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// badCluster is a cluster of three that receives bad input, with the state that this must
// not change.
type badCluster struct {
	t  *testing.T
	c  *Cluster
	id string // of the cluster

	leader *Replica
	term   uint64
	state  string
	tries  int
}

// TestCluster_BadInput sends input on the peer port, and through join and leave, that no
// replica and no operator should send. It must be refused with an explanation, and the
// cluster must keep its leader, term, members and state.
func TestCluster_BadInput(t *testing.T) {
	testutil.SkipUnlessLong(t)
	args := []string{"--chunk-size", "16", "--hash", "builtin@0"}
	b := &badCluster{t: t, c: StartCluster(t, 3, ClusterOptions{Args: args})}
	first := b.c.replicas[0]
	startWorker(t, first, simworker.Options{Instance: "good"})
	var s struct {
		ClusterID string `json:"cluster_id"`
	}
	if err := b.c.get(first, "/admin/status", &s); err != nil || s.ClusterID == "" {
		t.Fatalf("cluster id %q: %v", s.ClusterID, err)
	}
	b.id = s.ClusterID
	b.c.AwaitMembers(3)
	b.recordBaseline(t)
	t.Run("peer port", b.peerPort)
	t.Run("requests", b.peerRequests)
	t.Run("join", b.join)
	t.Run("leave", b.leave)
	t.Run("foreign", b.foreign)
	for _, r := range b.c.replicas {
		wantNoFaults(t, r)
	}
	t.Logf("%d cases", b.tries)
}

// recordBaseline records the current state as the expected one.
func (b *badCluster) recordBaseline(t *testing.T) {
	t.Helper()
	b.leader = b.c.Await()
	b.term = b.c.term(b.leader)
	b.state = b.view(t)
}

// view returns the members, the fleet and the commands as the leader shows them, without
// times. It first waits until all replicas have the same state. The digest itself may
// change, because the leader commits which workers it has heard from.
func (b *badCluster) view(t *testing.T) string {
	t.Helper()
	b.c.Converge()
	s, err := b.c.Status(b.leader)
	if err != nil {
		t.Fatal(err)
	}
	out := ""
	for _, m := range s.Nodes {
		out += fmt.Sprintf("%s at %s, %s, voter %v\n", m.NodeID, m.PeerAddr, m.URL, m.Voter)
	}
	for _, path := range []string{"/instances", "/events"} {
		var v any
		if err := b.c.get(b.leader, path, &v); err != nil {
			t.Fatal(err)
		}
		shown, err := json.Marshal(withoutTimes(v))
		if err != nil {
			t.Fatal(err)
		}
		out += string(shown) + "\n"
	}
	return out
}

// try runs a case and checks that the cluster has not changed.
func (b *badCluster) try(t *testing.T, name string, f func(t *testing.T)) {
	t.Helper()
	b.tries++
	t.Run(name, func(t *testing.T) {
		f(t)
		leader := b.c.Await()
		if term := b.c.term(leader); leader != b.leader || term != b.term {
			tell := t.Errorf
			if raceEnabled { // While other packages' tests run, a leader may starve for a moment.
				tell = t.Logf
			}
			tell("replica %d led in term %d, now replica %d leads in term %d", b.c.indexOf(b.leader), b.term,
				b.c.indexOf(leader), term)
			b.leader, b.term = leader, term
		}
		if state := b.view(t); state != b.state {
			t.Errorf("the state was %s and is %s", b.state, state)
			b.state = state
		}
	})
}

// target returns a replica for bad input: the leader and a follower in turn.
func (b *badCluster) target() *Replica {
	if b.tries%2 == 0 {
		return b.leader
	}
	return b.c.Followers()[0]
}

// nodeID returns a replica's node ID.
func (b *badCluster) nodeID(t *testing.T, r *Replica) string {
	t.Helper()
	s, err := b.c.Status(r)
	if err != nil {
		t.Fatal(err)
	}
	return s.NodeID
}

// hello returns the first bytes that a replica sends on the peer port; see fsm/FORMATS.md. kind is 'R' for Raft or 'H'
// for HTTP. The fields of a valid hello are the sender's cluster ID, node ID and address, and the receiver's node ID.
func hello(kind byte, version byte, fields ...string) []byte {
	b := []byte{version}
	for _, f := range fields {
		b = binary.BigEndian.AppendUint16(b, uint16(len(f)))
		b = append(b, f...)
	}
	out := binary.BigEndian.AppendUint16([]byte{kind}, uint16(len(b)))
	return append(out, b...)
}

// welcomed reads the response to a hello. If the connection is refused, it returns the code and the explanation.
func welcomed(conn net.Conn) (code, words string, err error) {
	var size [2]byte
	if _, err := io.ReadFull(conn, size[:]); err != nil {
		return "", "", err
	}
	frame := make([]byte, binary.BigEndian.Uint16(size[:]))
	if _, err := io.ReadFull(conn, frame); err != nil {
		return "", "", err
	}
	var fields []string
	for rest := frame[1:]; len(rest) >= 2; {
		n := int(binary.BigEndian.Uint16(rest))
		rest = rest[2:]
		if n > len(rest) {
			return "", "", fmt.Errorf("answer %x is cut short", frame)
		}
		fields, rest = append(fields, string(rest[:n])), rest[n:]
	}
	if len(fields) < 4 {
		return "", "", fmt.Errorf("answer %x has %d fields, want 4", frame, len(fields))
	}
	return fields[0], fields[3], nil
}

// peerPort opens connections that do not come from a replica.
func (b *badCluster) peerPort(t *testing.T) {
	const stranger, at = "00000000-0000-4000-8000-000000000001", "127.0.0.1:1"
	rng := rand.New(rand.NewPCG(1, 2))
	noise := func(n int) []byte {
		out := make([]byte, n)
		for i := range out {
			out[i] = byte(rng.Uint32())
		}
		return out
	}
	for _, kind := range []byte{'R', 'H'} {
		for _, c := range []struct {
			name string
			send func(r *Replica) []byte
			code string // of the refusal
		}{
			{"another cluster", func(*Replica) []byte {
				return hello(kind, 1, "another-cluster", stranger, at, "")
			}, "wrong-cluster"},
			{"another node wanted", func(*Replica) []byte {
				return hello(kind, 1, b.id, stranger, at, "somebody-else")
			}, "wrong-node"},
			{"its own node id", func(r *Replica) []byte {
				return hello(kind, 1, b.id, b.nodeID(t, r), at, "")
			}, "same-node"},
			{"another version", func(*Replica) []byte { return hello(kind, 99, b.id, stranger, at, "") }, "version"},
			{"no fields", func(*Replica) []byte { return hello(kind, 1) }, "malformed"},
			{"a field beyond the frame", func(*Replica) []byte {
				return []byte{kind, 0, 5, 1, 255, 255, 'a', 'b'} // A frame of 5 bytes has a field of 65,535.
			}, "malformed"},
			{"no node id", func(*Replica) []byte { return hello(kind, 1, b.id, "", at, "") }, "malformed"},
			{"a node id of odd letters", func(*Replica) []byte {
				return hello(kind, 1, b.id, "a\x00\n b", at, "")
			}, "malformed"},
			{"no address", func(*Replica) []byte { return hello(kind, 1, b.id, stranger, "", "") }, "malformed"},
			{"a frame of 60 KB", func(*Replica) []byte {
				return hello(kind, 1, strings.Repeat("x", 60_000))
			}, "malformed"},
			{"a frame of nothing", func(*Replica) []byte { return []byte{kind, 0, 0} }, "malformed"},
		} {
			b.try(t, fmt.Sprintf("%c: %s", kind, c.name), func(t *testing.T) {
				r := b.target()
				conn := rawConn(t, r.PeerAddr(), c.send(r))
				code, words, err := welcomed(conn)
				if err != nil || code != c.code || words == "" {
					t.Errorf("refused as %q with the words %q (%v), want %q", code, words, err, c.code)
				}
				closes(t, conn)
			})
		}
	}
	b.try(t, "raft of a node in no cluster", func(t *testing.T) {
		conn := rawConn(t, b.target().PeerAddr(), hello('R', 1, "", stranger, at, ""))
		if code, words, err := welcomed(conn); err != nil || code != "no-cluster" || words == "" {
			t.Errorf("refused as %q with the words %q (%v), want no-cluster", code, words, err)
		}
		closes(t, conn)
	})
	b.try(t, "60 streams of random bytes", func(t *testing.T) {
		for i := range 60 {
			stream := noise(1 + rng.IntN(5000))
			if i%3 > 0 { // Two thirds start like a hello.
				stream[0] = "RH"[i%2]
			}
			conn := rawConn(t, b.target().PeerAddr(), stream)
			_ = conn.CloseWrite() // the other side may have closed already
			closes(t, conn)
		}
	})
	b.try(t, "slow hellos, a byte a second, from 60 clients", func(t *testing.T) {
		r, whole := b.target(), hello('R', 1, b.id, stranger, at, "")
		var conns []*net.TCPConn
		for range 60 {
			conns = append(conns, rawConn(t, r.PeerAddr(), whole[:1]))
		}
		began := time.Now()
		open := len(conns)
		for i := 1; open > 0; i++ {
			<-time.After(time.Second)
			if time.Since(began) > 45*time.Second {
				t.Fatalf("%d slow connections are still open after %s", open, time.Since(began))
			}
			open = 0
			for _, conn := range conns {
				if _, err := conn.Write(whole[i : i+1]); err == nil {
					open++
				}
			}
			b.c.mustPost(b.leader, http.StatusOK, "/lookup", map[string]any{"tokens": []int64{1}})
		}
		t.Logf("all are closed after %s", time.Since(began).Round(time.Second))
	})
	b.try(t, "500 connections that say nothing", func(t *testing.T) {
		var conns []net.Conn
		for range 500 {
			conns = append(conns, rawConn(t, b.target().PeerAddr(), nil))
		}
		b.works(t)
		for _, conn := range conns {
			conn.Close()
		}
	})
	b.works(t)
	b.recordBaseline(t)
}

// works checks that a command succeeds through every live replica, and records the state that results.
func (b *badCluster) works(t *testing.T) {
	t.Helper()
	for _, r := range b.c.Live() {
		status, answer, err := b.c.Post(r, "/clear",
			map[string]any{"instance_id": "good", "location": simworker.LocalCPU})
		if err != nil || status != http.StatusOK {
			t.Errorf("a command through %s is answered %d %s: %v", r.URL(""), status, answer, err)
		}
	}
	b.state = b.view(t)
}

// peerRequest sends a request to the peer port as another replica of this cluster would.
func (b *badCluster) peerRequest(t *testing.T, r *Replica, cluster, request string) (status int, answer string) {
	t.Helper()
	conn := rawConn(t, r.PeerAddr(), hello('H', 1, cluster, "00000000-0000-4000-8000-000000000002", "127.0.0.1:1", ""))
	defer conn.Close()
	if code, words, err := welcomed(conn); err != nil || code != "" {
		t.Fatalf("refused as %q: %q, %v", code, words, err)
	}
	if _, err := io.WriteString(conn, request); err != nil && !hungUp(err) {
		t.Fatal(err)
	}
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		t.Fatalf("not answered: %v", err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil && !hungUp(err) && !errors.Is(err, io.ErrUnexpectedEOF) {
		t.Error(err)
	}
	return resp.StatusCode, string(body)
}

// peerRequests sends requests to the peer port that no replica sends.
func (b *badCluster) peerRequests(t *testing.T) {
	post := func(path string, body []byte) string {
		return fmt.Sprintf("POST %s HTTP/1.1\r\nHost: kvctrl\r\nContent-Length: %d\r\n\r\n%s", path, len(body), body)
	}
	tooLarge := make([]byte, fsm.MaxEntry+1)
	copy(tooLarge, fsm.NewBatch([16]byte{1}).Encode(1, 1))
	for _, c := range []struct {
		name, request string
		stranger      bool   // the sender belongs to no cluster
		words         string // a part of the response
	}{
		{name: "an entry over the limit", request: post("/cluster/propose", tooLarge), words: "larger"},
		{name: "an entry of 64 MB", request: post("/cluster/propose", make([]byte, 64<<20))},
		{name: "an entry of nothing", request: post("/cluster/propose", nil)},
		{name: "an entry of garbage", request: post("/cluster/propose", bytes.Repeat([]byte{0xa5}, 1000))},
		{name: "an entry that only a leader makes", request: post("/cluster/propose", fsm.EncodeRemoveMember("n1"))},
		{name: "an entry cut short", request: post("/cluster/propose", fsm.NewBatch([16]byte{1}).Encode(1, 1)[:20])},
		{name: "an entry of a node in no cluster",
			request: post("/cluster/propose", fsm.NewBatch([16]byte{1}).Encode(1, 1)), stranger: true},
		{name: "a command of a node in no cluster",
			request:  post("/rest/clear", []byte(`{"instance_id":"good","location":"LocalCPUBackend"}`)),
			stranger: true},
		{name: "an unknown path", request: post("/cluster/nothing", nil)},
		{name: "a read by the wrong method", request: "GET /cluster/propose HTTP/1.1\r\nHost: kvctrl\r\n\r\n"},
		{name: "no HTTP", request: "hello\r\n\r\n"},
		{
			name: "a header of 100 KB",
			request: "POST /cluster/propose HTTP/1.1\r\nHost: kvctrl\r\nX: " + strings.Repeat("x", 100_000) +
				"\r\n\r\n",
		},
		{name: "joining with garbage", request: post("/cluster/join", []byte("{")), stranger: true},
		{name: "founding another cluster", request: post("/cluster/found/agree", []byte(`{"cluster_id":"another"}`)),
			stranger: true},
		{name: "heard of garbage", request: post("/ingest/heard", bytes.Repeat([]byte{0xff}, 500))},
		{name: "a sync slot for garbage", request: post("/ingest/sync-slot", bytes.Repeat([]byte{0xff}, 500))},
	} {
		b.try(t, c.name, func(t *testing.T) {
			cluster := b.id
			if c.stranger {
				cluster = ""
			}
			status, answer := b.peerRequest(t, b.leader, cluster, c.request)
			if status < 400 || len(answer) == 0 || !strings.Contains(answer, c.words) {
				t.Errorf("answered %d %q, want a refusal with words such as %q", status, shorten(answer, 300), c.words)
			}
		})
	}
	b.works(t)
}

// rejected posts a request that must be refused with an explanation within a few seconds.
func (b *badCluster) rejected(t *testing.T, path string, body map[string]any, want int, words ...string) {
	t.Helper()
	began := time.Now()
	status, answer, err := b.c.Post(b.target(), path, body)
	if err != nil {
		t.Fatal(err)
	}
	var said struct{ Detail json.RawMessage }
	if err := json.Unmarshal(answer, &said); err != nil || status != want || len(said.Detail) < 10 {
		t.Errorf("POST %s %v is answered %d %s, want %d with words", path, body, status, answer, want)
	}
	for _, w := range words {
		if !strings.Contains(string(said.Detail), w) {
			t.Errorf("POST %s %v is answered %s, want %q in it", path, body, answer, w)
		}
	}
	if took := time.Since(began); took > requestTimeout {
		t.Errorf("POST %s %v is answered after %s", path, body, took)
	}
}

// join tries to add nodes that cannot become members.
func (b *badCluster) join(t *testing.T) {
	used := b.nodeID(t, b.c.replicas[1])
	nobody := addr(FreePorts(t, 1))
	alone := Start(t, Options{}) // in a cluster of its own
	var s Status
	if err := b.c.get(alone, "/admin/status", &s); err != nil {
		t.Fatal(err)
	}
	silent, err := net.Listen("tcp", addr(FreePorts(t, 1)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { silent.Close() }) // It accepts connections, and never responds.
	request := func(nodeID, peerAddr string) map[string]any {
		return map[string]any{"node_id": nodeID, "peer_addr": peerAddr, "url": "http://127.0.0.1:1", "voter": true}
	}
	member := b.c.replicas[2].PeerAddr()
	const invalid, conflict = http.StatusUnprocessableEntity, http.StatusConflict
	for _, c := range []struct {
		name string
		body map[string]any
		want int
	}{
		{"empty request", map[string]any{}, invalid},
		{"invalid characters in the ID", request("a b\n", nobody), invalid},
		{"address without a port", request("new", "127.0.0.1"), invalid},
		{"member's ID at a closed port", request(used, nobody), conflict},
		{"member's ID at another member's address", request(used, member), conflict},
		{"member's ID at an address of another cluster", request(used, alone.PeerAddr()), conflict},
		{"new ID at a closed port", request("new", nobody), conflict},
		{"new ID at a member's address", request("new", member), conflict},
		{"new ID at an address that never responds", request("new", silent.Addr().String()), conflict},
		{"new ID at a REST port", request("new", addr(alone.Ports.REST)), conflict},
		{"new ID at an unknown host", request("new", "no-such-host.invalid:9400"), conflict},
		{"node of another cluster", map[string]any{
			"node_id": s.NodeID, "peer_addr": alone.PeerAddr(), "url": alone.URL(""), "voter": true,
		}, conflict},
	} {
		b.try(t, c.name, func(t *testing.T) { b.rejected(t, "/admin/join", c.body, c.want) })
	}
	if code := alone.Terminate(); code != 0 {
		t.Errorf("the other cluster's replica ended with %d", code)
	}
}

// leave tries to remove nodes that cannot leave, and to transfer leadership to nodes that
// cannot lead.
func (b *badCluster) leave(t *testing.T) {
	for _, c := range []struct {
		name, path string
		body       map[string]any
		want       int
		words      string
	}{
		{"a node that nobody knows", "/admin/leave", map[string]any{"node_id": "nobody"}, 404, "nobody"},
		{"nobody", "/admin/leave", map[string]any{}, 422, ""},
		{"leadership to a node that nobody knows", "/admin/transfer", map[string]any{"node_id": "nobody"},
			404, "nobody"},
	} {
		b.try(t, c.name, func(t *testing.T) { b.rejected(t, c.path, c.body, c.want, c.words) })
	}
	b.try(t, "one of the two that are left", func(t *testing.T) {
		followers := b.c.Followers()
		id := b.nodeID(t, followers[0])
		followers[1].Kill()
		b.rejected(t, "/admin/leave", map[string]any{"node_id": id}, 409, "quorum")
		followers[1].Restart()
		b.c.Await()
		b.c.AwaitMembers(3)
	})
	b.works(t)
}

// rejections records how many connections a replica has refused; await waits for more. The
// log does not help here, because it mentions each kind of refusal only once a minute.
func (b *badCluster) rejections(t *testing.T, r *Replica, metric string) (await func(what string)) {
	t.Helper()
	at := newClient(t, r)
	before, err := at.metric(metric)
	if err != nil {
		t.Fatal(err)
	}
	return func(what string) {
		t.Helper()
		Eventually(t, readyTimeout, what, func() error {
			now, err := at.metric(metric)
			if err == nil && now <= before {
				err = fmt.Errorf("%s is still %v", metric, now)
			}
			return err
		})
	}
}

// foreign starts replicas of another cluster that dial this one.
func (b *badCluster) foreign(t *testing.T) {
	// A replica of a cluster that was formed elsewhere starts at the address of a dead
	// member.
	b.try(t, "at a member's address", func(t *testing.T) {
		dead := b.c.Followers()[1]
		dead.Kill()
		refused := b.rejections(t, b.leader, "kvctrl_peer_dials_refused_total")
		other := newReplica(t, Options{ports: dead.Ports})
		other.launch()
		other.AwaitReady()
		refused("the leader is refused at the dead member's address")
		if d, err := b.c.Status(other); err != nil || len(d.Nodes) != 1 {
			t.Errorf("the foreign replica has the members %+v, %v", d.Nodes, err)
		}
		b.works(t)
		if code := other.Terminate(); code != 0 {
			t.Errorf("the foreign replica ended with %d", code)
		}
		dead.Restart()
	})
	// A replica whose list of members was written by hand claims one of our members.
	b.try(t, "with one of us among its members", func(t *testing.T) {
		ours := b.c.Followers()[0]
		other := Start(t, Options{})
		s, err := b.c.Status(other)
		if err != nil {
			t.Fatal(err)
		}
		if code := other.Terminate(); code != 0 {
			t.Errorf("it ended with %d", code)
		}
		peers, err := json.Marshal([]map[string]any{
			{"id": s.NodeID, "address": other.PeerAddr(), "non_voter": false},
			{"id": b.nodeID(t, ours), "address": ours.PeerAddr(), "non_voter": false},
		})
		if err == nil {
			err = os.WriteFile(filepath.Join(other.DataDir, "peers.json"), peers, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
		refused := b.rejections(t, ours, "kvctrl_peer_connections_refused_total")
		other.Relaunch()
		refused("ours refuses the stranger")
		Eventually(t, readyTimeout, "the refusal in the stranger's log", func() error {
			if !other.Running() {
				return fmt.Errorf("it has ended: %s", tail(other.Log(), 1000))
			}
			if !strings.Contains(other.Log(), "connection rejected by another replica") {
				return errors.New("its log has none")
			}
			return nil
		})
		other.Kill()
	})
	b.works(t)
}
