package e2e

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"
)

// rawConn connects and sends bytes as they are.
func rawConn(t *testing.T, to string, send []byte) *net.TCPConn {
	t.Helper()
	conn, err := net.DialTimeout("tcp", to, 5*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	if err := conn.SetDeadline(time.Now().Add(20 * time.Second)); err != nil {
		t.Fatal(err)
	}
	if _, err := conn.Write(send); err != nil && !hungUp(err) {
		t.Fatal(err)
	}
	return conn.(*net.TCPConn)
}

// hungUp reports whether an error means that the other side has closed the connection; it
// does not have to read all of an invalid input.
func hungUp(err error) bool {
	if err == nil {
		return false
	}
	text := err.Error()
	return errors.Is(err, io.EOF) || strings.Contains(text, "reset by peer") || strings.Contains(text, "broken pipe")
}

// closes waits until the other side has closed the connection.
func closes(t *testing.T, conn net.Conn) {
	t.Helper()
	if _, err := io.Copy(io.Discard, conn); err != nil && !hungUp(err) {
		t.Errorf("the connection is not closed: %v", err)
	}
}

// badHTTP sends data that is not HTTP, or only barely.
func badHTTP(t *testing.T, b *badInputEnv) {
	const host = "Host: x\r\n"
	post := "POST /lookup HTTP/1.1\r\n" + host + "Content-Type: application/json\r\n"
	for _, c := range []struct {
		name, send string
		status     int
	}{
		{"a word", "hello\r\n\r\n", 400},
		{"zeros", strings.Repeat("\x00", 100) + "\r\n\r\n", 400},
		{"HTTP/0.9", "GET /healthz\r\n\r\n", 400},
		{"HTTP/9.9", "GET /healthz HTTP/9.9\r\n" + host + "\r\n", 505},
		{"HTTP/one", "GET /healthz HTTP/one\r\n" + host + "\r\n", 400},
		{"HTTP/2 without TLS", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 404},
		{"a TLS hello", "\x16\x03\x01\x00\x05\x01\x00\x00\x01\x03\r\n\r\n", 400},
		{"a bad method", "G@T /healthz HTTP/1.1\r\n" + host + "\r\n", 400},
		{"no host", "GET /healthz HTTP/1.1\r\n\r\n", 400},
		{"two hosts", "GET /healthz HTTP/1.1\r\n" + host + "Host: y\r\n\r\n", 400},
		{"a host of blanks", "GET /healthz HTTP/1.1\r\nHost: a b\r\n\r\n", 400},
		{"a bad escape in the path", "GET /%zz HTTP/1.1\r\n" + host + "\r\n", 400},
		{"a bad address", "GET http://[::1/healthz HTTP/1.1\r\n" + host + "\r\n", 400},
		{"a blank in the path", "GET /health z HTTP/1.1\r\n" + host + "\r\n", 400},
		{"a control character in the path", "GET /\x01 HTTP/1.1\r\n" + host + "\r\n", 400},
		{"a blank in a header's name", "GET /healthz HTTP/1.1\r\n" + host + "Bad Name: x\r\n\r\n", 400},
		{"a header without a colon", "GET /healthz HTTP/1.1\r\n" + host + "Nothing\r\n\r\n", 400},
		{"a zero byte in a header", "GET /healthz HTTP/1.1\r\n" + host + "X: a\x00b\r\n\r\n", 400},
		{"a header of 200 KB",
			"GET /healthz HTTP/1.1\r\n" + host + "X: " + strings.Repeat("x", 200_000) + "\r\n\r\n", 431},
		{"20000 headers", "GET /healthz HTTP/1.1\r\n" + host + strings.Repeat("X: y\r\n", 20_000) + "\r\n", 431},
		{"a path of 200 KB", "GET /" + strings.Repeat("x", 200_000) + " HTTP/1.1\r\n" + host + "\r\n", 431},
		{"a length of letters", post + "Content-Length: ten\r\n\r\n", 400},
		{"a length below zero", post + "Content-Length: -1\r\n\r\n", 400},
		{"two lengths", post + "Content-Length: 1\r\nContent-Length: 2\r\n\r\n", 400},
		{"a length of 80 bits", post + "Content-Length: 1208925819614629174706176\r\n\r\n", 400},
		{"a length of a terabyte", post + "Content-Length: 1099511627776\r\n\r\n{}", 413},
		{"a body cut short", post + "Content-Length: 100\r\n\r\n{\"tokens\":", 400},
		{"an unknown encoding", post + "Transfer-Encoding: gzip\r\n\r\n", 501},
		{"chunks of garbage", post + "Transfer-Encoding: chunked\r\n\r\nnonsense\r\n", 400},
		{"a chunk of 2^64 bytes", post + "Transfer-Encoding: chunked\r\n\r\nffffffffffffffffff\r\n", 400},
		{"a chunk without an end", post + "Transfer-Encoding: chunked\r\n\r\n5\r\n{\"tokens\"", 400},
		{"chunks cut short", post + "Transfer-Encoding: chunked\r\n\r\n5\r\n{\"tok\r\n", 400},
		{"chunks beyond the limit", post + "Transfer-Encoding: chunked\r\n\r\n" +
			strings.Repeat("1000\r\n"+strings.Repeat("x", 0x1000)+"\r\n", 20) + "0\r\n\r\n", 413},
		{"an unknown expectation", post + "Expect: a miracle\r\nContent-Length: 2\r\n\r\n{}", 417},
		{"a tunnel", "CONNECT example.com:443 HTTP/1.1\r\nHost: example.com:443\r\n\r\n", 404},
	} {
		b.try(t, c.name, func(t *testing.T) {
			conn := rawConn(t, addr(b.r.Ports.REST), []byte(c.send))
			if err := conn.CloseWrite(); err != nil && !hungUp(err) && !strings.Contains(err.Error(), "not connected") {
				t.Fatal(err)
			}
			resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
			if err != nil {
				t.Fatal(err)
			}
			defer resp.Body.Close()
			if resp.StatusCode != c.status {
				body, _ := io.ReadAll(resp.Body)
				t.Errorf("answered %s %q, want %d", resp.Status, shorten(string(body), 300), c.status)
			}
		})
	}
	b.try(t, "garbage behind a good request", func(t *testing.T) {
		conn := rawConn(t, addr(b.r.Ports.REST), []byte("GET /healthz HTTP/1.1\r\n"+host+"\r\n\x00\x01\x02\r\n\r\n"))
		answers := bufio.NewReader(conn)
		for _, want := range []int{200, 400} {
			resp, err := http.ReadResponse(answers, nil)
			if err != nil {
				t.Fatal(err)
			}
			if _, err := io.Copy(io.Discard, resp.Body); err != nil || resp.StatusCode != want {
				t.Errorf("answered %s (%v), want %d", resp.Status, err, want)
			}
		}
	})
	b.try(t, "300 connections that say nothing", func(t *testing.T) {
		for range 300 {
			rawConn(t, addr(b.r.Ports.REST), nil)
		}
		if err := b.goodLookup(); err != nil {
			t.Error(err)
		}
	})
}

// A frame of ZMTP, ZeroMQ's wire protocol, consists of flags, a length and a body. These are the flags.
const (
	zmtpLast    = 0x00 // the last frame of a message
	zmtpMore    = 0x01 // more frames follow
	zmtpLong    = 0x02 // the length has eight bytes instead of one
	zmtpCommand = 0x04
)

// zmtpGreeting returns the 64 bytes with which libzmq opens a connection, for any security mechanism.
func zmtpGreeting(mechanism string) []byte {
	const signature, majorVersion = "\xff\x00\x00\x00\x00\x00\x00\x00\x01\x7f", 3
	g := make([]byte, 64)
	copy(g, signature)
	g[len(signature)] = majorVersion
	copy(g[12:32], mechanism)
	return g
}

// zmtpReady returns the handshake of a socket of the given type, which follows the
// greeting.
func zmtpReady(socketType string) []byte {
	body := append([]byte("\x05READY\x0bSocket-Type"), 0, 0, 0, byte(len(socketType)))
	body = append(body, socketType...)
	return append([]byte{zmtpCommand, byte(len(body))}, body...)
}

// badTCP sends raw bytes to the ports of the workers.
func badTCP(t *testing.T, b *badInputEnv) {
	huge := binary.BigEndian.AppendUint64([]byte{zmtpLong}, 1<<40) // a frame of a terabyte
	join := func(parts ...[]byte) []byte { return bytes.Join(parts, nil) }
	greeting := zmtpGreeting("NULL")
	noise := make([]byte, 10_000)
	rng := rand.New(rand.NewPCG(3, 4))
	for i := range noise {
		noise[i] = byte(rng.Uint32())
	}
	for _, port := range []struct {
		name, addr, peer string
	}{
		{"pull", b.r.PullAddr(), "PUSH"}, {"reply", b.r.ReplyAddr(), "DEALER"},
		{"heartbeat", b.r.HeartbeatAddr(), "DEALER"},
	} {
		for _, c := range []struct {
			name   string
			send   []byte
			closes bool // the replica must close the connection
		}{
			{name: "nothing"},
			{name: "one byte", send: []byte{0xff}},
			{name: "random bytes", send: noise},
			{name: "HTTP", send: []byte("GET / HTTP/1.1\r\nHost: x\r\n\r\n")},
			{name: "a TLS hello",
				send: []byte("\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + strings.Repeat("\x00", 100))},
			{name: "half a greeting", send: greeting[:20]},
			{name: "a greeting of 0xff", send: bytes.Repeat([]byte{0xff}, 64)},
			{name: "an unknown mechanism", send: zmtpGreeting("SECRET"), closes: true},
			{name: "a mechanism with a password", send: zmtpGreeting("PLAIN"), closes: true},
			{name: "no handshake", send: join(greeting, []byte{zmtpLast, 5}, []byte("hello")), closes: true},
			{name: "a handshake of another socket type", send: join(greeting, zmtpReady("SUB")), closes: true},
			{name: "a handshake cut short", send: join(greeting, zmtpReady(port.peer)[:9])},
			{name: "a handshake with a bad length",
				send: join(greeting, []byte("\x04\x17\x05READY\x0bSocket-Type\xff\xff\xff\xffP")), closes: true},
			{name: "an unknown command", send: join(greeting, zmtpReady(port.peer), []byte("\x04\x06\x05WRECK"))},
			{name: "a frame of a terabyte", send: join(greeting, zmtpReady(port.peer), huge), closes: true},
			{name: "reserved flags", send: join(greeting, zmtpReady(port.peer), []byte{0xf8, 1, 0})},
			{name: "a frame without an end",
				send: join(greeting, zmtpReady(port.peer), []byte{zmtpLast, 200}, []byte("short"))},
			{name: "a message without an end",
				send: join(greeting, zmtpReady(port.peer), bytes.Repeat([]byte{zmtpMore, 1, 'x'}, 1000))},
		} {
			b.try(t, port.name+": "+c.name, func(t *testing.T) {
				conn := rawConn(t, port.addr, c.send)
				if c.closes {
					closes(t, conn)
				}
			})
		}
		b.try(t, port.name+": 200 connections", func(t *testing.T) {
			for range 200 {
				rawConn(t, port.addr, greeting)
			}
			b.checkHealthy(t)
		})
	}
}

// badPeer sends data to the peer port that no replica sends. Anything that begins with a
// replica's own first byte is trusted (docs/reference/guarantees.md), so only connections that end
// early are tried with it.
func badPeer(t *testing.T, b *badInputEnv) {
	peer := addr(b.r.Ports.Peer)
	for _, c := range []struct {
		name   string
		send   string
		closes bool // the replica must close the connection
	}{
		{name: "a zero byte", send: "\x00", closes: true},
		{name: "HTTP", send: "GET / HTTP/1.1\r\nHost: x\r\n\r\n", closes: true},
		{name: "a TLS hello", send: "\x16\x03\x01\x00\x05\x01\x00\x00\x01\x03", closes: true},
		{name: "a ZeroMQ greeting", send: string(zmtpGreeting("NULL")), closes: true},
		{name: "a megabyte of 0xff", send: strings.Repeat("\xff", 1<<20), closes: true},
		{name: "nothing"},
		{name: "the first byte and the end", send: "R"},
	} {
		b.try(t, c.name, func(t *testing.T) {
			conn := rawConn(t, peer, []byte(c.send))
			if c.closes {
				closes(t, conn)
			}
		})
	}
	b.try(t, "300 connections that say nothing", func(t *testing.T) {
		var open []net.Conn
		for range 300 {
			open = append(open, rawConn(t, peer, nil))
		}
		closes(t, open[len(open)-1]) // It exceeds the limit on connections.
		for _, conn := range open {
			conn.Close()
		}
	})
	if !strings.Contains(b.r.Log(), "unknown first byte") {
		t.Error("the log does not name a connection with an unknown first byte")
	}
}

// slowClients send half a request and wait. They stay connected while all other groups run.
type slowClients struct {
	began   time.Time
	headers []net.Conn // half the headers
	bodies  []net.Conn // headers and half the body
}

func newSlowClients(t *testing.T, r *Replica) *slowClients {
	t.Helper()
	s := &slowClients{began: time.Now()}
	for range 100 {
		s.headers = append(s.headers,
			rawConn(t, addr(r.Ports.REST), []byte("POST /lookup HTTP/1.1\r\nHost: x\r\nX-Slow: ")))
	}
	for range 50 {
		s.bodies = append(s.bodies, rawConn(t, addr(r.Ports.REST),
			[]byte("POST /lookup HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\n{\"tokens\":[")))
	}
	return s
}

// badSlow checks that the server does not wait forever for the rest of the headers, and
// that half a body does not delay other requests.
func badSlow(t *testing.T, b *badInputEnv) {
	b.try(t, "100 clients with half the headers", func(t *testing.T) {
		for _, conn := range b.slow.headers {
			if err := conn.SetDeadline(time.Now().Add(30 * time.Second)); err != nil {
				t.Fatal(err)
			}
			closes(t, conn)
		}
		t.Logf("closed after at most %s", time.Since(b.slow.began).Round(time.Millisecond))
	})
	b.try(t, "50 clients with half the body", func(t *testing.T) {
		if err := b.goodLookup(); err != nil {
			t.Error(err)
		}
		for _, conn := range b.slow.bodies { // Each has either no response yet, or a 400.
			if err := conn.SetDeadline(time.Now().Add(time.Millisecond)); err != nil {
				t.Fatal(err)
			}
			answer := make([]byte, 12)
			if _, err := io.ReadFull(conn, answer); err == nil && string(answer) != "HTTP/1.1 400" {
				t.Errorf("answered %q to half a body", answer)
			} else if err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("half a body: %v", err)
			}
			conn.Close()
		}
	})
	b.try(t, "200 clients that leave in the middle of a body", func(t *testing.T) {
		for i := range 200 {
			rawConn(t, addr(b.r.Ports.REST), fmt.Appendf(nil,
				"POST /pin HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n{\"tokens\":[", 100+i)).Close()
		}
		if err := b.goodLookup(); err != nil {
			t.Error(err)
		}
	})
}
