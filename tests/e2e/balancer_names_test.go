package e2e

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
)

// nameServer is a DNS server over UDP.
type nameServer struct {
	conn    net.PacketConn
	serving sync.WaitGroup

	mu    sync.Mutex
	names map[string]string
}

func startNameServer(t *testing.T) *nameServer {
	t.Helper()
	conn, err := net.ListenPacket("udp", loopback+":0")
	if err != nil {
		t.Fatal(err)
	}
	s := &nameServer{conn: conn, names: map[string]string{}}
	s.serving.Go(func() {
		packet := make([]byte, 1500)
		for {
			n, from, err := conn.ReadFrom(packet)
			if errors.Is(err, net.ErrClosed) {
				return
			}
			if answer := s.answer(packet[:max(n, 0)]); err == nil && answer != nil {
				_, _ = conn.WriteTo(answer, from) // who asks asks again
			}
		}
	})
	t.Cleanup(func() {
		conn.Close()
		s.serving.Wait()
	})
	return s
}

func (s *nameServer) set(names map[string]string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.names = maps.Clone(names)
}

// answer answers a query for one address; a name that is not set does not exist.
func (s *nameServer) answer(query []byte) []byte {
	const header, rest = 12, 4 // rest: type and class of the question
	if len(query) < header {
		return nil
	}
	var labels []string
	at := header
	for at < len(query) && query[at] != 0 {
		end := at + 1 + int(query[at])
		if end > len(query) {
			return nil
		}
		labels = append(labels, string(query[at+1:end]))
		at = end
	}
	end := at + 1 + rest
	if end > len(query) {
		return nil
	}
	s.mu.Lock()
	ip := net.ParseIP(s.names[strings.Join(labels, ".")]).To4()
	s.mu.Unlock()
	isA := binary.BigEndian.Uint16(query[at+1:]) == 1

	out := append([]byte{}, query[:end]...)
	binary.BigEndian.PutUint16(out[2:], 0x8580) // an answer, with authority
	binary.BigEndian.PutUint16(out[4:], 1)
	// with what follows: answers, authority, additional, and two bytes of the name
	binary.BigEndian.PutUint64(out[6:], 0)
	copy(out[header:], query[header:end])
	switch {
	case ip == nil:
		out[3] |= 3 // no such name
	case isA:
		binary.BigEndian.PutUint16(out[6:], 1)
		out = append(out, 0xc0, header, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4) // the name above, A, IN, 1 s, 4 bytes
		out = append(out, ip...)
	}
	return out
}

// TestBalancer_Names gives replicas their host names only after the load balancer has started, as in a
// set of containers, and later moves them to other addresses.
func TestBalancer_Names(t *testing.T) {
	t.Parallel()
	HAProxy(t)
	names := startNameServer(t)
	o := BalancerNetwork(t)
	addresses := o.Replicas
	var replicas []*fakeReplica
	for i := range addresses {
		replicas = append(replicas, startFakeReplica(t, o, i))
	}
	o.Replicas = [3]string{"kv-1.invalid", "kv-2.invalid", "kv-3.invalid"}
	o.Env = []string{"FRONT_NAMESERVER=" + names.conn.LocalAddr().String()}
	lb := StartBalancer(t, o)
	wantNoReplica(t, lb)

	known := map[string]string{}
	for i, name := range o.Replicas {
		known[name] = addresses[i]
	}
	names.set(known)
	for _, r := range replicas {
		for _, backend := range []string{"replicas", "alive", "workers"} {
			lb.AwaitState(backend, r.name, "UP")
		}
	}
	if _, err := lb.post(t.Context(), "/lookup", "{}"); err != nil {
		t.Error(err)
	}

	// Including the servers that are used when no replica is ready.
	lb.withNoReplicaReady(t, replicas)

	// kv-2 returns at another address.
	moved := replicas[1]
	moved.stop()
	lb.AwaitState("replicas", moved.name, "DOWN")
	moved.host = lb.fleetAddress(100)
	moved.start()
	for _, r := range replicas {
		r.notReady.Store(false)
	}
	known["kv-2.invalid"] = moved.host
	names.set(known)
	lb.AwaitState("replicas", moved.name, "UP")
	lb.AwaitState("workers", moved.name, "UP")

	// The name server fails, and no replica is lost because of that.
	names.conn.Close()
	names.serving.Wait()
	for i := range 9 {
		if a := lb.request(t, http.MethodPost, "/lookup"); a.status != http.StatusOK {
			t.Fatal(fmt.Errorf("lookup %d without a name server: %d %s", i, a.status, a.body))
		}
	}
}
