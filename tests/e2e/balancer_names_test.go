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
				_, _ = conn.WriteTo(answer, from) // The client retries if the response is lost.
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

// answer returns the response to a DNS query (RFC 1035), or nil if the query is truncated. A name that has not been set
// does not exist.
func (s *nameServer) answer(query []byte) []byte {
	const (
		headerBytes       = 12
		typeAndClassBytes = 4
		typeA             = 1
		classInternet     = 1

		authoritativeResponse = 0x8580               // the flags of a response, with recursion desired and available
		noSuchName            = 3                    // a response code
		nameOfQuestion        = 0xc000 | headerBytes // a pointer to the name that follows the header
	)
	if len(query) < headerBytes {
		return nil
	}
	// The name is a list of labels, each preceded by its length, and ends with a zero byte.
	var labels []string
	at := headerBytes
	for at < len(query) && query[at] != 0 {
		end := at + 1 + int(query[at])
		if end > len(query) {
			return nil
		}
		labels = append(labels, string(query[at+1:end]))
		at = end
	}
	questionEnd := at + 1 + typeAndClassBytes
	if questionEnd > len(query) {
		return nil
	}
	questionType := binary.BigEndian.Uint16(query[at+1:])
	s.mu.Lock()
	ip := net.ParseIP(s.names[strings.Join(labels, ".")]).To4()
	s.mu.Unlock()

	header := struct{ ID, Flags, Questions, Answers, Authorities, Additionals uint16 }{
		ID: binary.BigEndian.Uint16(query), Flags: authoritativeResponse, Questions: 1,
	}
	switch {
	case ip == nil:
		header.Flags |= noSuchName
	case questionType == typeA:
		header.Answers = 1
	}
	out, _ := binary.Append(nil, binary.BigEndian, header) // It cannot fail for fields of fixed size.
	out = append(out, query[headerBytes:questionEnd]...)
	if header.Answers == 0 {
		return out
	}
	record := struct {
		Name, Type, Class uint16
		TTLSeconds        uint32
		Length            uint16
	}{Name: nameOfQuestion, Type: typeA, Class: classInternet, TTLSeconds: 1, Length: net.IPv4len}
	out, _ = binary.Append(out, binary.BigEndian, record)
	return append(out, ip...)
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

	// The backends that are used when no replica is ready must have resolved the names too.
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
