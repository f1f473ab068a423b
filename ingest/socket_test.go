package ingest

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"strconv"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
)

// TestListen_Hosts tests that listen accepts every form of a local address, including a name that has only an IPv6
// address.
func TestListen_Hosts(t *testing.T) {
	resolveTo(t, net.IPv6loopback)
	for host, dialHost := range map[string]string{
		"127.0.0.1": "127.0.0.1", "::1": "::1", "[::1]": "::1", "only-ipv6.test.": "::1", "": "127.0.0.1",
		"*":       "127.0.0.1",
		"0.0.0.0": "127.0.0.1", "::": "::1", "[::]": "::1",
	} {
		t.Run(host, func(t *testing.T) {
			if dialHost == "::1" && !haveIPv6() {
				t.Skip("this machine has no IPv6")
			}
			sock, err := listen(zmtp.Pull, host, AnyPort, 1<<20, "--monitor-ports")
			if err != nil {
				t.Fatal(err)
			}
			defer sock.Close()
			c, err := net.Dial("tcp", net.JoinHostPort(dialHost, strconv.Itoa(sock.Port())))
			if err != nil {
				t.Fatal(err)
			}
			c.Close()
		})
	}
}

// TestListen_ErrorNamesFlag tests that a bind error names the flag to change.
func TestListen_ErrorNamesFlag(t *testing.T) {
	taken, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	port := taken.Addr().(*net.TCPAddr).Port
	for host, flag := range map[string]string{
		"127.0.0.1": "--monitor-ports: ",
		"192.0.2.1": "--host: ", // reserved for documentation
	} {
		if sock, err := listen(zmtp.Pull, host, port, 1<<20, "--monitor-ports"); err == nil {
			sock.Close()
			t.Errorf("listen(%s) succeeded, want an error", host)
		} else if !strings.HasPrefix(err.Error(), flag) {
			t.Errorf("%s: got %q, want %q", host, err, flag)
		}
	}
}

func haveIPv6() bool {
	l, err := net.Listen("tcp", "[::1]:0")
	if err == nil {
		l.Close()
	}
	return err == nil
}

// resolveTo makes every name resolve to one IPv6 address and nothing else, without any
// query to a name server.
func resolveTo(t *testing.T, ip net.IP) {
	t.Helper()
	old := net.DefaultResolver
	t.Cleanup(func() { net.DefaultResolver = old })
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		client, server := net.Pipe()
		go answerQuery(server, ip) // ends with its connection
		return client, nil
	}}
}

// answerQuery answers one DNS query, in the form that is used over TCP.
func answerQuery(conn net.Conn, ip net.IP) {
	defer conn.Close()
	var size [2]byte
	if _, err := io.ReadFull(conn, size[:]); err != nil {
		return
	}
	query := make([]byte, binary.BigEndian.Uint16(size[:]))
	if _, err := io.ReadFull(conn, query); err != nil {
		return
	}
	name := 12 // after the header
	for query[name] != 0 {
		name += 1 + int(query[name])
	}
	question := query[12 : name+5]
	const aaaa = 28
	answers := byte(0)
	var record []byte
	if question[len(question)-3] == aaaa {
		answers = 1
		// the name of the question, valid for 1 s
		record = append([]byte{0xc0, 12, 0, aaaa, 0, 1, 0, 0, 0, 1, 0, 16}, ip.To16()...)
	}
	answer := append([]byte{query[0], query[1], 0x81, 0x80, 0, 1, 0, answers, 0, 0, 0, 0}, question...)
	answer = append(answer, record...)
	_, _ = conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(answer))), answer...))
}
