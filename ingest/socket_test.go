package ingest

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"slices"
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
		"127.0.0.1":       "127.0.0.1",
		"::1":             "::1",
		"[::1]":           "::1",
		"only-ipv6.test.": "::1",
		"":                "127.0.0.1",
		"*":               "127.0.0.1",
		"0.0.0.0":         "127.0.0.1",
		"::":              "::1",
		"[::]":            "::1",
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

// resolveTo makes every name resolve to one IPv6 address and nothing else, without querying a name server.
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

// answerQuery answers one DNS query over TCP, where each message is preceded by its length.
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
	response := dnsResponse(query, ip)
	_, _ = conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(response))), response...))
}

// dnsResponse returns the response to a DNS query (RFC 1035, section 4.1). It answers a question for an IPv6 address
// with ip, and any other question with no records.
func dnsResponse(query []byte, ip net.IP) []byte {
	const (
		headerSize = 12
		typeAAAA   = 28
	)
	// The question is a name, a type of two bytes, and a class of two bytes. The name ends with an empty label.
	nameEnd := headerSize
	for query[nameEnd] != 0 {
		nameEnd += 1 + int(query[nameEnd])
	}
	nameEnd++
	question := query[headerSize : nameEnd+4]

	var numAnswers byte
	var answer []byte
	if binary.BigEndian.Uint16(query[nameEnd:]) == typeAAAA {
		numAnswers = 1
		answer = append([]byte{
			0xc0, headerSize, // a pointer to the name in the question
			0, typeAAAA,
			0, 1, // class IN
			0, 0, 0, 1, // TTL in seconds
			0, net.IPv6len,
		}, ip.To16()...)
	}
	header := []byte{
		query[0], query[1], // the query's ID
		0x81, 0x80, // flags: a response, with recursion desired and available
		0, 1, // one question
		0, numAnswers,
		0, 0, 0, 0, // no authority or additional records
	}
	return slices.Concat(header, question, answer)
}
